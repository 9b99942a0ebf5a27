"""Create a SparkSession for programs that do not bring their own."""

from collections.abc import Mapping
from functools import wraps

from pyspark.sql import SparkSession

from commitlake.pipelines.brokers.broker_files.data_source import register_data_source
from commitlake.pipelines.brokers.remoting.data_source import RocketmqSource
from commitlake.pipelines.engine.runtime import session


@wraps(session.spark_session, assigned=("__doc__",))
def spark_session(app_name: str = "commitlake", settings: Mapping[str, str] | None = None) -> SparkSession:
    spark = session.spark_session(app_name, settings)
    register_data_source(spark)
    spark.dataSource.register(RocketmqSource)
    return spark
