"""`commitlake.Cluster`: read-only operations over the stores of several brokers."""

from inspect import BoundArguments

from pyspark.sql import SparkSession

from commitlake.api.method import OperationMethod
from commitlake.api.run import LibraryRun
from commitlake.pipelines.engine.runtime.delta_session import expect_delta
from commitlake.pipelines.lake.sql import sql
from commitlake.pipelines.monitoring.metrics.operation import metrics
from commitlake.pipelines.reading.query.catalog import register
from commitlake.pipelines.reading.query.cluster import ClusterSpec, StoreCluster
from commitlake.pipelines.reading.query.operation import query
from commitlake.pipelines.storage.store.connect import is_connect


class Cluster(StoreCluster):
    """The stores of several brokers, read as one.

    Every table and view is a DataFrame attribute with an additional `broker_name` column. The methods `topic`, `sql`,
    `query`, `register` and `metrics` take the same arguments as those of `Store`. An unreachable store raises an error.

    Args:
        spark: A session with Delta Lake.
        cluster: Store URIs by broker name, or the path of a TOML file that lists them under `[brokers]`.
    """

    def __init__(self, spark: SparkSession, cluster: ClusterSpec) -> None:
        if not is_connect(spark):
            expect_delta(spark)
        super().__init__(spark, cluster)

    sql = OperationMethod(sql)
    query = OperationMethod(query)
    metrics = OperationMethod(metrics)
    register = OperationMethod(register)

    def _prepare(self, job: str, arguments: BoundArguments) -> LibraryRun:
        arguments.arguments["cluster"] = self.uris
        return LibraryRun(job, "", caller=self.spark)
