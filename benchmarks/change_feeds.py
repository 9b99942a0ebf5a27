"""Measure a Canal feed against hand-written `from_json` and MERGE, and the cost of the tables that do not change.

    .venv/bin/python benchmarks/change_feeds.py [--changes 1000000] [--tables 100] [--rounds 5] [--only bulk|round]

`bulk` applies row changes to 10 tables in two refreshes: inserts, then as many updates and deletes. Messages have 10 rows.
The hand-written job parses each range once, and merges the newest change per key into each table. `round` changes 3 tables
of a feed that has only those, and of one that has `--tables`. The JVM has done the same work on a small store before.
"""

import argparse
import statistics
import sys
import tempfile
import time
from collections.abc import Callable
from functools import partial
from pathlib import Path

PROJECT = Path(__file__).resolve().parent.parent
sys.path.insert(0, str(PROJECT))

from delta.tables import DeltaTable  # noqa: E402
from pyspark.sql import DataFrame, SparkSession  # noqa: E402
from pyspark.sql import functions as F  # noqa: E402

from benchmarks.canal_messages import COLUMNS, MYSQL_TYPES_SQL  # noqa: E402
from benchmarks.figures import keep  # noqa: E402
from commitlake import Store  # noqa: E402
from commitlake.jobs.launch.session import session  # noqa: E402

TOPIC, BULK_TABLES, ROWS_PER_MESSAGE, WARM_UP_CHANGES = "canal", 10, 10, 20_000


def messages(spark: SparkSession, count: int, tables: int, kind: str, status: str) -> DataFrame:
    """Return flat messages whose `type` is the SQL expression `kind`."""
    row = f"""map('id', string(id * {ROWS_PER_MESSAGE} + n), 'status', '{status}', 'amount', concat(id % 1000, '.50'),
        'placed_at', '2026-03-02 10:00:00', 'note', md5(string(id + n)))"""
    body = f"""to_json(named_struct(
        'data', transform(sequence(0, {ROWS_PER_MESSAGE - 1}), n -> {row}), 'database', 'shop', 'isDdl', false,
        'mysqlType', {MYSQL_TYPES_SQL},
        'old', IF({kind} = 'UPDATE', array_repeat(map('status', 'new'), {ROWS_PER_MESSAGE}), NULL),
        'pkNames', array('id'), 'table', concat('t', id % {tables}), 'type', {kind}))"""
    return spark.range(0, count, 1, 2).selectExpr(f"'{TOPIC}' AS topic", f"binary({body}) AS body")


def seconds_of(work: Callable[[], object]) -> float:
    started = time.monotonic()
    work()
    return time.monotonic() - started


def merge_by_hand(spark: SparkSession, store: Store, directory: str, start: int) -> None:
    item = ", ".join(f"{name} string" for name in COLUMNS)
    log = spark.read.format("delta").load(f"{store.uri}/commitlog").where(F.col("physical_offset") >= start)
    body = F.from_json(F.col("body").cast("string"), f"table string, type string, data array<struct<{item}>>")
    parsed = log.select("physical_offset", body.alias("m")).select("physical_offset", "m.*").persist()
    for number in range(BULK_TABLES):
        rows = parsed.where(F.col("table") == f"t{number}").select("*", F.posexplode("data"))
        typed = (f"CAST(col.{name} AS {kind}) AS {name}" for name, (_, kind) in COLUMNS.items())
        rank = "row_number() OVER (PARTITION BY col.id ORDER BY physical_offset DESC, pos DESC) AS rank"
        newest, path = rows.selectExpr(*typed, "type", rank).where("rank = 1"), f"{directory}/t{number}"
        if not start:
            newest.where("type != 'DELETE'").select(*COLUMNS).write.format("delta").save(path)
            continue
        merge = DeltaTable.forPath(spark, path).alias("t").merge(newest.alias("s"), "t.id = s.id")
        merge = merge.whenMatchedDelete("s.type = 'DELETE'").whenMatchedUpdateAll()
        merge.whenNotMatchedInsertAll("s.type != 'DELETE'").execute()
    parsed.unpersist()


def bulk(spark: SparkSession, changes: int) -> tuple[float, float]:
    with tempfile.TemporaryDirectory() as directory:
        store, count = Store.create(spark, f"{directory}/store"), changes // 2 // ROWS_PER_MESSAGE
        refresh = partial(store.materialize, TOPIC, to=f"{directory}/feed", changes="canal")
        own = by_hand = 0.0
        start = 0
        for status, kind in (("new", "'INSERT'"), ("paid", "IF(id % 7 = 0, 'DELETE', 'UPDATE')")):
            store.put_messages(messages(spark, count, BULK_TABLES, kind, status), batch_id=status)
            own += seconds_of(refresh)
            by_hand += seconds_of(partial(merge_by_hand, spark, store, f"{directory}/hand", start))
            start = refresh().next_offset or 0
        ours, theirs = (
            spark.read.format("delta").load(f"{directory}/{each}/t1") for each in ("feed/shop", "hand")
        )
        assert ours.count() == theirs.count() == ours.select(*COLUMNS).intersect(theirs).count() > 0
        return own, by_hand


def round_seconds(spark: SparkSession, tables: int, rounds: int) -> float:
    with tempfile.TemporaryDirectory() as directory:
        store, times = Store.create(spark, f"{directory}/store"), []
        refresh = partial(store.materialize, TOPIC, to=f"{directory}/feed", changes="canal")
        store.put_messages(messages(spark, tables, tables, "'INSERT'", "new"), batch_id="new")
        assert refresh().written == tables * ROWS_PER_MESSAGE
        for number in range(rounds + 1):
            store.put_messages(
                messages(spark, 3, 3, "'UPDATE'", f"state {number}"), batch_id=f"round-{number}"
            )
            times.append(seconds_of(refresh))
        return statistics.median(times[1:])


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--changes", type=int, default=1_000_000)
    parser.add_argument("--tables", type=int, default=100)
    parser.add_argument("--rounds", type=int, default=5)
    parser.add_argument("--only", choices=("bulk", "round"))
    options = parser.parse_args()
    spark = session("change feed benchmark")
    if options.only != "round":
        if options.changes > WARM_UP_CHANGES:
            bulk(spark, WARM_UP_CHANGES)
        own, by_hand = bulk(spark, options.changes)
        name = f"{options.changes:,} Canal row changes into {BULK_TABLES} tables"
        print(f"{name}: {own:.2f} s, by hand {by_hand:.2f} s", flush=True)
        keep(name, own, "s", by_hand=by_hand)
    if options.only != "bulk":
        many, few = (round_seconds(spark, tables, options.rounds) for tables in (options.tables, 3))
        name = f"round with 3 of {options.tables} tables changed"
        print(f"{name}: {many:.2f} s, with only those {few:.2f} s", flush=True)
        keep(name, many, "s", only_those=few)


if __name__ == "__main__":
    main()
