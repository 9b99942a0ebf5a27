"""Convert the files that `Producer` and the gateway write to typed columns, so that Spark need not parse any text.

Nothing here rejects a file. Anything that those writers would not produce is left to the put of JSON Lines, which has the
rules and the errors. pyarrow's JSON reader is of no use, because it has no maps and would reorder the properties.
"""

import binascii
import json
from collections.abc import Sequence
from typing import Any

import pyarrow as pa

OwnRow = dict[str, Any]

_TEXTS = (
    "topic", "body", "tags", "keys", "properties_raw", "unique_key", "sharding_key", "born_host", "cancel_unique_key",
    "producer_group",
)  # fmt: skip
_TYPES = {
    **dict.fromkeys(_TEXTS, pa.string()),
    **dict.fromkeys(("queue_id", "flag", "sys_flag"), pa.int32()),
    **dict.fromkeys(("born_timestamp", "delay_ms", "deliver_at_ms"), pa.int64()),
    "properties": pa.map_(pa.string(), pa.string()),
    "transaction": pa.bool_(),
}
_FIELDS = frozenset({*_TYPES, "body_base64"})
# An object becomes a tuple of pairs, which shows a repeated name. No column accepts the `complex` of a decimal.
_DECODER = json.JSONDecoder(object_pairs_hook=tuple, parse_float=complex, parse_constant=complex)


def own_rows(content: bytes) -> list[OwnRow] | None:
    """Parse a file's lines, or return None if one is not as commitlake writes it. `as_table` checks the values' types.

    >>> own_rows(b'{"born_timestamp":1,"body_base64":"YQ=="}\\n'), own_rows(b'{"born_timestamp":1,"Body":"a"}\\n')
    ([{'born_timestamp': 1, 'body': b'a'}], None)
    """
    if not content.endswith(b"\n") or b"\r" in content:
        return None
    try:
        return [_row(line.decode()) for line in content.split(b"\n")[:-1]]
    except ValueError, TypeError, RecursionError:
        return None


def as_table(rows: Sequence[OwnRow]) -> pa.Table | None:
    """Convert rows to the columns that any of them has. Return None if a value does not have its column's type."""
    names = {"topic", "body"}.union(*rows)
    types = {name: kind for name, kind in _TYPES.items() if name in names}
    if any(type(row.get("body")) is bytes for row in rows):
        types["body"] = pa.binary()
    try:
        return pa.Table.from_struct_array(pa.array(rows, pa.struct(types)))
    except ValueError, TypeError, OverflowError:
        return None


def _row(line: str) -> OwnRow:
    pairs, end = _DECODER.raw_decode(line)
    row = _fields(pairs)
    if end < len(line) or row.get("born_timestamp") is None or not _FIELDS.issuperset(row):
        raise ValueError("not the fields of a send")
    if "properties" in row:
        row["properties"] = _fields(row["properties"])
    if "body_base64" in row:
        if "body" in row:
            raise ValueError("two bodies")
        row["body"] = binascii.a2b_base64(row.pop("body_base64"), strict_mode=True)
    return row


def _fields(pairs: object) -> dict[str, Any]:
    if not isinstance(pairs, tuple) or len(fields := dict(pairs)) < len(pairs):
        raise ValueError("not an object with distinct names")
    return fields
