"""SQL that finds out from `offset_history` whether a group has read an offset below its position, and with which filter."""

from collections.abc import Callable

from commitlake.pipelines.storage.encodings.offset_changes import RESTARTS
from commitlake.pipelines.storage.encodings.retry_positions import IS_CLIENT_SQL
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX

# Aggregates the rows of `offsets_with_ranges_sql` for one group and queue. Each client's ranges stay in order.
RANGES_SQL = "sort_array(flatten(collect_list(ranges) FILTER (WHERE is_client)))"


def offsets_with_ranges_sql(selection_sql: Callable[[str], str]) -> str:
    """Select `consumer_offsets` with `is_client` and `ranges`: a client's valid history, and then its current range.

    Args:
        selection_sql: Builds a range's `selection` from the filter whose columns have a prefix.
    """
    restarts = ", ".join(f"'{cause}'" for cause in RESTARTS)
    return f"""
    SELECT *, filter(nvl(changes, array()), it -> it.cause NOT IN ({restarts}) OR it.generation < generation) AS valid,
           try_element_at(valid, -1) AS newest, {IS_CLIENT_SQL} AS is_client,
           concat(valid, array(struct({LONG_MAX} AS sequence, NULL AS cause, nvl(newest.next_offset, 0) AS read_from,
               {LONG_MAX} AS read_to, NULL AS behind, 0L AS next_offset, generation, newest.next AS selection,
               NULL AS next))) AS ranges
    FROM {{consumer_offsets}}
    LEFT JOIN (
        SELECT `group`, topic, queue_id, client_id, sort_array(collect_list(struct(
                   sequence, cause, read_from, read_to, map_entries(behind) AS behind, next_offset, generation,
                   {selection_sql("")} AS selection, {selection_sql("next_")} AS next))) AS changes
        FROM {{offset_history}}
        GROUP BY 1, 2, 3, 4
    ) USING (`group`, topic, queue_id, client_id)"""


def last_read_sql(offset: str, retried_topic: str, is_unread: str = "false") -> str:
    """Find the last of the `ranges` in which any client has read an offset, except those `it` for which `is_unread`."""
    end = f"nvl(try_element_at(map_from_entries(it.behind), {retried_topic}), it.read_to)"
    is_read = f"it.read_from <= {offset} AND {offset} < {end} AND NOT {is_unread}"
    return f"try_element_at(filter(ranges, it -> {is_read}), -1)"


def last_passed_sql(offset: str) -> str:
    """Find the last of the `ranges` after which a client jumped over an offset that `last_read_sql` does not find."""
    return f"try_element_at(filter(ranges, it -> it.read_from <= {offset} AND {offset} < it.next_offset), -1)"
