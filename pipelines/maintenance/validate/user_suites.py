"""Classify the expectations of a user's ExpectationSuite. Great Expectations is slow to import, so it is imported lazily."""

from typing import Any

from commitlake.pipelines.maintenance.validate.invariant import Invariant

# These row-level metrics compare a row with the other rows.
_RELATIVE_METRICS = (
    "column_values.unique",
    "column_values.increasing",
    "column_values.decreasing",
    "column_values.z_score.under_threshold",
    "compound_columns.unique",
)


def is_suite(given: Any) -> bool:
    import great_expectations as gx

    return isinstance(given, gx.ExpectationSuite)


def invariants_of(suite: Any) -> dict[Invariant, Any]:
    """Return the suite's expectations, each under the invariant that reports it."""
    return {
        Invariant(f"invariant_{number}", _description_of(each), each.severity.value): each
        for number, each in enumerate(suite.expectations, start=1)
    }


def is_row_level(expectation: Any) -> bool:
    """Return whether an expectation names the rows that fail it, as opposed to judging a table or a column."""
    from great_expectations.expectations.expectation import (
        ColumnMapExpectation,
        ColumnPairMapExpectation,
        MulticolumnMapExpectation,
    )

    return isinstance(
        expectation, ColumnMapExpectation | ColumnPairMapExpectation | MulticolumnMapExpectation
    )


def tolerates_failures(expectation: Any) -> bool:
    """Return whether a row-level expectation can hold although some rows fail it."""
    return bool(expectation.mostly != 1)


def needs_all_messages(given: Any) -> bool:
    """Return whether a verdict depends on the messages that earlier validations have passed."""
    return is_suite(given) and any(
        not is_row_level(each) or tolerates_failures(each) or each.map_metric in _RELATIVE_METRICS
        for each in given.expectations
    )


def _description_of(expectation: Any) -> str:
    """Return an expectation's description, defaulting to its type and arguments."""
    kwargs = {key: value for key, value in expectation.configuration.kwargs.items() if key != "batch_id"}
    return str(expectation.description or f"{expectation.configuration.type} {kwargs}")
