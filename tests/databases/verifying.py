"""Run `verify` on a live MySQL: during a seed's work, after it, and after a reset of Canal's position."""

import os
import sys
import time
from contextlib import suppress
from dataclasses import replace
from types import SimpleNamespace
from unittest.mock import patch

from commitlake import PartialFailureError, Store
from commitlake.pipelines.workflows.verify import operation
from commitlake.pipelines.workflows.verify.sides import Sides
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.databases.delivery import Outage, queue_count
from tests.databases.doubts import unprovable_tables
from tests.databases.live import Run
from tests.databases.recording import Recording
from tests.databases.replay import TIME_ZONE, difference, store_message
from tests.databases.work import MySqlWork
from tests.lake.marking import scan

ROUTING = "single"


class LiveLake:
    """The lake of Canal's messages. It advances only while `verify` waits, so the seed decides what is on its way."""

    def __init__(self, spark, directory, cluster, run):
        self.spark, self.uri, self.directory = spark, str(directory / "store"), directory / "lake"
        self.cluster, self.run, self.sent = cluster, run, 0

    @property
    def messages(self):
        return self.run.servers.canal.messages[ROUTING]

    def advance(self):
        """Sync everything so far, and a heartbeat of a later second."""
        time.sleep(1)
        self.run.sql("INSERT INTO shop.beats VALUES ()")
        self.run.catch_up()
        for each in self.messages[self.sent :]:
            store_message(
                self.cluster, replace(each, sent_ms=each.sent_ms - 2_000), queue_count(ROUTING), Outage()
            )
            self.sent += 1
        with suppress(PartialFailureError):
            Store(self.spark, self.uri).sync(
                self.cluster.address, to=str(self.directory), time_zone=TIME_ZONE
            )

    def verify(self, stage, tables="!*.beats"):
        url = f"jdbc:mysql://127.0.0.1:{self.run.database.port}/shop"
        with patch.object(operation, "time", SimpleNamespace(sleep=lambda _: self.advance())):
            verdicts = (
                Store(self.spark, self.uri).verify(self.directory, url, tables=tables, wait_seconds=20).tables
            )
        for each in verdicts:
            print(
                f"{stage}: {each.table} {each.status}, {each.equal} equal",
                each.differences,
                *each.doubts,
                file=sys.stderr,
            )
        return verdicts

    def doubted(self):
        """Return the tables that the messages cannot show, and that may therefore really differ."""
        run, routings = self.run, {ROUTING: self.messages}
        recording = Recording("", "canal", [], {}, run.unprovable["canal"], {}, routings)
        return {*unprovable_tables(recording, ROUTING), *run.invisible["canal"]}

    def differs(self, table, contents):
        """Compare a table without the product."""
        path = self.directory.joinpath("canal", *table.split("."))
        return not path.exists() or bool(difference(scan(path).to_pylist(), contents.get(table)))


@patch("commitlake.api.run.record_run", lambda *_: None)
def verify_seed(spark, directory, servers, seed):
    """Return the violations."""
    run = Run(servers)
    work = MySqlWork(run, seed)
    with fake_cluster() as cluster, patch.dict(os.environ, MYSQL_USER="cdc", MYSQL_PASSWORD="cdc"):
        lake = LiveLake(spark, directory, cluster, run)
        try:
            work.start()
            run.sql("CREATE TABLE beats (id INT AUTO_INCREMENT PRIMARY KEY)")
            checks = (_during, _after, _after_reset)
            return [f"verify mysql-{seed} {each}" for check in checks for each in check(lake, work)]
        finally:
            for connector in run.listening:
                connector.command("stop")


def _during(lake, work):
    """The second half of the work happens around the reads of MySQL, one step before or after each."""
    if "failover" in work.plan:  # the URL names one server
        work.plan.sort(key=lambda name: name != "failover")
    half, read = len(work.plan) // 2, Sides.of_source
    rest = work.plan[half:]
    work.carry_out(work.plan[:half])
    lake.advance()

    def read_during_work(*arguments):
        step, is_before = [rest.pop(0)] if rest else [], work.chance.random() < 0.5
        work.carry_out(step * is_before)
        try:
            return read(*arguments)
        finally:
            work.carry_out(step * (not is_before))

    with patch.object(Sides, "of_source", read_during_work):
        verdicts = lake.verify("during the work")
    work.carry_out(rest)
    doubted = lake.doubted()
    for each in verdicts:
        if each.code == "FEED_STALLED" or (each.status == "differs" and each.table not in doubted):
            yield f"during the work: {each}"


def _after(lake, work):
    lake.advance()
    verdicts, contents, doubted = lake.verify("after the work"), lake.run.database.contents(), lake.doubted()
    if unnamed := {name for name in contents if name.startswith("shop.")} - {
        "shop.beats",
        *(each.table for each in verdicts),
    }:
        yield f"after the work: no verdict on {sorted(unnamed)}"
    for each in verdicts:
        differs = lake.differs(each.table, contents)
        if differs == (each.status == "proved") or (differs and each.table not in doubted):
            yield f"after the work, the table is {'different' if differs else 'equal'}: {each}"


def _after_reset(lake, work):
    """Canal loses its position while it is stopped, and continues with the newest binlog."""
    run, table, canal = lake.run, work.orders, lake.run.servers.canal

    def rows():
        found = run.database.contents()[f"shop.{table.name}"]
        places = [[*found["columns"]].index(name) for name in table.key]
        return {tuple(row[place] for place in places): row for row in found["rows"]}

    text = work.add(table, "TEXT")
    work.insert(table)
    [changed], [deleted] = run.database.run(f"SELECT id FROM {table.name} ORDER BY id DESC LIMIT 2")
    lake.advance()
    before = rows()
    canal.command("stop")
    run.sql(
        f"UPDATE {table.name} SET {text} = 'missed' WHERE id = {changed}",
        f"DELETE FROM {table.name} WHERE id = {deleted}",
    )
    work.insert(table, 2)
    after = rows()
    run.sql("FLUSH BINARY LOGS")
    canal.command("forget")
    canal.start(run.database, {"file": run.database.run("SHOW BINARY LOGS")[-1][0]})
    run.catch_up()
    work.insert(table)  # this one is only on its way
    expected = {("missing", key) for key in after.keys() - before.keys()}
    expected |= {("extra", key) for key in before.keys() - after.keys()}
    expected |= {("different", key) for key in before.keys() & after.keys() if before[key] != after[key]}
    assert sorted(kind for kind, _ in expected) == ["different", "extra", "missing", "missing"], expected
    (verdict,) = lake.verify("after the reset", f"shop.{table.name}")
    found = {(each.kind, tuple(each.key[name] for name in table.key)) for each in verdict.examples}
    if (found, verdict.different_columns) != (expected, (text,)):
        yield f"after the reset, expected {sorted(expected)}: {verdict}"
