"""SQL that finds how a consumer group has passed a record: whether at all, with which filter, and whether it left it out."""

from commitlake.pipelines.storage.encodings.retry_positions import (
    BEHIND_SQL,
    IS_CLIENT_SQL,
    SLOWEST_SQL,
    SURVEYED_TO_SQL,
)
from commitlake.pipelines.storage.encodings.waits import ATTEMPTS_SQL
from commitlake.pipelines.storage.views.histories import NEW_METHOD, last_sql, skip_mark_sql
from commitlake.pipelines.storage.views.offset_ranges import (
    RANGES_SQL,
    last_passed_sql,
    last_read_sql,
    offsets_with_ranges_sql,
)
from commitlake.pipelines.storage.views.text import literal_sql

# The characters that Java's trim() removes from a tag.
_BLANKS = literal_sql("".join(map(chr, range(0x21))))
_AT = "latest.queue_offset"
# In a group's retry queue, each topic has a position of its own.
_OWN_POSITION = last_sql("it.origin = latest.retried_topic", "behind")
_IS_BEHIND = f"({_AT} < position) <=> true"
# The range in which the group last read the record, or else after which it passed over it.
_PAST = f"IF({_IS_BEHIND}, coalesce(last_read, last_passed), NULL)"
_PASSED_BY = f"IF({_IS_BEHIND} AND last_read IS NULL, last_passed.cause, NULL)"
_SKIP = last_sql(
    f"""it.name = {skip_mark_sql("`group`")} AND it.source_offset = latest.physical_offset
    AND it.generation = coalesce({_PAST}.generation, generation, 0) AND {_PASSED_BY} IS NULL""",
    "marks",
)


def _selection(prefix: str = "") -> str:
    kind, text = f"{prefix}expression_type", f"{prefix}expression"
    return f"""struct({kind} AS type, {text} AS text, IF({kind} = 'TAG' AND {text} NOT IN ('', '*'),
        transform(split({text}, '[|][|]'), tag -> btrim(tag, {_BLANKS})), NULL) AS tags)"""


def _of_queue(relation: str) -> str:
    return f"{relation}.reader = `group` AND {relation}.topic = latest.topic AND {relation}.queue_id = latest.queue_id"


def with_passage_sql(rows: str) -> str:
    """Add columns to a relation with `group`, its event `latest`, and the message's `marks`.

    The columns are:
        position, is_unread: The group's offset in the record's queue, and whether the group has yet to finish the record.
        passed_by: `start` or `reset` if the group has never read the record.
        selection: The filter's `type`, `text` and `tags` when the group passed the record, or else now.
        skip_reason: Why the group has left the record out.
        failed_in_place, paused_to_ms: The attempts and the next due time of a record that blocks its queue.
    """
    # A finished call of one broadcasting client says nothing about the others.
    return f"""
SELECT joined.*, {_SKIP}.reason AS skip_reason, {_PASSED_BY} AS passed_by,
       NOT ({_IS_BEHIND} OR is_ahead) AS is_unread,
       IF({_PAST}.selection.type IS NULL, subscribed, coalesce(last_read, last_passed).selection) AS selection
FROM (
    SELECT message.*, subscribed, failed_in_place, paused_to_ms, offsets.generation,
           greatest(committed, least(surveyed_to, {_OWN_POSITION}.next_offset)) AS position,
           {last_read_sql(_AT, "latest.retried_topic")} AS last_read, {last_passed_sql(_AT)} AS last_passed,
           getbit(bits, CAST({_AT} & 63 AS INT)) <=> 1 AS is_ahead
    FROM {rows} AS message
    LEFT JOIN (
        SELECT `group` AS reader, topic, queue_id, max(generation) AS generation,
               {SLOWEST_SQL} AS committed, {SURVEYED_TO_SQL} AS surveyed_to, {BEHIND_SQL} AS behind,
               collect_list(client_id) FILTER (WHERE {IS_CLIENT_SQL}) AS clients, {RANGES_SQL} AS ranges
        FROM ({offsets_with_ranges_sql(_selection)}) AS offsets
        GROUP BY 1, 2, 3
    ) AS offsets ON {_of_queue("offsets")}
    LEFT JOIN (SELECT `group` AS reader, * EXCEPT (`group`) FROM {{finished_ahead}} AS ahead) AS ahead
        ON {_of_queue("ahead")} AND ahead.generation = coalesce(offsets.generation, 0)
       AND coalesce(clients, array('')) = array(client_id) AND shiftright(ahead.queue_offset, 6) = shiftright({_AT}, 6)
    LEFT JOIN (
        SELECT `group` AS reader, topic, {_selection()} AS subscribed FROM {{subscriptions}} AS subscription
    ) AS subscription ON subscription.reader = `group` AND subscription.topic = latest.topic AND latest.owner IS NULL
    LEFT JOIN (
        SELECT `group` AS reader, topic, queue_id, queue_offset, {ATTEMPTS_SQL} AS failed_in_place, due_ms AS paused_to_ms
        FROM {{in_flight}} AS flight
    ) AS pause ON {_of_queue("pause")} AND pause.queue_offset = {_AT}
) AS joined {NEW_METHOD}"""
