"""Reads from a real MySQL do not depend on the URL's dialect or the server's settings."""

import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.workflows.mysql import visibility
from commitlake.pipelines.workflows.mysql.catalog import describe, list_tables
from commitlake.pipelines.workflows.mysql.reading import read_texts
from commitlake.pipelines.workflows.mysql.risks import ServerRisks, TableRisks, read_risks
from commitlake.pipelines.workflows.mysql.source import MysqlSource, connected
from tests.databases.servers import MySql, wait_until
from tests.databases.shop import ACCOUNT, LiveShop, live_servers

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def servers(tmp_path_factory):
    with live_servers(tmp_path_factory.mktemp("servers")) as started:
        yield started


@pytest.fixture
def shop(servers, monkeypatch):
    for name, value in ACCOUNT.items():
        monkeypatch.setenv(name, value)
    return LiveShop(servers, None)


def source_of(url):
    return MysqlSource.parse(url, "--snapshot")


def test_urls_of_connector_j_connect(shop, spark):
    def cipher(options):
        shop.run.sql("FLUSH PRIVILEGES")  # so that the server has forgotten the password's hash
        with connected(spark, source_of(f"{shop.url}?{options}")) as (connection, _):
            return connection.rows("SHOW SESSION STATUS LIKE 'Ssl_cipher'")[0]["value"]

    assert cipher("sslMode=PREFERRED")
    assert cipher(
        "useSSL=true&verifyServerCertificate=false&serverTimezone=GMT%2B8&zeroDateTimeBehavior=convertToNull"
    )
    assert cipher("useSSL=false&useUnicode=true&characterEncoding=utf8") == ""
    for options in ("sslMode=VERIFY_IDENTITY", "useSSL=true"):
        with pytest.raises(StoreError, match="TLS options"):
            cipher(options)


def test_read_does_not_depend_on_the_servers_defaults(shop, spark):
    settings = {
        "sql_select_limit": 1,
        "max_join_size": 1,
        "max_execution_time": 1,
        "transaction_isolation": 0,
    }
    members = ",".join(f"'m{n}'" for n in range(64))
    shop.run.sql(
        f"CREATE TABLE codes (a INT UNIQUE, code CHAR(1) NOT NULL UNIQUE, tags SET({members}))",
        "INSERT INTO codes VALUES (NULL, 'a', 'm0,m63'), (NULL, 'b', 'm54,m0')",
        *(f"SET GLOBAL {name} = {value}" for name, value in settings.items()),
        "BEGIN",
        "INSERT INTO codes (code) VALUES ('u')",
    )
    try:
        with connected(spark, source_of(shop.url)) as (connection, source):
            table = describe(connection, ("shop", "codes"))
            rows = read_texts(spark, source, table, ["SLEEP(0.02) = 0"]).collect()
    finally:
        shop.run.sql("ROLLBACK", *(f"SET GLOBAL {name} = DEFAULT" for name in settings))
    assert table.key == ("code",)
    assert sorted(map(tuple, rows)) == [(None, "a", str(2**63 + 1)), (None, "b", str(2**54 + 1))]

    failing = "(SELECT 1 FROM shop.codes AS other WHERE other.code != '' OR other.code = codes.code)"
    with pytest.raises(StoreError) as raised, connected(spark, source_of(shop.url)) as (_, source):
        read_texts(spark, source, table, [failing]).collect()
    assert str(raised.value).endswith("failed: Subquery returns more than 1 row.")


def test_risks_are_found(shop, spark):
    shop.run.sql(
        "CREATE TABLE orders (id INT PRIMARY KEY, name CHAR(9), size ENUM('s') CHARSET gbk, code CHAR(1) CHARSET ascii)",
        "CREATE TABLE ORDERS (`a b` TEXT CHARSET gbk, city CHAR(9) CHARSET latin1, doc JSON, o INT, p INT, "
        "CONSTRAINT gone FOREIGN KEY (o) REFERENCES orders (id) ON DELETE SET NULL, FOREIGN KEY (p) REFERENCES orders (id))",
    )
    with connected(spark, source_of(shop.url)) as (connection, source):
        risks = read_risks(connection, "shop", list(list_tables(connection, source)))
    tables = {
        ("shop", "orders"): TableRisks(has_primary_key=True),
        ("shop", "ORDERS"): TableRisks({"a b": "gbk", "city": "latin1"}, [], True, True, ["gone"]),
    }
    assert risks == ServerRisks(tables, is_case_sensitive=True)


def test_writable_replica_is_not_read_until_its_lag_is_known(shop, servers, spark, monkeypatch):
    monkeypatch.setattr(visibility, "COMMIT_SECONDS", 0)
    # As after a restart of the replica, which resets these counters.
    monkeypatch.setattr(visibility, "_REPLICA_COUNTERS", "''")
    primary, replica = shop.run.database, servers.replica
    primary.run("CREATE USER viewer@'127.0.0.1'")
    file, position, *_ = primary.run("SHOW MASTER STATUS")[0]
    replica.run("CREATE USER viewer@'127.0.0.1'")
    replica.run(
        f"CHANGE REPLICATION SOURCE TO SOURCE_HOST = '127.0.0.1', SOURCE_PORT = {primary.port}, SOURCE_USER = 'cdc', "
        f"SOURCE_PASSWORD = 'cdc', SOURCE_LOG_FILE = '{file}', SOURCE_LOG_POS = {position}"
    )
    replica.run("START REPLICA")
    monkeypatch.delenv("MYSQL_PASSWORD")

    def outcome(server: MySql):
        try:
            with connected(spark, source_of(f"jdbc:mysql://127.0.0.1:{server.port}/shop?user=viewer")) as (
                connection,
                _,
            ):
                visibility.await_visibility(connection.rows)
        except StoreError as error:
            return error.code
        return "read"

    assert (outcome(primary), outcome(replica)) == ("read", "DATABASE_NOT_READY")
    replica.run("GRANT REPLICATION CLIENT ON *.* TO viewer@'127.0.0.1'")
    assert wait_until(lambda: outcome(replica) == "read")
    replica.run("STOP REPLICA")
    assert outcome(replica) == "DATABASE_NOT_READY"
