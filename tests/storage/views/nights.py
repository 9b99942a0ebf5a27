"""Write nights of timers straight to a log. Each timer is delivered, fails twice, is dead-lettered and is redriven."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, FAILURES, Table
from tests.harness import SCHEDULE, START_MS, WHEEL, raw

DAY_MS = 86_400_000
RETRY = "%RETRY%billing"
# The topic, purpose, claim, `reconsume_times` and REAL_TOPIC of each record of a timer.
STEPS = (
    (WHEEL, None, None, 0, "invoices"),
    ("invoices", "deliver", "settle", 0, "invoices"),
    (SCHEDULE, "retry", "group", 1, RETRY),
    (RETRY, "deliver", "settle", 1, RETRY),
    ("%DLQ%billing", "dead_letter", "group", 2, RETRY),
    (RETRY, "redrive", "redrive:1", 0, RETRY),
)
_NIGHT_BYTES, _RECORD_BYTES = 10**11, 300


def night_ms(night: int) -> int:
    return START_MS + night * DAY_MS


def append_night(store: StoreTables, night: int, timers: int) -> None:
    """Append one night's records and failures. The night's number is the tag of its timers."""
    ids = store.spark.range(timers, numPartitions=1)

    def offset(step: int):
        return night * _NIGHT_BYTES + (step * timers + F.col("id")) * _RECORD_BYTES

    def records(step: int) -> DataFrame:
        topic, purpose, claim, reconsume_times, real_topic = STEPS[step]
        properties = raw(UNIQ_KEY=f"{night}-%s", TAGS=str(night))
        shared = raw(REAL_TOPIC=real_topic, **({"RETRY_TOPIC": "invoices"} if step > 1 else {}))
        values = {
            "physical_offset": offset(step),
            "topic": topic,
            "queue_offset": F.col("id"),
            "store_timestamp": night_ms(night) + step,
            "reconsume_times": reconsume_times,
            "body": b"b",
            "properties": F.concat(F.format_string(properties, "id"), F.lit(shared)),
            "append_seq": night * len(STEPS) + step,
            "append_id": "nightly",
            "due_ms": night_ms(night) + step + 1 if topic in (WHEEL, SCHEDULE) else None,
            "source_offset": offset(step - 1) if step else None,
            "origin_offset": offset(0) if step else None,
            "purpose": purpose,
            "claim": claim,
        }
        return _as_rows_of(COMMITLOG, ids, dict.fromkeys(COMMITLOG.names, 0) | values)

    def failures(step: int, attempt: int) -> DataFrame:
        values = {
            "group": "billing",
            "source_offset": offset(step),
            "attempt": attempt,
            "failed_ms": night_ms(night) + step,
            "error": f"declined {attempt}",
            "origin_offset": offset(0),
            "claim": "group",
            "outcome": STEPS[step + 1][1],
        }
        return _as_rows_of(FAILURES, ids, values)

    log = records(0)
    for step in range(1, len(STEPS)):
        log = log.union(records(step))
    failed = failures(1, 1).union(failures(3, 2))
    commit(store, lambda at: Plan((at.append(FAILURES, failed), at.append(COMMITLOG, log))))


def _as_rows_of(table: Table, ids: DataFrame, values: dict) -> DataFrame:
    return ids.select(
        *(F.lit(values[each.name]).cast(each.dataType).alias(each.name) for each in table.columns)
    )
