"""The `messages` view, on which most other views build, and `message_lineage`."""

from collections.abc import Mapping

from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, COMPRESSED, TRANSACTION_BITS
from commitlake.pipelines.storage.rocketmq.imported import IS_IMPORTED_SQL
from commitlake.pipelines.storage.rocketmq.message_ids import message_id_sql
from commitlake.pipelines.storage.rocketmq.redaction import HAS_CONTENT_SQL
from commitlake.pipelines.storage.rocketmq.times import timestamp_sql
from commitlake.pipelines.storage.views.view import View
from commitlake.schemas.commitlog import MESSAGE_COLUMNS

BODY_TEXT_SQL = f"IF(sys_flag & {COMPRESSED} = 0, try_validate_utf8(CAST(body AS STRING)), NULL)"
# 0x01 ends a name and 0x02 a value. Pairs with an empty name or value are dropped, and the last of duplicate names wins
# (docs/rocketmq/store.md 1.8).
_PIECES = """
    filter(split({text}, chr(2)),
           piece -> instr(piece, chr(1)) > 1 AND instr(piece, chr(1)) < length(piece))
"""
# Matches the usual text, which has only whole pairs, each name once, and nothing that may not be UTF-8.
# Java runs a greedy repetition of one character faster than a possessive one.
_WORD = r"(?>[^\x01\x02\uFFFD]+)"
_NAME_IS_NOT_REPEATED = r"(?=(?:\x02(?!\1\x01)[^\x02]*)*+\z)"
_PLAIN_PAIRS = rf"\A(?:({_WORD})\x01{_WORD}{_NAME_IS_NOT_REPEATED}(?:\x02|\z))++\z"
# That match takes quadratic time.
_MAX_PLAIN_BYTES = 1000
_NAME = "substring_index({piece}, chr(1), 1)"
_VALUE = "substring({piece}, instr({piece}, chr(1)) + 1)"


def properties_sql(text: str) -> str:
    """Return SQL that parses the properties string in the expression `text` into a map<string,string>."""
    pieces = _PIECES.format(text=text).strip()
    name, value = _NAME.format(piece="piece"), _VALUE.format(piece="piece")
    later = "slice({all}, place + 2, size({all}))".format(all="pieces")
    # Spark interprets lambdas, so the usual text avoids them. The quadratic deduplication runs only if it is needed.
    return f"""
    IF(octet_length({text}) <= {_MAX_PLAIN_BYTES} AND {text} RLIKE CAST(X'{_PLAIN_PAIRS.encode().hex()}' AS STRING),
       str_to_map(trim(TRAILING chr(2) FROM {text}), chr(2), chr(1)),
    transform(array({pieces}), pieces ->
        IF(size(array_distinct(transform(pieces, piece -> {name}))) = size(pieces),
           map_from_entries(transform(pieces, piece -> struct({name}, {value}))),
           map_from_entries(transform(
               filter(pieces, (piece, place) ->
                   NOT exists({later}, other -> {_NAME.format(piece="other")} = {name})),
               piece -> struct({name}, {value})))))[0])
    """.strip()


def _log_columns(replaced: Mapping[str, str]) -> str:
    return ",\n    ".join(
        f"{replaced[name]} AS {name}" if name in replaced else name for name in MESSAGE_COLUMNS
    )


def messages_sql(raw_properties: str | None = None) -> str:
    """Return the SQL of `messages`, optionally with a further column of this name that has the properties as stored."""
    outer, inner = (
        (f", {raw_properties}", f", log.properties AS {raw_properties}") if raw_properties else ("", "")
    )
    return f"""
SELECT
    {_log_columns({"properties": "properties"})}{outer},
    properties['TAGS'] AS tags,
    coalesce(array_remove(split(properties['KEYS'], ' '), ''), array()) AS keys,
    {message_id_sql("store_host", "physical_offset")} AS message_id,
    properties['UNIQ_KEY'] AS unique_key,
    {timestamp_sql("store_timestamp")} AS store_time,
    {timestamp_sql("born_timestamp")} AS born_time,
    {BODY_TEXT_SQL} AS body_text
FROM (
    SELECT
    {_log_columns({"properties": properties_sql("log.properties")})}{inner}
    FROM {{commitlog}} AS log
    WHERE {HAS_CONTENT_SQL}
) AS decoded
"""


MESSAGES = View(
    "messages",
    "The commit log, decoded: properties as a map, tags, keys, ids, timestamps and the body as text. Erased "
    "messages are left out.",
    messages_sql(),
)

# A broker's re-appends have no lineage columns. Their origin is inferred from the unique key and body, a commit's half
# message offset (docs/rocketmq/delay-retry-transaction.md 5.4) or a retry's ORIGIN_MESSAGE_ID (4.2). The key alone is not
# enough, because the members of a batch share one.
_OF_THE_HALF = f"IF(sys_flag & {TRANSACTION_BITS} = {COMMITTED}, prepared_transaction_offset, NULL)"
_OF_THE_FIRST = """
    IF(properties['ORIGIN_MESSAGE_ID'] RLIKE '^([0-9A-Fa-f]{{32}}|[0-9A-Fa-f]{{56}})$',
       try_cast(conv(right(properties['ORIGIN_MESSAGE_ID'], 16), 16, 10) AS BIGINT), NULL)
""".strip()
_INFERRED = f"""least(
        min(physical_offset) OVER (PARTITION BY coalesce(unique_key, CAST(physical_offset AS STRING)), body_crc),
        IF({_OF_THE_HALF} < physical_offset, {_OF_THE_HALF}, NULL),
        IF({_OF_THE_FIRST} < physical_offset, {_OF_THE_FIRST}, NULL))"""


def _lineage(origin: str, condition: str) -> str:
    return f"""
SELECT
    {origin} AS origin_offset,
    physical_offset,
    source_offset,
    purpose,
    claim,
    topic,
    queue_id,
    queue_offset,
    store_time,
    {timestamp_sql("due_ms")} AS due_time,
    reconsume_times,
    message_id,
    unique_key
FROM {{messages}} AS copies
WHERE {condition}
""".strip()


# Inference needs a shuffle, so imported rows get their own branch, which file statistics prune if there are none.
_IS_ORIGINAL = f"NOT {IS_IMPORTED_SQL} AND origin_offset IS NULL"
_IS_MADE_HERE = f"NOT {IS_IMPORTED_SQL} AND origin_offset IS NOT NULL"

MESSAGE_LINEAGE = View(
    "message_lineage",
    "Each log row with its origin_offset, which a message shares with its deliveries, retries and other re-appends. "
    "The origin of imported messages is inferred.",
    f"""
WITH imported AS ({_lineage(_INFERRED, IS_IMPORTED_SQL)}),
first_of_imported AS (
    SELECT physical_offset AS copy_offset, origin_offset AS first_offset
    FROM imported
    WHERE origin_offset < physical_offset
)
SELECT *, false AS inferred FROM ({_lineage("physical_offset", _IS_ORIGINAL)}) AS originals
UNION ALL
SELECT /*+ MERGE(first_of_imported) */
       coalesce(first_offset, origin_offset), made_here.* EXCEPT (origin_offset), first_offset IS NOT NULL
FROM ({_lineage("origin_offset", _IS_MADE_HERE)}) AS made_here
LEFT JOIN first_of_imported ON origin_offset = copy_offset
UNION ALL
SELECT *, origin_offset < physical_offset FROM imported
""",
)
