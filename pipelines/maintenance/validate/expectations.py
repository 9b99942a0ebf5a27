"""Evaluate invariant checks with Great Expectations on Spark.

Each invariant becomes the expectation that its violation column is NULL, and one aggregation counts all expectations of a
check. A second query fetches the first violations only if there are any. Great Expectations is slow to import, so it is
imported lazily.
"""

import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass
from numbers import Number
from typing import Any

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.maintenance.validate.invariant import Invariant, InvariantCheck, PassedCheck
from commitlake.pipelines.maintenance.validate.user_suites import (
    invariants_of,
    is_row_level,
    tolerates_failures,
)

# Disable telemetry. Great Expectations reads this variable on import.
os.environ["GX_ANALYTICS_ENABLED"] = "false"

VIOLATIONS_KEPT = 20


@dataclass(frozen=True)
class Finding:
    """The result for one invariant: rows checked, rows that violate it, and the first violation messages."""

    suite: str
    invariant: Invariant
    checked: int
    broken: int
    violations: tuple[str, ...] = ()


def load() -> None:
    """Import Great Expectations ahead of its first use. This takes about two seconds."""
    # The import itself logs two hundred lines at level INFO.
    logging.getLogger("great_expectations").setLevel(logging.ERROR)
    import commitlake.pipelines.maintenance.validate.expect_no_violation  # noqa: F401


class Validator:
    """Evaluates checks in an in-memory Great Expectations context."""

    def __init__(self) -> None:
        load()
        import great_expectations as gx
        from great_expectations.data_context.types.base import ProgressBarsConfig
        from great_expectations.expectations.metadata_types import FailureSeverity

        from commitlake.pipelines.maintenance.validate.expect_no_violation import ExpectNoViolation

        # That module sets its own logger to INFO, and reports the temporary directory of every context.
        logging.getLogger(ProgressBarsConfig.__module__).setLevel(logging.ERROR)
        self._gx, self._severity, self._expect = gx, FailureSeverity, ExpectNoViolation
        self._context = context = gx.get_context(mode="ephemeral")
        context.variables.progress_bars = ProgressBarsConfig(globally=False)
        # With persist=True it would cache every DataFrame forever. All DataFrames share one asset, because adding an asset
        # serializes the whole configuration to YAML.
        source = context.data_sources.add_spark("store", persist=False)
        self._frames = source.add_dataframe_asset("rows").add_batch_definition_whole_dataframe("all")

    def findings(self, check: InvariantCheck | PassedCheck) -> list[Finding]:
        """Evaluate a check and return one finding per invariant."""
        if isinstance(check, PassedCheck):
            return [Finding(check.suite, invariant, check.checked, 0) for invariant in check.invariants]
        try:
            counts = self._counts(check)
        except RuntimeError:
            # Great Expectations keeps only the text of a Spark exception. Repeat the query to raise the original.
            check.rows.agg(*(F.count(invariant.column) for invariant in check.invariants)).collect()
            raise
        broken = [invariant for invariant, (_, count) in counts.items() if count]
        violations = first_violations(check, broken) if broken else {}
        return [
            Finding(check.suite, invariant, checked, count, violations.get(invariant.column, ()))
            for invariant, (checked, count) in counts.items()
        ]

    def conditions(self, suite: Any, rows: DataFrame) -> dict[Invariant, Column]:
        """Convert the row-level expectations of an ExpectationSuite to Columns that are true for the rows that fail.

        No row fails an expectation that holds thanks to its `mostly`.

        Raises:
            BadInput: If an expectation cannot be evaluated.
        """
        validator = self._context.get_validator(batch=self._batch(rows))
        conditions = {}
        for invariant, each in invariants_of(suite).items():
            if is_row_level(each):
                conditions[invariant] = self._condition(validator, each)
                if tolerates_failures(each) and self._verdict(each, rows, "BOOLEAN_ONLY").success:
                    conditions[invariant] = F.lit(False)
        return conditions

    def table_findings(self, name: str, suite: Any, rows: DataFrame) -> list[Finding]:
        """Evaluate the expectations of an ExpectationSuite that judge a whole table or column. Each can fail once."""
        wanted = {
            invariant: each for invariant, each in invariants_of(suite).items() if not is_row_level(each)
        }
        findings, checked = [], rows.count() if wanted else 0
        for invariant, each in wanted.items():
            verdict = self._verdict(each, rows, "BASIC")
            observed = verdict.result.get("observed_value")
            # Other values can quote messages, which an erasure would not find in `validations`.
            shown = f" (observed: {observed})" if isinstance(observed, Number) else ""
            violations = () if verdict.success else (f"the topic violates: {invariant.description}{shown}",)
            findings.append(Finding(name, invariant, checked, len(violations), violations))
        return findings

    def _verdict(self, expectation: Any, rows: DataFrame, result_format: str) -> Any:
        """Have Great Expectations evaluate one expectation by its own rules."""
        try:
            result = self._batch(rows).validate(expectation, result_format=result_format)
        except self._gx.exceptions.GreatExpectationsError as wrong:
            raise _unusable(expectation, wrong) from wrong
        if result.exception_info and (raised := _raised(result.exception_info)):
            raise _unusable(expectation, raised.splitlines()[0])
        return result

    def _condition(self, validator: Any, expectation: Any) -> Column:
        """Return the Spark condition that Great Expectations uses to count unexpected rows."""
        from great_expectations.expectations.registry import get_metric_kwargs
        from great_expectations.validator.metric_configuration import MetricConfiguration

        configuration = expectation.configuration
        if configuration.kwargs.get("row_condition"):
            raise BadInput(
                f"The row-level expectation {configuration.type} has a row_condition, which is not supported. Return a "
                "mapping with the Column `~CONDITION | EXPECTATION` instead.",
                code="INVALID_EXPECTATIONS",
            )
        name = f"{expectation.map_metric}.condition"
        named = get_metric_kwargs(
            metric_name=f"{expectation.map_metric}.unexpected_count", configuration=configuration
        )
        domain = {key: value for key, value in named["metric_domain_kwargs"].items() if value is not None}
        metric = MetricConfiguration(name, domain, named["metric_value_kwargs"])
        try:
            found: Column = validator.get_metric(metric)[0]
        except self._gx.exceptions.GreatExpectationsError as wrong:
            raise _unusable(expectation, wrong) from wrong
        return found

    def _batch(self, rows: DataFrame) -> Any:
        """Wrap a DataFrame as a Great Expectations batch."""
        return self._frames.get_batch({"dataframe": rows})

    def _counts(self, check: InvariantCheck) -> dict[Invariant, tuple[int, int]]:
        """Run a check with Great Expectations, and return the numbers of checked and of violating rows per invariant."""
        suite = self._gx.ExpectationSuite(
            name=check.suite,
            expectations=[
                self._expect(
                    column=invariant.column,
                    description=invariant.description,
                    severity=self._severity(invariant.severity),
                )
                for invariant in check.invariants
            ],
        )
        validated = self._batch(check.rows).validate(suite)
        by_column = {_column_of(result): result for result in validated.results}
        return {invariant: _count(by_column[invariant.column]) for invariant in check.invariants}


def _unusable(expectation: Any, cause: object) -> BadInput:
    return BadInput(
        f"The expectation {expectation.configuration.type} cannot be evaluated: {with_period(cause)}",
        code="INVALID_EXPECTATIONS",
    )


def _column_of(result: Any) -> str:
    return str(result.expectation_config.kwargs["column"])


def _count(result: Any) -> tuple[int, int]:
    """Return how many rows an expectation checked and how many violated it. Raises RuntimeError if it could not run."""
    if result.exception_info and _raised(result.exception_info):
        raise RuntimeError(_raised(result.exception_info))
    found = result.result
    return int(found["element_count"] or 0), int(found["unexpected_count"] or 0)


def _raised(info: dict[str, Any]) -> str | None:
    """Return the error message in a Great Expectations result's `exception_info`, or None if nothing was raised.

    `info` is either one record for the whole expectation, or a mapping with one record per metric.
    """
    parts = [info] if "raised_exception" in info else list(info.values())
    return next((str(part["exception_message"]) for part in parts if part["raised_exception"]), None)


def first_violations(check: InvariantCheck, broken: Sequence[Invariant]) -> dict[str, tuple[str, ...]]:
    """Fetch the first violation messages of each violated invariant, ordered by `place`, in one Spark job."""
    exploded = F.explode(
        F.array(
            *[
                F.struct(
                    F.lit(invariant.column).alias("invariant"), F.col(invariant.column).alias("violation")
                )
                for invariant in broken
            ]
        )
    )
    in_order = Window.partitionBy("invariant").orderBy("place", "violation")
    first = (
        check.rows.select("place", exploded.alias("exploded"))
        .select("place", "exploded.*")
        .where(F.col("violation").isNotNull())
        .withColumn("rank", F.row_number().over(in_order))
        .where(F.col("rank") <= VIOLATIONS_KEPT)
        .orderBy("invariant", "rank")
    )
    violations: dict[str, tuple[str, ...]] = {}
    for row in first.collect():  # at most VIOLATIONS_KEPT per invariant
        violations[row.invariant] = (*violations.get(row.invariant, ()), row.violation)
    return violations
