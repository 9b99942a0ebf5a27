"""A custom expectation that a violation column is NULL, evaluated in one query per check.

Import this module lazily, because importing Great Expectations takes seconds.
"""

from typing import Any

from great_expectations.core.metric_function_types import MetricPartialFunctionTypes
from great_expectations.execution_engine import SparkDFExecutionEngine
from great_expectations.expectations.expectation import BatchExpectation
from great_expectations.expectations.metrics.metric_provider import metric_partial
from great_expectations.expectations.metrics.table_metric_provider import TableMetricProvider
from pyspark.sql import functions as F

ROWS, VIOLATIONS = "table.row_count", "table.violation_count"


class ViolationCount(TableMetricProvider):
    """Counts the non-NULL values of a column, as a table-level aggregate.

    The built-in column metrics would first run a separate query for the row count.
    """

    metric_name = VIOLATIONS
    value_keys = ("column",)

    @metric_partial(
        engine=SparkDFExecutionEngine,
        partial_fn_type=MetricPartialFunctionTypes.AGGREGATE_FN,
        domain_type="table",
    )
    def _spark(cls, metric_domain_kwargs: Any, metric_value_kwargs: Any, **_: Any) -> Any:
        return F.count(metric_value_kwargs["column"]), metric_domain_kwargs, {}


class ExpectNoViolation(BatchExpectation):
    """Expect a violation column to be NULL in every row."""

    column: str

    metric_dependencies = (ROWS, VIOLATIONS)
    success_keys = ("column",)

    def _validate(
        self,
        metrics: dict[str, Any],
        runtime_configuration: dict[str, Any] | None = None,
        execution_engine: Any = None,
    ) -> dict[str, Any]:
        broken = metrics[VIOLATIONS]
        return {
            "success": broken == 0,
            "result": {"element_count": metrics[ROWS], "unexpected_count": broken},
        }
