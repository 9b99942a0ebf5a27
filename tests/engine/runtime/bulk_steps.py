"""Run each bulk step in a session with the users' settings, and print what Spark's code generator logs meanwhile.

    python bulk_steps.py DIRECTORY

Spark logs a method's size only when it compiles the class, and it caches classes, so this needs a JVM of its own.
"""

import csv
import json
import random
import sys
from collections.abc import Callable, Iterator
from functools import partial
from itertools import count
from pathlib import Path
from typing import Any

import pyarrow as pa
import pyarrow.parquet as pq
from pyspark.sql import SparkSession
from pyspark.sql import functions as F

import commitlake
from commitlake.pipelines.engine.runtime.query_size import SMALL_ROWS
from commitlake.pipelines.messaging.inbox.writing import write_messages

LOG_SETTINGS = """
rootLogger.level = error
rootLogger.appenderRef.file.ref = file
appender.file.type = File
appender.file.name = file
appender.file.fileName = {path}
appender.file.layout.type = PatternLayout
appender.file.layout.pattern = %m%n
logger.codegen.name = org.apache.spark.sql.catalyst.expressions.codegen.CodeGenerator
logger.codegen.level = info
"""
# Smaller steps generate no code.
MESSAGES = SMALL_ROWS + 1_000
START_MS, HOUR_MS = 1_800_000_000_000, 3_600_000
HALF = {"transaction": True, "producer_group": "shop"}
GATEWAY = {"queue_id": 1, "flag": 0, "sys_flag": 0, "born_timestamp": START_MS, "born_host": "10.0.0.1:4000"}

Row = dict[str, Any]
Step = tuple[str, Callable[[], object]]


def messages(**columns: object) -> list[Row]:
    draw = random.Random(0)
    shared = {"topic": "orders", "tags": "paid", **columns}
    return [
        {
            **shared,
            "keys": f"order-{n}",
            "sharding_key": f"customer-{n % 99}",
            "body": draw.randbytes(40).hex(),
        }
        for n in range(MESSAGES)
    ]


def written(path: Path, rows: list[Row]) -> str:
    if path.suffix == ".parquet":
        pq.write_table(pa.Table.from_pylist(rows), path)
    elif path.suffix == ".jsonl":
        path.write_text("".join(json.dumps(row) + "\n" for row in rows))
    else:
        with path.open("w", newline="") as file:
            writer = csv.DictWriter(file, list(rows[0]))
            writer.writeheader()
            writer.writerows(rows)
    return str(path)


def gateway_rows() -> list[Row]:
    """Return rows as the gateway writes them: plain, delayed, timed and half messages."""
    requests = ("", "DELAY\x013\x02", "TIMER_DELAY_SEC\x0160\x02", "PGROUP\x01shop\x02")
    return [
        {
            "topic": "orders",
            **GATEWAY,
            "body": b"order",
            "properties_raw": f"UNIQ_KEY\x01{n:032X}\x02{request}",
        }
        | ({"transaction": True} if "PGROUP" in request else {})
        for n in range(MESSAGES // 4)
        for request in [requests[n % 4]]
    ]


def put_priorities(store: commitlake.Store, work: Path, now_ms: int) -> object:
    store.create_topic("mail", priorities=4, now_ms=now_ms)
    rows = [row | {"sharding_key": None} for row in messages(topic="mail", priority=2, properties={"a": "b"})]
    return store.put_messages(written(work / "priorities.jsonl", rows), now_ms=now_ms)


def steps(spark: SparkSession, work: Path) -> Iterator[Step]:
    clock = count(START_MS, HOUR_MS)

    def at_next_hour(
        method: Callable[..., object], *arguments: object, **options: object
    ) -> Callable[[], object]:
        return partial(method, *arguments, **options, now_ms=next(clock))

    def put(store: commitlake.Store, name: str, **columns: object) -> Step:
        return f"put {name}", at_next_hour(store.put_messages, written(work / name, messages(**columns)))

    def check(state: str) -> Step:
        answer = commitlake.TransactionState[state]
        return f"check {state}", at_next_hour(store.check_transactions, checker={"shop": lambda _: answer})

    store = commitlake.Store.create(spark, work / "consumed")
    failing = {"group": "billing", "topic": "orders", "from_": "first", "max_reconsume_times": 1}
    failing["listener"] = lambda _: commitlake.ConsumeStatus.RECONSUME_LATER
    yield put(store, "plain.parquet")
    yield "dispatch", at_next_hour(store.dispatch)
    yield "send back", at_next_hour(store.consume, **failing, max_messages=MESSAGES)
    yield "deliver retries", at_next_hour(store.deliver)
    store.dispatch()
    yield "dead letters", at_next_hour(store.consume, **failing)
    yield "redrive", at_next_hour(store.redrive, "topic = '%DLQ%billing'")

    store = commitlake.Store.create(spark, work / "waiting")
    yield put(store, "timed.parquet", delay_ms=1_000)
    yield put(store, "delayed.csv", delay_level=2)
    yield "deliver", at_next_hour(store.deliver)
    yield put(store, "half.parquet", **HALF)
    yield check("UNKNOWN")
    yield check("COMMIT")
    yield put(store, "half.jsonl", **HALF, properties={"region": "north"})
    requests = store.half_messages.select(
        "physical_offset", "producer_group", F.lit("ROLLBACK").alias("state")
    )
    requests.write.parquet(str(work / "requests"))
    yield "end transactions", at_next_hour(store.end_transactions, str(work / "requests"))

    store = commitlake.Store.create(spark, work / "inputs")
    yield put(store, "plain.jsonl")
    yield put(store, "plain.csv")
    yield put(store, "properties.parquet", properties={"region": "north"}, unique_key="key")
    yield put(store, "timed.jsonl", deliver_at_ms=START_MS + 100 * HOUR_MS)
    commitlake.Producer(work / "inbox").send_batch(messages())
    yield "drain", at_next_hour(store.run_cycle, inbox=str(work / "inbox"), maintain=False)
    write_messages(work / "inbox", gateway_rows())
    yield "drain gateway", at_next_hour(store.run_cycle, inbox=str(work / "inbox"), maintain=False)
    yield "put priorities", partial(put_priorities, store, work, next(clock))

    checks = [F.when(F.col("id") == n, F.format_string(f"{n} is %d", "id")) for n in range(100)]
    yield "control", spark.range(1).select(F.coalesce(*checks)).collect


def main(work: Path) -> None:
    log, settings = work / "codegen.log", work / "log4j2.properties"
    settings.write_text(LOG_SETTINGS.format(path=log))
    options = f"-Dlog4j2.configurationFile={settings}"
    spark = commitlake.spark_session(settings={"spark.driver.extraJavaOptions": options})
    with log.open() as lines:
        for name, step in steps(spark, work):
            lines.read()
            result = step()
            counts = result.as_dict() if hasattr(result, "as_dict") else {}
            print(json.dumps({"step": name, "result": counts, "log": lines.read()}, default=str), flush=True)


if __name__ == "__main__":
    main(Path(sys.argv[1]))
