"""Views of pending messages: `scheduled_messages` and `half_messages`."""

from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL, IS_CANCELLATION_SQL
from commitlake.pipelines.storage.rocketmq.cancel_bounds import bound_sql
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.imported import (
    IS_IMPORTED_SQL,
    MARKED_OFFSETS_SQL,
    SCHEDULE_WATERMARK_SQL,
    ImportWatermark,
)
from commitlake.pipelines.storage.rocketmq.names import (
    HALF_TOPIC,
    OP_TOPIC,
    RETRY_PREFIX,
    SCHEDULE_TOPIC,
    TIMER_TOPIC,
)
from commitlake.pipelines.storage.rocketmq.setting_parsers import UNIT_MS
from commitlake.pipelines.storage.rocketmq.settings import DEFAULT_DELAY_LEVELS
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.views.view import View

_REAL_QUEUE = """
    properties['REAL_TOPIC'] AS real_topic,
    try_cast(properties['REAL_QID'] AS INT) AS real_queue_id,
"""


def property_sql(name: str, row: str = "log", *, is_usual: bool = False) -> str:
    """Return SQL that extracts one property from a row's raw `properties` string, or NULL if it is absent.

    Args:
        is_usual: Most rows have it, so a quick search for its name would only lengthen the generated code.
    """
    # A pattern that starts with a literal is several times faster than one that backtracks to the last entry.
    pattern = f"concat(chr(2), '{name}', chr(1), '([^', chr(2), ']+)')"
    value = f"try_element_at(regexp_extract_all(concat(chr(2), {row}.properties), {pattern}), -1)"
    return value if is_usual else f"IF(contains({row}.properties, '{name}'), {value}, NULL)"


_CANCELS, _UNIQUE_KEY = property_sql("TIMER_DEL_UNIQKEY"), property_sql("UNIQ_KEY")
_REAL_TOPIC = property_sql("REAL_TOPIC")
_ROLL_TIMES = f"try_cast({property_sql('TIMER_ROLL_TIMES')} AS INT)"

# Filter and columns for the rows of `log` that may be a broker's delivery of a scheduled message. Only imported rows with
# the same UNIQ_KEY qualify: a later local append, or a match in KEYS, is a different message.
RETURNED_BY_BROKER = f"{IS_IMPORTED_SQL} AND due_ms IS NULL"
RETURNED_COLUMNS = (
    "topic AS back_topic",
    f"{_UNIQUE_KEY} AS back_key",
    "physical_offset AS back_offset",
    # The RocksDB timer delivers during the slot TIMER_OUT_MS, which lasts up to a second, rather than at its end.
    f"greatest(store_timestamp, try_add(try_cast({property_sql('TIMER_OUT_MS')} AS BIGINT), 1000L)) AS back_timestamp",
)


def is_returned_sql(real_topic: str, unique_key: str, physical_offset: str, due_ms: str) -> str:
    """Return a SQL join condition that matches an imported delayed message to the record of its delivery.

    A match means that the RocketMQ broker delivered the message before the import. The arguments name the delayed
    message's columns. The other side of the join must select RETURNED_COLUMNS.
    """
    return (
        f"back_topic = {real_topic} AND back_key = {unique_key} "
        f"AND back_offset > {physical_offset} AND back_timestamp >= {due_ms}"
    )


DELAY_LEVELS_SQL = f"""coalesce(
        (SELECT max(value) FROM {{store_settings}} AS setting WHERE name = 'messageDelayLevel'), '{DEFAULT_DELAY_LEVELS}')"""
_UNIT_MS = f"CASE right(delay, 1) {' '.join(f'WHEN {unit!r} THEN {ms}L' for unit, ms in UNIT_MS.items())} END"


def later_levels_sql(levels: str) -> str:
    """Return SQL for the milliseconds of the levels in a TIMING-LIST, given the array `delay_levels`.

    A level list's `due_ms` ends its current level, and TIMING-LIST has the later ones. Like `deliver`, this caps a level
    at the highest configured one and ignores an invalid list.
    """
    return f"""coalesce(aggregate(
        transform(
            filter(split({levels}, ','), word -> trim(word) <> ''),
            word -> IF(try_cast(word AS INT) > 0,
                       get(delay_levels, least(try_cast(word AS INT), size(delay_levels)) - 1), NULL)),
        0L, (total, delay) -> total + try_cast(left(delay, length(delay) - 1) AS BIGINT) * {_UNIT_MS}), 0L)"""


_LATER_LEVELS_MS = later_levels_sql("properties['TIMING-LIST']")
_FINAL_DUE_MS = f"try_add(due_ms, IF(parked.topic = '{SCHEDULE_TOPIC}', {_LATER_LEVELS_MS}, 0L))"

# An imported message is no longer pending if the broker had processed its offset, it reappeared in its topic once due, or
# the timer appended it again. A cancellation applies within its time slot (by bare key before RocketMQ 5.3.2) and below
# its bound, and is never delivered itself. A delayed message addressed to the half topic is dropped when due.
# This store's own cancellation records end a message if they are for every group, or for the group whose retry it is.
# Each kind of cancellation has its own join. Under an OR, Spark would join by slot alone, and compare all pairs in a slot.
SCHEDULED_MESSAGES = View(
    "scheduled_messages",
    "Delayed and timed messages that have not been delivered or cancelled. due_time is when a message is due in its topic; "
    "due_ms is earlier if it has further delay levels to wait through.",
    f"""
SELECT /*+ MERGE(settled, cancel, bare_cancel, back, rolled) */
    IF(parked.topic = '{SCHEDULE_TOPIC}', 'schedule', 'timer') AS kind,
    {timestamp_sql(_FINAL_DUE_MS)} AS due_time,
    {_REAL_QUEUE.strip()}
    parked.* EXCEPT (delay_levels)
FROM (SELECT message.*, split(trim({DELAY_LEVELS_SQL}), ' ') AS delay_levels FROM {{messages}} AS message) AS parked
LEFT ANTI JOIN (
    SELECT coalesce(origin_offset, source_offset) AS origin, source_offset, claim
    FROM {{commitlog}} AS log
    WHERE claim = 'settle' OR {IS_CANCELLATION_SQL}
) AS settled
    ON settled.origin = coalesce(parked.origin_offset, parked.physical_offset) AND CASE settled.claim
        WHEN 'settle' THEN settled.source_offset = parked.physical_offset
        WHEN '{CANCEL}' THEN true
        ELSE concat('{RETRY_PREFIX}', substring(settled.claim, {len(CANCEL) + 2})) = properties['REAL_TOPIC'] END
LEFT ANTI JOIN (
    SELECT {_CANCELS} AS cancels, due_ms AS slot, {bound_sql(_UNIQUE_KEY)} AS bound
    FROM {{commitlog}} AS log
    WHERE topic = '{TIMER_TOPIC}' AND {_CANCELS} IS NOT NULL
) AS cancel
    ON parked.topic = '{TIMER_TOPIC}' AND cancel.slot = parked.due_ms
   AND cancel.cancels = concat(properties['REAL_TOPIC'], '+', properties['UNIQ_KEY'])
   AND coalesce(parked.origin_offset, parked.physical_offset) < cancel.bound
LEFT ANTI JOIN (
    SELECT {_CANCELS} AS cancels, due_ms AS slot
    FROM {{commitlog}} AS log
    WHERE {IS_IMPORTED_SQL} AND topic = '{TIMER_TOPIC}' AND {_CANCELS} IS NOT NULL
) AS bare_cancel
    ON parked.topic = '{TIMER_TOPIC}' AND {IS_IMPORTED_SQL}
   AND bare_cancel.slot = parked.due_ms AND bare_cancel.cancels = properties['UNIQ_KEY']
LEFT ANTI JOIN (
    SELECT {", ".join(RETURNED_COLUMNS)}
    FROM {{commitlog}} AS log
    WHERE {RETURNED_BY_BROKER}
) AS back
    ON {IS_IMPORTED_SQL}
   AND {is_returned_sql("properties['REAL_TOPIC']", "properties['UNIQ_KEY']", "parked.physical_offset", "parked.due_ms")}
LEFT ANTI JOIN (
    SELECT due_ms AS slot, {_REAL_TOPIC} AS rolled_topic, {_UNIQUE_KEY} AS rolled_key, physical_offset AS rolled_offset,
           born_timestamp AS rolled_born, {_ROLL_TIMES} AS roll_times
    FROM {{commitlog}} AS log
    WHERE {IS_IMPORTED_SQL} AND topic = '{TIMER_TOPIC}' AND {_ROLL_TIMES} > 0
) AS rolled
    ON parked.topic = '{TIMER_TOPIC}' AND {IS_IMPORTED_SQL}
   AND rolled.slot = parked.due_ms AND rolled.rolled_born = parked.born_timestamp
   AND rolled.rolled_topic = properties['REAL_TOPIC'] AND rolled.rolled_key = properties['UNIQ_KEY']
   AND rolled.rolled_offset > parked.physical_offset
   AND rolled.roll_times > coalesce(try_cast(properties['TIMER_ROLL_TIMES'] AS INT), 0)
LEFT JOIN {{floors}} AS level
    ON parked.topic = '{SCHEDULE_TOPIC}' AND {IS_IMPORTED_SQL} AND level.follower = {SCHEDULE_WATERMARK_SQL}
WHERE parked.topic IN ('{SCHEDULE_TOPIC}', '{TIMER_TOPIC}')
  AND due_ms IS NOT NULL
  AND coalesce(properties['REAL_TOPIC'], '') <> '{HALF_TOPIC}'
  AND (parked.topic = '{SCHEDULE_TOPIC}' OR properties['TIMER_DEL_UNIQKEY'] IS NULL)
  AND queue_offset >= coalesce(level.position, 0)
  AND NOT (parked.topic = '{TIMER_TOPIC}' AND {IS_IMPORTED_SQL} AND queue_offset < {ImportWatermark.TIMER_OFFSET.sql}
           AND try_cast(properties['TIMER_OUT_MS'] AS BIGINT) < {ImportWatermark.TIMER_SLOT_MS.sql})
""",
)

# An imported half message that the broker had not checked yet is complete if a commit references it, or if a record in the
# transaction operations topic lists its queue offset.
HALF_MESSAGES = View(
    "half_messages",
    "Half messages of open transactions: not committed, rolled back or discarded.",
    f"""
SELECT /*+ MERGE(settled, committed, marked) */
    {timestamp_sql("due_ms")} AS due_time,
    {_REAL_QUEUE.strip()}
    properties['PGROUP'] AS producer_group,
    coalesce(try_cast(properties['TRANSACTION_CHECK_TIMES'] AS INT), 0) AS check_times,
    half.*
FROM {{messages}} AS half
LEFT ANTI JOIN (SELECT source_offset FROM {{commitlog}} AS log WHERE claim = 'settle') AS settled
    ON settled.source_offset = half.physical_offset
LEFT ANTI JOIN (
    SELECT prepared_transaction_offset FROM {{commitlog}} AS log WHERE sys_flag & {TRANSACTION_BITS} = {COMMITTED}
) AS committed
    ON committed.prepared_transaction_offset = half.physical_offset
LEFT ANTI JOIN (
    SELECT explode({MARKED_OFFSETS_SQL}) AS queue_offset FROM {{commitlog}} AS log WHERE topic = '{OP_TOPIC}'
) AS marked
    ON marked.queue_offset = half.queue_offset AND {IS_IMPORTED_SQL}
WHERE half.topic = '{HALF_TOPIC}'
  AND due_ms IS NOT NULL
  AND NOT ({IS_IMPORTED_SQL} AND half.queue_offset < {ImportWatermark.HALF.sql})
""",
)
