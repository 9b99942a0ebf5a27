"""SQL that finds how a consumer group has passed a record: whether at all, with which filter, and whether it left it out."""

from commitlake.pipelines.storage.encodings.retry_positions import BEHIND_SQL, SURVEYED_TO_SQL
from commitlake.pipelines.storage.encodings.skip_reasons import SkipReason
from commitlake.pipelines.storage.encodings.waits import ATTEMPTS_SQL
from commitlake.pipelines.storage.views.groups import FIRST_GENERATION
from commitlake.pipelines.storage.views.histories import NEW_METHOD, last_sql, skip_mark_sql
from commitlake.pipelines.storage.views.left_behind import KEY_INDEX_SQL, of_key_sql
from commitlake.pipelines.storage.views.offset_ranges import (
    RANGES_SQL,
    last_passed_sql,
    last_read_sql,
    offsets_with_ranges_sql,
)
from commitlake.pipelines.storage.views.selections import selection_sql

_AT = "latest.queue_offset"
# In a group's retry queue, each topic has a position of its own.
_OWN_POSITION = last_sql("it.origin = latest.retried_topic", "behind")
# The generation in which the group would start a queue that has no offset. NULL stands for 0.
_FIRST_GENERATION = f"bigint(attributes['{FIRST_GENERATION}' || latest.topic])"
# The range in which the group last read the record, or else after which it passed over it.
_PAST = "IF(is_behind, nvl(last_read, last_passed), NULL)"
_PASSED_BY = "IF(is_behind AND last_read IS NULL, last_passed.cause, NULL)"
# The record's key was behind when a reset ended the range `it`. Such a skip is void until its generation has ended.
_WAS_LEFT = f"""exists(marks, mark -> mark.reason = '{SkipReason.PASSED}' AND mark.name = {skip_mark_sql("`group`")}
    AND mark.source_offset = latest.physical_offset AND mark.generation = it.generation
    AND it.generation < offsets.generation) <=> true"""
_SKIP = last_sql(
    f"""it.name = {skip_mark_sql("`group`")} AND it.source_offset = latest.physical_offset
    AND it.generation = coalesce({_PAST}.generation, generation, 0) AND {_PASSED_BY} IS NULL
    AND it.reason <> '{SkipReason.PASSED}'""",
    "marks",
)


def _of_queue(relation: str) -> str:
    return f"{relation}.reader = `group` AND {relation}.topic = latest.topic AND {relation}.queue_id = latest.queue_id"


def with_passage_sql(rows: str) -> str:
    """Add columns to a relation with `group`, its event `latest`, and the message's `marks`.

    The columns are:
        position, is_unread: The group's offset in the record's queue, and whether the group has yet to finish the record.
        passed_by: `start` or `reset` if the group has never read the record.
        selection: The filter's `type`, `text` and `tags` when the group passed the record, or else now.
        skip_reason: Why the group has left the record out.
        failed_in_place, paused_to_ms: The attempts and the next due time of a record that blocks its queue, or whose key
            is held.
    """
    # A filter is not pushed below the lateral view that computes its column, so it cannot repeat the subquery.
    return f"""
SELECT joined.*, {_SKIP}.reason AS skip_reason, {_PASSED_BY} AS passed_by,
       NOT (is_behind OR is_ahead) AS is_unread, greatest(blocks_to_ms, held_until_ms) AS paused_to_ms,
       nvl(failed_here, IF(held_until_ms IS NULL, NULL, 0)) AS failed_in_place,
       IF({_PAST}.selection.type IS NULL, subscribed, nvl(last_read, last_passed).selection) AS selection
FROM (
    SELECT *, {of_key_sql("key_index")} AS of_key
    FROM (SELECT *, {KEY_INDEX_SQL} AS key_index FROM ({_joined_sql(rows)}) {NEW_METHOD})
) AS joined
LATERAL VIEW inline(array(struct((place < position OR of_key.is_finished) <=> true, of_key.held_until_ms))) t
    AS is_behind, held_until_ms"""


def _joined_sql(rows: str) -> str:
    """Join each row with the group's stored state in the queue of its record `latest`."""
    # A finished call of one broadcasting client says nothing about the others. It is stored only after an offset.
    return f"""
    SELECT message.*, subscribed, failed_here, blocks_to_ms, clients, {_AT} AS place,
           nvl(offsets.generation, {_FIRST_GENERATION}) AS generation,
           greatest(array_min(clients.next_offset), least(surveyed_to, {_OWN_POSITION}.next_offset)) AS position,
           {last_read_sql(_AT, "latest.retried_topic", _WAS_LEFT)} AS last_read, {last_passed_sql(_AT)} AS last_passed,
           getbit(bits, int({_AT} & 63)) <=> 1 AS is_ahead
    FROM {rows} AS message
    LEFT JOIN (
        SELECT `group` AS reader, topic, queue_id, max(generation) AS generation,
               {SURVEYED_TO_SQL} AS surveyed_to, {BEHIND_SQL} AS behind,
               collect_list(struct(client_id, next_offset)) FILTER (WHERE is_client) AS clients, {RANGES_SQL} AS ranges
        FROM ({offsets_with_ranges_sql(selection_sql)})
        GROUP BY 1, 2, 3
    ) AS offsets ON {_of_queue("offsets")}
    LEFT JOIN (SELECT `group` AS reader, * EXCEPT (`group`) FROM {{finished_ahead}}) AS ahead
        ON {_of_queue("ahead")} AND ahead.generation = nvl(offsets.generation, 0)
       AND clients.client_id = array(client_id)
       AND shiftright(ahead.queue_offset, 6) = shiftright({_AT}, 6)
    LEFT JOIN (
        SELECT `group` AS reader, topic, {selection_sql()} AS subscribed FROM {{subscriptions}}
    ) AS own ON own.reader = `group` AND own.topic = latest.topic AND latest.owner IS NULL
    LEFT JOIN (SELECT `group` AS name, attributes FROM {{subscription_groups}}) ON name = `group`
    LEFT JOIN (
        SELECT `group` AS reader, topic, queue_id, queue_offset, {ATTEMPTS_SQL} AS failed_here, due_ms AS blocks_to_ms
        FROM {{in_flight}}
    ) AS pause ON {_of_queue("pause")} AND pause.queue_offset = {_AT}"""
