"""Run small queries over JDBC from the driver. Spark's own source needs a job for each, and takes only SELECT."""

from collections.abc import Mapping

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.jvm import jvm


class JdbcConnection:
    """A connection in the session's JVM. Failures raise Py4JJavaError.

    Args:
        driver: The class name of the driver. `DriverManager` would not find one in a jar that was added while running.
    """

    def __init__(self, spark: SparkSession, driver: str, url: str, options: Mapping[str, str]) -> None:
        java = jvm(spark)
        properties = java.java.util.Properties()
        for name, value in options.items():
            properties.setProperty(name, value)
        self._connection = getattr(java, driver)().connect(url, properties)

    def rows(self, sql: str, *parameters: str) -> list[dict[str, str | None]]:
        """Return a statement's rows as text, by lowercase column label."""
        statement = self._connection.prepareStatement(sql)
        try:
            for number, value in enumerate(parameters, 1):
                statement.setString(number, value)
            if not statement.execute():
                return []
            result, rows = statement.getResultSet(), []
            columns = result.getMetaData()
            labels = [columns.getColumnLabel(n + 1).lower() for n in range(columns.getColumnCount())]
            while result.next():
                rows.append({label: result.getString(n) for n, label in enumerate(labels, 1)})
            return rows
        finally:
            statement.close()

    def close(self) -> None:
        self._connection.close()
