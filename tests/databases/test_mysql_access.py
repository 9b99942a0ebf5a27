"""Reads from a real MySQL do not depend on the URL's dialect or the server's settings."""

import json
from itertools import islice

import pymysql
import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.formats.mysql_types import parse_type
from commitlake.pipelines.lake.targets.sessions import target_session
from commitlake.pipelines.workflows.mysql import visibility
from commitlake.pipelines.workflows.mysql.catalog import dated_changes, describe, is_hidden, list_tables
from commitlake.pipelines.workflows.mysql.charsets import text_collations, unconvertible_columns
from commitlake.pipelines.workflows.mysql.ranges import count_rows, key_ranges
from commitlake.pipelines.workflows.mysql.reading import read_texts
from commitlake.pipelines.workflows.mysql.risks import ServerRisks, TableRisks, read_risks
from commitlake.pipelines.workflows.mysql.source import MysqlSource, connected, query_errors
from commitlake.pipelines.workflows.verify.columns import ComparedColumn
from commitlake.pipelines.workflows.verify.sides import key_conditions
from tests.databases import values
from tests.databases.servers import OWN, MySql, wait_until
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
    files = shop.run.servers.directory / "mysql-1"
    assert cipher(f"serverSslCert={files}/ca.pem")
    assert (
        cipher("tlsVersions=TLSv1.2&tlsCiphersuites=TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256")
        == "ECDHE-RSA-AES128-GCM-SHA256"
    )
    for options in ("sslMode=VERIFY_IDENTITY", "useSSL=true", f"serverSslCert={files}/client-cert.pem"):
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


def test_values_of_every_type_are_read_exactly(shop, spark):
    kinds, rows = [*values.TYPES], values.rows_of(seed=1)
    shop.run.sql(
        f"CREATE TABLE t (id INT PRIMARY KEY, {', '.join(f'c{n} {kind}' for n, kind in enumerate(kinds))})"
    )
    account = {
        "user": "cdc",
        "password": "cdc",
        "init_command": "SET time_zone = '+00:00'",
        "ssl_disabled": True,
    }
    with pymysql.connect(host="127.0.0.1", port=shop.run.database.port, autocommit=True, **account) as client:
        cursor = client.cursor()
        for key, row in enumerate(rows):
            parameters = [key, *map(values.as_parameter, kinds, row, strict=True)]
            cursor.execute(f"INSERT INTO shop.t VALUES ({', '.join(['%s'] * len(parameters))})", parameters)
        cursor.execute(f"SELECT c{kinds.index('DOUBLE')} FROM shop.t ORDER BY id")
        assert [each for (each,) in cursor] == [row[kinds.index("DOUBLE")] for row in rows]

    with connected(spark, source_of(shop.url)) as (connection, source):
        table = describe(connection, ("shop", "t"))
        decoded = [
            ComparedColumn(name, name, parse_type(kind), "VALUE", "VALUE").of_source(name)[0] + f" AS {name}"
            for name, kind in table.columns.items()
        ]
        texts = read_texts(target_session(spark), source, table, ["TRUE"])
        read = texts.selectExpr(*decoded).toArrow().sort_by("id").drop(["id"])
    wrong = {}
    for kind, column, expected in zip(kinds, read.columns, zip(*rows, strict=True), strict=True):
        found = [
            json.loads(each) if kind == "JSON" and each is not None else each for each in column.to_pylist()
        ]
        pairs = zip(found, expected, strict=True)
        if unequal := [
            pair for pair in pairs if values.comparable(kind, pair[0]) != values.comparable(kind, pair[1])
        ]:
            wrong[kind] = repr(unequal[:3])[:300]
    assert wrong == {}


def test_value_over_the_packet_limit_is_whole_or_fails_the_read(shop, spark):
    shop.run.sql(
        "CREATE TABLE docs (id INT PRIMARY KEY, doc JSON, note MEDIUMTEXT CHARSET gbk, raw MEDIUMBLOB)",
        "INSERT INTO docs VALUES (1, 'null', REPEAT('王', 1100000), REPEAT(x'ff', 1100000)), "
        """(2, JSON_OBJECT('a', 1, 'b', JSON_ARRAY(REPEAT('"', 600000), 2)), NULL, NULL)""",
        "SET GLOBAL max_allowed_packet = 1048576",
    )
    try:
        with connected(spark, source_of(shop.url)) as (connection, source):
            table = describe(connection, ("shop", "docs"))
            whole = (
                read_texts(spark, source, table, ["id = 1"])
                .selectExpr("doc", "length(note)", "length(raw)")
                .first()
            )
            assert (tuple(whole), unconvertible_columns(connection, table)) == (
                ("null", 1100000, 1100000),
                [],
            )
            with pytest.raises(StoreError, match=r"docs.doc.*max_allowed_packet"), query_errors(source):
                read_texts(spark, source, table, ["id = 2"]).collect()
    finally:
        shop.run.sql("SET GLOBAL max_allowed_packet = DEFAULT")


def test_no_key_is_missed_by_its_range_or_its_lookup(shop, spark):
    keys = {
        "gbk": ("x'CDF5'", "x'CDF5FE9E'", "x'CDF5FE9F'", "'a'"),
        "gb2312": ("x'CDF5'", "x'A2A1'"),
        "sjis": ("x'5C'", "x'815F'", "'a'"),
        "cp932": ("x'81BE'", "x'879C'"),
        "utf16": ("x'0061'", "x'4E2D'"),
        "latin1": ("x'81'", "x'E9'", "'?'"),
    }
    lossy = []
    for charset, literals in keys.items():
        shop.run.sql(
            f"CREATE TABLE {charset} (k VARCHAR(9) COLLATE {charset}_bin PRIMARY KEY)",
            f"INSERT INTO {charset} VALUES {', '.join(f'(_{charset} {each})' for each in literals)}",
        )
    with connected(spark, source_of(shop.url)) as (connection, _):
        for charset, literals in keys.items():
            table = describe(connection, ("shop", charset))
            counts = [
                count_rows(connection, table, [each]) for each in islice(key_ranges(connection, table, 1), 9)
            ]
            assert counts == [*[1] * len(literals), 0], charset
            column = ComparedColumn("k", "k", parse_type("varchar(9)"), "VALUE", "VALUE")
            for row in connection.rows(f"SELECT k, HEX(k) AS bytes FROM shop.{charset}"):
                for each in key_conditions([column], text_collations(connection, table), [[row["k"]]]) or ():
                    assert count_rows(connection, table, [f"{each} AND HEX(k) = '{row['bytes']}'"]) == 1, row
            lossy += [charset] * len(unconvertible_columns(connection, table))
    assert lossy == ["gbk", "gb2312"]


def test_only_a_reliable_time_dates_a_tables_last_change(shop, spark):
    options = {"plain": "", "parts": "PARTITION BY HASH (id) PARTITIONS 2", "files": "ENGINE = MyISAM"}
    for name, option in options.items():
        shop.run.sql(f"CREATE TABLE {name} (id INT PRIMARY KEY) {option}", f"INSERT INTO {name} VALUES (1)")
    shop.run.sql("CREATE TABLE emptied LIKE plain", "INSERT INTO emptied VALUES (1)", "TRUNCATE emptied")
    with connected(spark, source_of(shop.url)) as (connection, _):
        assert [name for name, time_ms in dated_changes(connection, "shop").items() if time_ms] == [
            ("shop", "plain")
        ]
        assert [
            is_hidden(connection, name) for name in (("shop", "plain"), ("shop", "gone"), (OWN, "marks"))
        ] == [False, False, True]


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
