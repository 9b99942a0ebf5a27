"""Apply the projections and filters of an optimized plan to Arrow rows in the driver's JVM, without a query.

Relies on the private `Project`, `Filter`, `UnsafeProjection`, `FilterEvaluatorFactory`, `ArrowConverters` and
`SparkSession.internalCreateDataFrame`.
"""

import threading
from collections.abc import Callable, Sequence
from typing import Any

import pyarrow as pa
from pyspark.sql import DataFrame, SparkSession
from pyspark.sql.pandas.types import from_arrow_schema, to_arrow_schema

from commitlake.pipelines.engine.spark_internals.jvm import java_session, jvm

# Maps a Scala iterator of rows to another.
_Step = Callable[[Any], Any]
_TIME_ZONE = "UTC"


def placeholder(spark: SparkSession, schema: pa.Schema) -> DataFrame:
    """Return a DataFrame with an Arrow schema, about whose rows the optimizer can assume nothing."""
    session, columns = java_session(spark), from_arrow_schema(schema).toNullable()
    no_rows = spark.sparkContext._jsc.emptyRDD().rdd()
    return DataFrame(
        session.internalCreateDataFrame(no_rows, session.parseDataType(columns.json()), False), spark
    )


class Projections:
    """The steps from a `placeholder` to a query's result. Thread-safe."""

    def __init__(self, query: DataFrame, steps: Sequence[_Step]) -> None:
        arrow = jvm(query.sparkSession).org.apache.spark.sql.execution.arrow
        self._converters = getattr(getattr(arrow, "ArrowConverters$"), "MODULE$")
        self._java_schema = query._jdf.schema()
        self._schema = to_arrow_schema(query.schema.toNullable())
        self._steps = steps
        self._lock = threading.Lock()  # a projection reuses its output row

    @classmethod
    def of(cls, query: DataFrame) -> Projections | None:
        """Optimize a query on a `placeholder`, whose session must be active. None if it needs any other operator."""
        spark, plan = query.sparkSession, query._jdf.queryExecution().optimizedPlan()
        expressions = jvm(spark).org.apache.spark.sql.catalyst.expressions
        steps: list[_Step] = []
        later = None  # the projections after the next filter, as one Scala function
        while (kind := plan.nodeName()) in ("Project", "Filter"):
            child = plan.child()
            if kind == "Project":
                projection = expressions.UnsafeProjection.create(plan.projectList(), child.output())
                projection.initialize(0)
                later = projection if later is None else projection.andThen(later)
            else:
                steps += [*_mapping(later), _filtering(spark, plan.condition(), child.output())]
                later = None
            plan = child
        return cls(query, [*steps, *_mapping(later)][::-1]) if kind == "LogicalRDD" else None

    def apply(self, rows: pa.Table) -> pa.Table:
        """Transform rows with the placeholder's schema, in their order."""
        stream = pa.BufferOutputStream()
        with pa.ipc.new_stream(stream, rows.schema) as writer:
            writer.write_table(rows)
        with self._lock:
            source = result = self._converters.fromIPCStream(stream.getvalue().to_pybytes())._1()
            try:
                for step in self._steps:
                    result = step(result)
                batch = self._as_batch(result)
            finally:
                source.close()
        return pa.Table.from_batches([pa.ipc.read_record_batch(pa.py_buffer(batch), self._schema)])

    def _as_batch(self, rows: Any) -> bytes:
        unlimited, errors_on_duplicates, large_types, task = -1, False, False, None
        batches = self._converters.toBatchIterator(
            rows, self._java_schema, unlimited, _TIME_ZONE, errors_on_duplicates, large_types, task
        )
        try:
            return bytes(batches.next())
        finally:
            batches.close()


def _mapping(projection: Any) -> list[_Step]:
    return [] if projection is None else [lambda rows: rows.map(projection)]


def _filtering(spark: SparkSession, condition: Any, columns: Any) -> _Step:
    java = jvm(spark)
    execution = java.org.apache.spark.sql.execution
    metric = execution.metric.SQLMetrics.createMetric(java_session(spark).sparkContext(), "rows")
    evaluator = execution.FilterEvaluatorFactory(condition, columns, metric).createEvaluator()
    no_inputs = java.PythonUtils.toSeq([])
    return lambda rows: evaluator.eval(0, no_inputs.prepended(rows))
