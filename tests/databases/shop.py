"""A MySQL that has rows before Canal starts, and whose changes a broker gets while a test runs."""

import random
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager

from tests.databases.live import Run, Servers
from tests.databases.replay import difference
from tests.databases.servers import MySql
from tests.lake.marking import scan

ACCOUNT = {"MYSQL_USER": "reader", "MYSQL_PASSWORD": "pa55-w0rd&?"}
ORDERS = 3_000
# Each column's type, and the values of two rows. A third row has only NULLs.
KINDS = {
    "tiny": ("TINYINT(1)", "-128", "127"),
    "huge": ("BIGINT UNSIGNED", "18446744073709551615", "0"),
    "padded": ("INT(6) ZEROFILL", "42", "0"),
    "money": ("DECIMAL(12,4)", "-12345678.0001", "0"),
    "wide": ("DECIMAL(50,5)", "123456789012345678901234567890123456789012.5", "0.1"),
    "single": ("FLOAT", "1.2345678", "-3.4e38"),
    "precise": ("DOUBLE", "0.1e0 + 0.2e0", "1e-300"),
    "flag": ("BIT(1)", "1", "0"),
    "bits": ("BIT(64)", "18446744073709551615", "5"),
    "born": ("YEAR", "1901", "2155"),
    "day": ("DATE", "'1000-01-01'", "'0000-00-00'"),
    "wall": ("DATETIME(6)", "'9999-12-31 23:59:59.999999'", "'0000-00-00 00:00:00'"),
    "instant": ("TIMESTAMP(3) NULL", "'2026-03-02 10:00:00.120'", "'0000-00-00 00:00:00'"),
    "span": ("TIME(2)", "'-838:59:58.50'", "'00:00:01'"),
    "size": ("ENUM('2','1','it''s','?')", "'it''s'", "'1'"),
    "tags": ("SET('a','b','中')", "'a,中'", "''"),
    "options": (f"SET({','.join(repr(f'm{n}') for n in range(64))})", "'m0,m63'", "'m1,m54'"),
    "code": ("CHAR(5)", "'a  '", "''"),
    "note": ("TEXT", r"""'北京 🙏 "id":1, \\ \n \0'""", "'null'"),
    "exact": ("VARCHAR(9) COLLATE utf8mb4_bin", "'é '", "''"),
    "western": ("VARCHAR(9) CHARACTER SET latin1", "'café'", "''"),
    "raw": ("BLOB", "x'00ff809d7f'", "''"),
    "fixed": ("BINARY(4)", "x'ff00'", "x'01020304'"),
    "doc": ("JSON", """'{"to": ["杭州", 1.5]}'""", "'null'"),
    "place": ("POINT", "POINT(1, 2)", "POINT(0, 0)"),
    "odd name": ("INT", "1", "2"),
}


class LiveShop:
    """`send(messages)` gets what Canal has sent since the last `forward`."""

    def __init__(self, servers, send):
        self.run, self._send, self._sent = Run(servers), send, 0
        self.run.use_mysql()
        self.url = f"jdbc:mysql://127.0.0.1:{self.run.database.port}/shop"
        self.run.sql(
            "SET sql_mode = ''",
            f"CREATE USER IF NOT EXISTS reader@'127.0.0.1' IDENTIFIED BY '{ACCOUNT['MYSQL_PASSWORD']}'",
            "GRANT SELECT ON shop.* TO reader@'127.0.0.1'",
            "GRANT REPLICATION CLIENT ON *.* TO reader@'127.0.0.1'",
        )

    def add_orders(self):
        self.run.sql(
            "CREATE TABLE orders (id INT PRIMARY KEY, buyer VARCHAR(40), total DECIMAL(10,2), paid TIMESTAMP NULL)",
            f"SET cte_max_recursion_depth = {ORDERS}",
            f"INSERT INTO orders WITH RECURSIVE n (i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < {ORDERS}) "
            "SELECT i, CONCAT('buyer', i, '@example.com'), i / 4, '2026-03-02 10:00:00' FROM n",
        )

    def add_kinds(self):
        columns = ", ".join(f"`{name}` {kind}" for name, (kind, *_) in KINDS.items())
        rows = [*zip(*(values for _, *values in KINDS.values()), strict=True), ["NULL"] * len(KINDS)]
        self.run.sql(
            f"CREATE TABLE kinds (id INT PRIMARY KEY, {columns})",
            *(f"INSERT INTO kinds VALUES ({key}, {', '.join(row)})" for key, row in enumerate(rows, 1)),
        )

    def start_canal(self):
        """Canal gets only what happens from now on."""
        self.run.sql("RESET MASTER TO 40")
        self.run.listen("canal")

    def forward(self):
        messages = self.run.servers.canal.messages["single"][self._sent :]
        self._sent += len(messages)
        if messages:
            self._send(messages)

    def settle(self):
        self.run.catch_up()
        self.forward()

    @contextmanager
    def busy(self, pause_seconds=0.05):
        """Keep changing `orders` on another connection, and forwarding the messages."""
        database, stop, chance = MySql(self.run.database.port), threading.Event(), random.Random(1)
        database.connect()

        def work():
            while not stop.wait(pause_seconds):
                key, other = chance.randint(1, ORDERS), chance.randint(1, 2 * ORDERS)
                database.run(
                    chance.choice(
                        (
                            f"UPDATE shop.orders SET total = total + 1 WHERE id BETWEEN {key} AND {key + 5}",
                            f"UPDATE IGNORE shop.orders SET id = {other} WHERE id = {key}",
                            f"DELETE FROM shop.orders WHERE id = {key}",
                            f"INSERT IGNORE INTO shop.orders (id, buyer) VALUES ({other}, 'new')",
                        )
                    )
                )
                self.forward()

        with ThreadPoolExecutor(1) as pool:
            worker = pool.submit(work)
            try:
                yield
            finally:
                stop.set()
        worker.result()
        self.settle()

    def source(self, table):
        """Return a table as `difference` takes it."""
        columns = {
            name: kind
            for full, _, name, kind in self.run.database.run(MySql.COLUMNS)
            if full == f"shop.{table}"
        }
        return {"columns": columns, "rows": self.run.database.rows(f"shop.`{table}`", columns)}

    def difference(self, lake, table):
        return difference(scan(lake / "canal" / "shop" / table).to_pylist(), self.source(table))


@contextmanager
def live_servers(directory):
    with Servers(directory) as servers:
        yield servers
