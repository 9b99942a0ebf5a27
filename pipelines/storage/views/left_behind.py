"""SQL that finds out from `key_positions` whether a group has finished a record above its offset, and if its key is held.

A record needs a lookup per client and per property, and a join would repeat its row for each. A subquery therefore turns
the table into a hash table: an array of buckets of entries. An entry's `name` is one of these hashes:

    group           A `property` that divides the group's messages.
    group, key      The end of the key's hold, in `value`.
    queue           Its front, in `value`. Each client and origin has its own.
    queue, block    The block's bits, in `value`. Its number is inverted, because it can be 0.
    queue, key      A range from `value` to `bound`, with its filter in `selection`.
"""

from commitlake.pipelines.storage.rocketmq.names import RETRY_PREFIX
from commitlake.pipelines.storage.views.histories import analyzed_apart_sql, bound_to_sql, last_sql
from commitlake.pipelines.storage.views.selections import rejects_sql, selection_sql

_LAST_BUCKET = 4095
_GROUP = "xxhash64(`group`)"
_CURSOR = "`group`, topic, queue_id, client_id"
_BUCKETS = bound_to_sql(
    "filled",
    "map_from_entries(collect_list(struct(bucket, entries)))",
    f"transform(sequence(0L, {_LAST_BUCKET}), it -> filled[it])",
)
# GROUP BY lets Spark drop the whole subquery if the table is empty.
KEY_INDEX_SQL = f"""(
    SELECT {_BUCKETS} FROM (
        SELECT name & {_LAST_BUCKET} AS bucket, collect_set(struct(name, value, bound, property, selection)) AS entries
        FROM (
            SELECT stack(4,
                {_GROUP}, NULL, NULL, property, NULL,
                {_GROUP} ^ key_hash, held_until_ms, NULL, NULL, NULL,
                queue, front, NULL, NULL, NULL,
                queue ^ nvl(key_hash, ~shiftright(next_offset, 6)),
                    nvl(bits, next_offset), end_offset, NULL, {selection_sql()}
            ) AS (name, value, bound, property, selection)
            FROM (SELECT *, xxhash64({_CURSOR}, origin) AS queue FROM {{key_positions}})
            SEMI JOIN (SELECT {_CURSOR}, nvl(generation, 0) AS generation FROM {{consumer_offsets}})
                USING ({_CURSOR}, generation)
        )
        WHERE name IS NOT NULL
        GROUP BY 1
    )
    GROUP BY true)"""


def _found(name: str, value: str = "it.value") -> str:
    """Return the highest value of an expression over the entries `it` with a name, or NULL."""
    return (
        f"array_max(transform(index[({name}) & {_LAST_BUCKET}], it -> IF(it.name = {name}, {value}, NULL)))"
    )


# Equals `fair_key`. The property's name is a user's text, so it cannot be part of a pattern.
_PAIR = last_sql(
    "startswith(it, own.property || chr(1)) AND it > own.property || chr(1)",
    "split(latest.properties, chr(2))",
)
_HASHES = f"""transform(filter(index[{_GROUP} & {_LAST_BUCKET}], it -> it.name = {_GROUP}),
    own -> xxhash64(own.property, substr({_PAIR}, length(own.property) + 2)))"""
_IS_IN_RANGE = f"it.value <= place AND place < it.bound AND {rejects_sql('it.selection')} IS NOT TRUE"
_HAS_FINISHED = bound_to_sql(
    "queue",
    f"""xxhash64(`group`, latest.topic, latest.queue_id, client.client_id,
        IF(latest.topic = '{RETRY_PREFIX}' || `group`, latest.retried_topic, ''))""",
    f"""place < {_found("queue")} AND NOT getbit({_found("queue ^ ~shiftright(place, 6)")}, int(place & 63)) <=> 1
        AND NOT exists(hashes, key -> {_found("queue ^ key", _IS_IN_RANGE)} <=> true)""",
)
_OF_KEY = f"""IF(size(hashes) > 0, struct(
    array_min(transform(clients, client -> (place < client.next_offset OR {_HAS_FINISHED}) <=> true)) AS is_finished,
    array_max(transform(hashes, key -> {_found(f"{_GROUP} ^ key")})) AS held_until_ms), NULL)"""


def of_key_sql(key_index: str) -> str:
    """Look up the record `latest`, whose queue offset is `place`. The result is NULL if its group has no rows.

    Args:
        key_index: A column with KEY_INDEX_SQL. Used only here, it is inlined instead of copied into every row.

    Returns:
        `is_finished` if each of the queue's `clients` has finished the record, and its key's `held_until_ms`.
    """
    return analyzed_apart_sql(bound_to_sql("index", key_index, bound_to_sql("hashes", _HASHES, _OF_KEY)))
