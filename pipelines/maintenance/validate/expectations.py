"""Evaluate invariant checks with Great Expectations on Spark.

Each invariant becomes the expectation that its violation column is NULL, and one aggregation counts all expectations of a
check. A second query fetches the first violations only if there are any. Great Expectations is slow to import, so it is
imported lazily.
"""

import logging
import os
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Any

from pyspark.sql import Column, DataFrame, Window
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.maintenance.validate.invariant import Invariant, InvariantCheck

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
    import commitlake.pipelines.maintenance.validate.expect_no_violation  # noqa: F401


class Validator:
    """Evaluates checks in an in-memory Great Expectations context."""

    def __init__(self) -> None:
        import great_expectations as gx
        from great_expectations.data_context.types.base import ProgressBarsConfig
        from great_expectations.expectations.metadata_types import FailureSeverity

        from commitlake.pipelines.maintenance.validate.expect_no_violation import ExpectNoViolation

        # That module sets its own logger to INFO, and reports the temporary directory of every context.
        for name in ("great_expectations", ProgressBarsConfig.__module__):
            logging.getLogger(name).setLevel(logging.ERROR)
        self._gx, self._severity, self._expect = gx, FailureSeverity, ExpectNoViolation
        self._context = context = gx.get_context(mode="ephemeral")
        context.variables.progress_bars = ProgressBarsConfig(globally=False)
        # With persist=True it would cache every DataFrame forever. All DataFrames share one asset, because adding an asset
        # serializes the whole configuration to YAML.
        source = context.data_sources.add_spark("store", persist=False)
        self._frames = source.add_dataframe_asset("rows").add_batch_definition_whole_dataframe("all")

    def findings(self, check: InvariantCheck) -> list[Finding]:
        """Evaluate a check and return one finding per invariant."""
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
        """Convert an ExpectationSuite to one Column per expectation that is true for unexpected rows.

        Raises:
            TypeError: If `suite` is not an ExpectationSuite.
            BadInput: If an expectation is not row-level.
        """
        if not isinstance(suite, self._gx.ExpectationSuite):
            raise TypeError("unsupported type")
        validator = self._context.get_validator(batch=self._batch(rows))
        return {
            Invariant(f"invariant_{number}", _description_of(each), each.severity.value): self._condition(
                validator, each
            )
            for number, each in enumerate(suite.expectations, start=1)
        }

    def _condition(self, validator: Any, expectation: Any) -> Column:
        """Return the Spark condition that Great Expectations uses to count unexpected rows."""
        from great_expectations.expectations.expectation import (
            ColumnMapExpectation,
            ColumnPairMapExpectation,
            MulticolumnMapExpectation,
        )
        from great_expectations.expectations.registry import get_metric_kwargs
        from great_expectations.validator.metric_configuration import MetricConfiguration

        about_rows = (ColumnMapExpectation, ColumnPairMapExpectation, MulticolumnMapExpectation)
        configuration = expectation.configuration
        if not isinstance(expectation, about_rows) or configuration.kwargs.get("row_condition"):
            raise BadInput(
                f"The expectation {configuration.type} is not row-level; only column value expectations without a "
                "row_condition are supported.",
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
            raise BadInput(
                f"The expectation {configuration.type} cannot be evaluated: {with_period(wrong)}",
                code="INVALID_EXPECTATIONS",
            ) from wrong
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


def _description_of(expectation: Any) -> str:
    """Return an expectation's description, defaulting to its type and arguments."""
    kwargs = {key: value for key, value in expectation.configuration.kwargs.items() if key != "batch_id"}
    return str(expectation.description or f"{expectation.configuration.type} {kwargs}")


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
