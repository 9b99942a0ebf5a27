"""Prepare a session to decode bodies. PySpark does not bundle the Avro and Protobuf modules, so they load on first use."""

import threading

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.maven import Artifact, fetch_jars
from commitlake.pipelines.engine.runtime.session import AUTO_LOAD_FORMATS
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.body_schemas.json_text import session_settings
from commitlake.pipelines.storage.body_schemas.options import BodyFormat
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion
from commitlake.pipelines.storage.store.connect import is_connect

_loading = threading.Lock()


def format_artifacts(spark_version: str) -> dict[str, Artifact]:
    """Return the Maven artifact of each body format that needs one."""
    return {
        format: Artifact("org.apache.spark", f"spark-{format}_2.13", spark_version)
        for format in (BodyFormat.avro, BodyFormat.protobuf)
    }


def enable_decoding(spark: SparkSession, version: SchemaVersion) -> None:
    """Give a session the jar and the character set that a schema needs. Raises the same errors as `enable_format`."""
    enable_format(spark, version.format)
    for name, value in session_settings(version.options).items():
        spark.conf.set(name, value)


def enable_format(spark: SparkSession, format: str) -> None:
    """Download and load the jar that decodes a body format, unless the application has it. Idempotent.

    Does nothing over Spark Connect, whose server reports a missing jar itself.

    Raises:
        BadInput: If the jar is missing from an application that commitlake did not start and may not change.
        StoreError: If the download fails.
    """
    if format == BodyFormat.json or is_connect(spark):
        return
    artifact = format_artifacts(spark.version)[format]
    with _loading:
        runtime = HadoopRuntime(spark)
        if runtime.has_class(f"{artifact.group}.sql.{format}.{format.title()}DataToCatalyst"):
            return
        if str(spark.conf.get(AUTO_LOAD_FORMATS, "")).lower() != "true":
            raise BadInput(
                f"This Spark session lacks the jar that decodes {format} bodies. Start it with --packages "
                f"{artifact.group}:{artifact.name}:{artifact.version}, or set {AUTO_LOAD_FORMATS}=true to let "
                "commitlake download it.",
                code="BODY_FORMAT_JAR_MISSING",
            )
        runtime.add_jars(fetch_jars([artifact]))
