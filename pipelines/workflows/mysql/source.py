"""The database that a URL names, and how to connect to it."""

import os
import re
from collections.abc import Iterator
from contextlib import closing, contextmanager
from dataclasses import dataclass, field, replace
from urllib.parse import unquote

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.runtime.maven import Artifact, fetch_jars
from commitlake.pipelines.engine.spark_internals.hadoop_runtime import HadoopRuntime
from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.engine.spark_internals.jvm import (
    Py4JJavaError,
    innermost_text,
    is_java,
    java_causes,
)
from commitlake.pipelines.errors import BadInput, StoreError, describe_failure, with_period
from commitlake.pipelines.workflows.mysql.url_options import driver_options, last_values

# MariaDB's driver also speaks to MySQL, and unlike MySQL's own it is under the LGPL.
DRIVER_ARTIFACT = Artifact(
    "org.mariadb.jdbc",
    "mariadb-java-client",
    "3.5.11",
    "42604178b9e57ec08ee0035079961516f086e455d0141f0b22c6eff29fb2fff4",
)
DRIVER = "org.mariadb.jdbc.Driver"
USER_VARIABLE, PASSWORD_VARIABLE = "MYSQL_USER", "MYSQL_PASSWORD"
# Everything that a read depends on, whatever the server's defaults are: values appear as the binlog has them, no limit
# shortens a result, and a task that waits for Spark is not cut off. MySQL and MariaDB each skip the other's comment.
SESSION = (
    "SET NAMES utf8mb4, time_zone = '+00:00', sql_mode = '', sql_select_limit = 18446744073709551615, sql_big_selects = 1, "
    "autocommit = 1, group_concat_max_len = 1048576, net_write_timeout = 3600, wait_timeout = 86400 "
    "/*!50708 , max_execution_time = 0 */ /*M!100102 , max_statement_time = 0 */"
)
# The error that a Spark task raises for a column.
OVERSIZED_JSON = (
    "MySQL sent an empty text for a JSON document in {}, because its text exceeds max_allowed_packet"
)
# So that a server which disappears fails the load, instead of holding it for good.
_SOCKET_TIMEOUT_MS = 600_000
_URL = re.compile(
    r"jdbc:(?:mysql|mariadb)://(?P<host>[\w.:,\[\]-]+)/(?P<database>[^/?]+)(?:\?(?P<options>.*))?"
)


@dataclass(frozen=True)
class MysqlSource:
    """A database and the account that reads it. `options` are the driver's, from the URL."""

    host: str
    database: str
    options: dict[str, str]
    password: str = field(repr=False)

    @classmethod
    def parse(cls, url: str, option: str) -> MysqlSource:
        """Check a URL, and take the account from the environment. The errors never quote the URL.

        Args:
            option: The option that gave the URL, for the errors.
        """
        address, _, query = url.partition("?")
        if "@" in address or re.search("(?i)password|pwd", query):
            raise BadInput(
                f"{option} has an account or a password in its URL, which other users of this machine can see. Set "
                f"{USER_VARIABLE} and {PASSWORD_VARIABLE} instead.",
                code="CREDENTIALS_IN_URI",
            )
        if re.match("(?i)(jdbc:)?postgres", url):
            raise BadInput(
                f"{option} names a PostgreSQL database, which is not supported; expected MySQL or MariaDB.",
                code="INVALID_OPTION",
            )
        if (found := _URL.fullmatch(url)) is None:
            raise BadInput(
                f"{option} must name a server and one database, as in jdbc:mysql://localhost:3306/shop.",
                code="INVALID_OPTION",
            )
        pairs = (each.partition("=") for each in re.split("&(?:amp;)?", found["options"] or "") if each)
        given = last_values(((name, unquote(value)) for name, _, value in pairs), option)
        options = driver_options(given, option)
        if not options.setdefault("user", os.environ.get(USER_VARIABLE, "")):
            raise BadInput(
                f"{option} needs an account. Set {USER_VARIABLE} and {PASSWORD_VARIABLE}, for example to Canal's.",
                code="MISSING_OPTION",
            )
        return cls(found["host"], unquote(found["database"]), options, os.environ.get(PASSWORD_VARIABLE, ""))

    def __str__(self) -> str:
        return f"{self.host}/{self.database}"

    @property
    def url(self) -> str:
        """Spark chooses MySQL's quoting by this scheme."""
        return f"jdbc:mysql://{self.host}/?permitMysqlScheme"

    @property
    def properties(self) -> dict[str, str]:
        # Other levels would read uncommitted rows, or lock them.
        fixed = {"transactionIsolation": "READ-COMMITTED", "password": self.password}
        return {"socketTimeout": str(_SOCKET_TIMEOUT_MS), **self.options, **fixed}


@contextmanager
def connected(spark: SparkSession, source: MysqlSource) -> Iterator[tuple[JdbcConnection, MysqlSource]]:
    """Yield a connection, and the source with the TLS mode that worked.

    Like MySQL's own clients, it uses TLS if the server offers it, unless the URL sets a mode.

    Raises:
        StoreError: If the driver cannot be loaded, the server refuses the connection, or a query in the block fails.
    """
    runtime = HadoopRuntime(spark)
    if not runtime.has_class(DRIVER):
        runtime.add_jars(fetch_jars([DRIVER_ARTIFACT]))
    has_mode = "sslMode" in source.options
    attempts = (
        [source] if has_mode else [replace(source, options={**source.options, "sslMode": "trust"}), source]
    )
    for attempt in attempts:
        try:
            connection = JdbcConnection(spark, DRIVER, attempt.url, attempt.properties)
            break
        except Py4JJavaError as failure:
            cause = innermost_text(failure)
            if attempt is source or "ssl not enabled" not in cause:
                raise StoreError(
                    f"Cannot connect to MySQL at {source.host} as {source.options['user']}: {with_period(cause)} "
                    f"{_advice(cause, source)}",
                    code="DATABASE_UNREACHABLE",
                ) from None
    with closing(connection), query_errors(source):
        connection.rows(SESSION)
        yield connection, attempt


def _advice(cause: str, source: MysqlSource) -> str:
    # The driver also accepts a URL, or the certificate's own text.
    authority = source.options.get("serverSslCert")
    if authority and not re.search(":|-----", authority) and not os.path.isfile(authority):
        return f"The file {os.path.abspath(authority)}, which serverSslCert names, does not exist."
    if re.search("(?i)ssl|tls|certif|insecure transport|public key", cause):
        return "Check the URL's TLS options: sslMode=REQUIRED encrypts without verifying, and serverSslCert=FILE names a CA."
    return f"Check the address, {USER_VARIABLE} and {PASSWORD_VARIABLE}."


@contextmanager
def query_errors(source: MysqlSource) -> Iterator[None]:
    """Turn the failure of a query, on the driver or in a Spark task, into a StoreError with the server's own words."""
    try:
        yield
    except StoreError:
        raise
    except Exception as failure:
        if oversized := re.search(OVERSIZED_JSON.format(".*?"), describe_failure(failure)):
            raise StoreError(
                f"{oversized[0]}. Raise that setting of MySQL at {source.host}.", code="DATABASE_QUERY_FAILED"
            ) from None
        found = next((each for each in java_causes(failure) if is_java(each, "java.sql.SQLException")), None)
        if found is None:
            raise
        cause = re.sub(r"^\(conn=\d+\) ", "", str(found.getMessage()).partition("\n")[0])
        raise StoreError(
            f"A query to MySQL at {source} failed: {with_period(cause)}", code="DATABASE_QUERY_FAILED"
        ) from None
