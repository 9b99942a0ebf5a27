"""Add jars and Hadoop settings to a running Spark application.

Under spark-submit the JVM starts before Python, so `spark.jars` can no longer extend the driver's class path.
"""

import shlex
from collections.abc import Mapping, Sequence
from pathlib import Path

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import is_java, java_session, jvm
from commitlake.pipelines.errors import StoreError


class HadoopRuntime:
    """The class path and Hadoop configuration shared by all sessions of an application."""

    def __init__(self, spark: SparkSession) -> None:
        self._java = jvm(spark)
        self._context = java_session(spark).sparkContext()
        self.configuration = self._context.hadoopConfiguration()
        # Sessions derive their Hadoop configuration from the context's on every use.
        self._session_conf = java_session(spark).sessionState().newHadoopConf()

    @property
    def version(self) -> str:
        return str(self._java.org.apache.hadoop.util.VersionInfo.getVersion())

    def has_class(self, name: str) -> bool:
        """Look for a class without loading it, because Hadoop caches failed loads."""
        return self.has_resource(f"{name.replace('.', '/')}.class")

    def has_resource(self, name: str) -> bool:
        """Return whether the driver's class path has a file."""
        return self.configuration.getResource(name) is not None

    def add_jars(self, jars: Sequence[Path]) -> None:
        """Add local jars to the driver and ship them to the executors."""
        loader = self.configuration.getClassLoader()
        if not is_java(loader, "org.apache.spark.util.MutableURLClassLoader"):
            raise StoreError(
                "This Spark application cannot load jars while it runs. Start it with `--jars "
                f"{shlex.quote(','.join(map(str, jars)))}`.",
                code="CONNECTOR_MISSING",
            )
        for jar in jars:
            loader.addURL(self._java.java.net.URL(jar.as_uri()))
            if not self._context.isLocal():
                self._context.addJar(jar.as_uri())

    def use_local_file_system(self, class_name: str) -> None:
        """Serve file: paths with another class from now on."""
        cached = self._java.org.apache.hadoop.fs.FileSystem.getLocal
        cached(self.configuration).close()  # removes it from Hadoop's cache
        self.configuration.set("fs.file.impl", class_name)
        cached(self.configuration)

    def configure_local_file_system(self, settings: Mapping[str, str]) -> None:
        """Change settings of the cached file system for file: paths, which keeps the configuration of its first use."""
        files = self._java.org.apache.hadoop.fs.FileSystem.getLocal(self.configuration)
        while is_java(files, "org.apache.hadoop.fs.FilterFileSystem"):
            files = files.getRawFileSystem()
        own = self._java.org.apache.hadoop.conf.Configuration(files.getConf())
        for name, value in settings.items():
            own.set(name, value)
        files.setConf(own)

    def setting(self, name: str) -> str | None:
        """Return a Hadoop setting as the session sees it, or None if it is empty."""
        return self._session_conf.get(name) or None

    def source(self, name: str) -> str | None:
        """Return where a setting's value comes from, such as core-default.xml, or None if that is unknown."""
        sources = self._session_conf.getPropertySources(name)
        return str(sources[0]) if sources else None

    def configure(self, settings: Mapping[str, str], source: str | None = None) -> None:
        """Set Hadoop settings for the whole application, optionally recording where they come from."""
        for name, value in settings.items():
            self.configuration.set(name, value, source)
