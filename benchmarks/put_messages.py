"""Compare put_messages, from Parquet and from a DataFrame, with a plain Delta append of the finished log rows.

    python benchmarks/put_messages.py [--messages 2000000] [--rounds 5] [--warm-ups 12] | --small

The 300-byte messages are spread over 20 topics × 8 queues, then skewed with 90 % in one queue. The DataFrame reads the same
Parquet files. The baseline appends to an identically partitioned Delta table at Parquet's default zstd level (3) and at the
level in spark-conf (1). All variants alternate in one warm session.
--small instead times a put of ten messages to logs of 50 and 1,000 appends.
"""

import argparse
import resource
import shutil
import statistics
import sys
import tempfile
import time
from pathlib import Path

from pyspark.sql import DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.messaging.produce.operation import put_messages
from commitlake.pipelines.storage.metadata.topics import TopicConfig, plan_first_topics, plan_make_topics
from commitlake.pipelines.storage.provisioning.create import make_store
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.tables import PLAIN_DELTA
from commitlake.schemas import COMMITLOG

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep

# JIT compilation makes the first put nearly twice as slow as the fifth, and the fifth 10 % slower than the eleventh.
WARM_UPS = 12
SHORT_LOG, LONG_LOG = 50, 1_000


def messages(spark: SparkSession, count: int, hot: bool) -> DataFrame:
    """`count` messages: a body of 300 bytes that does not compress well, a tag, a key, a unique key."""
    number = F.col("id")
    topic = F.format_string("topic-%02d", number % 20)
    queue_id = (F.floor(number / 20) % 8).cast("int")
    if hot:
        is_hot = number % 10 != 0
        topic, queue_id = F.when(is_hot, "topic-00").otherwise(topic), F.when(is_hot, 0).otherwise(queue_id)
    noise = F.concat(*[F.md5(F.concat(number.cast("string"), F.lit(part))) for part in "abcdefghi"])
    return spark.range(0, count, 1, 8).select(
        topic.alias("topic"),
        F.encode(F.concat(noise, F.lit("123456789012")), "UTF-8").alias("body"),
        F.format_string("tag-%d", number % 5).alias("tags"),
        F.format_string("order-%d", number % 100_000).alias("keys"),
        F.upper(F.md5(number.cast("string"))).alias("unique_key"),
        queue_id.alias("queue_id"),
    )


def new_store(spark: SparkSession, directory: Path) -> StoreTables:
    shutil.rmtree(directory, ignore_errors=True)
    store = make_store(StoreTables(spark, str(directory)))
    commit(store, lambda at: plan_first_topics(at, store.settings))
    commit(store, lambda at: plan_make_topics(at, [TopicConfig(f"topic-{n:02d}", 8, 8) for n in range(20)]))
    return store


def put(
    spark: SparkSession,
    store: StoreTables,
    source: Path | DataFrame,
    batch_id: str | None,
    format: str = "parquet",
) -> float:
    run = Run("put_messages", store.uri, 1_700_000_000_000, quiet=True)
    started = time.monotonic()
    put_messages(run, source, format=format, batch_id=batch_id)
    return time.monotonic() - started


def plain_append(spark: SparkSession, finished: Path, table: Path, zstd_level: str) -> float:
    spark = spark.newSession()
    spark.conf.set("parquet.compression.codec.zstd.level", zstd_level)
    started = time.monotonic()
    rows = spark.read.parquet(str(finished))
    rows.write.format("delta").partitionBy("segment").mode("append").save(str(table))
    return time.monotonic() - started


def compare(spark: SparkSession, work: Path, count: int, hot: bool, rounds: int, warm_ups: int) -> None:
    source, finished = work / "input", work / "finished"
    for directory in (source, finished):
        shutil.rmtree(directory, ignore_errors=True)
    messages(spark, count, hot).write.parquet(str(source))
    store = new_store(spark, work / "store")
    for number in range(warm_ups):
        put(spark, store, source, f"warm-up-{number}")
    log = store.read(COMMITLOG)
    log = log.where(F.col("append_seq") == 0)
    log_bytes = log.agg(F.sum("size_bytes")).first()[0]
    log.orderBy("physical_offset").write.parquet(str(finished))
    plain = work / "plain"
    shutil.rmtree(plain, ignore_errors=True)
    properties = {**PLAIN_DELTA, "delta.dataSkippingStatsColumns": ",".join(COMMITLOG.statistics)}
    settings = ", ".join(f"'{name}' = '{value}'" for name, value in properties.items())
    columns = ", ".join(f"`{field.name}` {field.dataType.simpleString()}" for field in COMMITLOG.columns)
    spark.sql(
        f"CREATE TABLE delta.`{plain}` ({columns}) USING delta PARTITIONED BY (segment) TBLPROPERTIES ({settings})"
    )
    for _ in range(warm_ups):
        plain_append(spark, finished, plain, "3")
    put(spark, store, spark.read.parquet(str(source)), "warm-up-dataframe")
    puts, frames, plains, tuned = [], [], [], []
    for number in range(rounds):
        puts.append(put(spark, store, source, f"round-{number}"))
        frames.append(put(spark, store, spark.read.parquet(str(source)), f"dataframe-{number}"))
        plains.append(plain_append(spark, finished, plain, "3"))
        tuned.append(plain_append(spark, finished, plain, "1"))
    ours = statistics.median(puts)
    kind = "90 % in one queue" if hot else "20 topics × 8 queues"
    print(f"{count:,} messages, {kind}, {log_bytes / count:.0f} bytes of log each, median of {rounds} rounds")
    for name, times in (
        ("put_messages", puts),
        ("from a DataFrame", frames),
        ("plain, zstd level 3", plains),
        ("plain, zstd level 1", tuned),
    ):
        median = statistics.median(times)
        rounds_text = ", ".join(f"{seconds:.2f}" for seconds in times)
        share = "" if times is puts else f"   put speed / this {median / ours:.2f} ×"
        print(
            f"  {name:20} {median:6.2f} s {count / median:>9,.0f} messages/s  ({rounds_text}){share}",
            flush=True,
        )
    plain_level_1 = statistics.median(tuned)
    kind = "90 % in one queue" if hot else "evenly"
    keep(f"put, {kind}", count / ours, "messages/s", plain_Delta_append_zstd_1=count / plain_level_1)
    keep(f"DataFrame put, {kind}", count / statistics.median(frames), "messages/s", Parquet_put=count / ours)


def small_appends(spark: SparkSession, work: Path) -> None:
    source = work / "ten"
    shutil.rmtree(source, ignore_errors=True)
    messages(spark, 10, False).coalesce(1).write.parquet(str(source))
    long = new_store(spark, work / "long")
    short = StoreTables(spark, str(work / "short"))
    for number in range(LONG_LOG):
        if number == SHORT_LOG:
            shutil.rmtree(short.uri, ignore_errors=True)
            shutil.copytree(long.uri, short.uri)
        put(spark, long, source, f"small-{number}")
    times: dict[int, list[float]] = {SHORT_LOG: [], LONG_LOG: []}
    for number in range(WARM_UPS + 7):
        for appends, store in ((SHORT_LOG, short), (LONG_LOG, long)):
            times[appends].append(put(spark, store, source, f"round-{number}"))
    medians = {appends: statistics.median(each[WARM_UPS:]) for appends, each in times.items()}
    for appends, median in medians.items():
        print(f"  ten messages to a log of {appends:>5,} appends  {median:.2f} s", flush=True)
    print(f"  ratio {medians[LONG_LOG] / medians[SHORT_LOG]:.2f} ×")


def main() -> None:
    arguments = argparse.ArgumentParser(description=__doc__)
    arguments.add_argument("--messages", type=int, default=2_000_000)
    arguments.add_argument("--rounds", type=int, default=5)
    arguments.add_argument("--warm-ups", type=int, default=WARM_UPS, help="at least 1")
    arguments.add_argument("--small", action="store_true", help="only the small appends: half an hour")
    options = arguments.parse_args()
    if options.warm_ups < 1 and not options.small:
        arguments.error("--warm-ups must be at least 1, because the first one supplies the baseline's rows")
    spark = session("benchmark")
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as directory:
        if options.small:
            small_appends(spark, Path(directory))
        else:
            for hot in (False, True):
                compare(spark, Path(directory), options.messages, hot, options.rounds, options.warm_ups)
    peak = resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024
    print(f"peak memory of the Python driver: {peak:,.0f} MiB")
    print(
        "bottleneck: Parquet encoding and zstd on all cores, as in the baseline. A put adds a counting pass; "
        "a DataFrame is also staged and journaled."
    )


if __name__ == "__main__":
    main()
