"""The wire format of a producer's batch, which is also the body of a broker's inner batch record."""

import struct
from collections.abc import Iterator

# Total size, magic, CRC, flag and body length. Brokers ignore the magic and CRC.
_ENTRY_START = struct.Struct(">iiiii")
_ENTRY_BYTES = _ENTRY_START.size + 2


def batch_entry(flag: int, body: bytes, properties: bytes) -> bytes:
    """Encode one message of a batch."""
    start = _ENTRY_START.pack(_ENTRY_BYTES + len(body) + len(properties), 0, 0, flag, len(body))
    return b"".join((start, body, len(properties).to_bytes(2), properties))


def batch_messages(batch: bytes) -> Iterator[tuple[int, bytes, bytes]]:
    """Yield the flag, body and properties of each message of a batch. Raises ValueError if it is malformed.

    >>> list(batch_messages(batch_entry(7, b"a", b"") + batch_entry(0, b"b", b"K\\x01v\\x02")))
    [(7, b'a', b''), (0, b'b', b'K\\x01v\\x02')]
    """
    cursor = 0
    while cursor < len(batch):
        if cursor + _ENTRY_BYTES > len(batch):
            raise ValueError("a batch ends within a message")
        size, _, _, flag, body_bytes = _ENTRY_START.unpack_from(batch, cursor)
        body_end, end = cursor + _ENTRY_START.size + body_bytes, cursor + size
        is_whole = body_bytes >= 0 and body_end + 2 <= end <= len(batch)
        if not is_whole or int.from_bytes(batch[body_end : body_end + 2], signed=True) != end - body_end - 2:
            raise ValueError("the lengths in a batch do not add up")
        yield flag, batch[body_end - body_bytes : body_end], batch[body_end + 2 : end]
        cursor = end
