"""Read a DLedger broker's log, in which each record is the body of a Raft entry (docs/rocketmq/store.md 1.16).

Physical offsets point at the record, after the entry's 48-byte header, so consecutive rows are 48 bytes apart.
"""

import struct
from collections.abc import Mapping

from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.records import LEAST_RECORD_BYTES, MESSAGE_MAGICS, ScanResult
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES, ENTRY_HEADER_BYTES

DIRECTORY_PREFIX = "dledger-"
CHECKPOINT = "checkpoint"
COMMITTED_INDEX = "committedIndex"

# Magic, size, index, term, position, channel, two unused CRCs and the body size, then the record's length and magic.
_HEADER_AND_RECORD = struct.Struct(">iiqqqiiiiiI")
_MAGIC_AND_SIZE = struct.Struct(">ii")
_MAGIC = 1
_BLANK = -1


def walk_entries(
    piece: memoryview, offset: int, left_in_file: int, committed_index: int, index_before: int | None
) -> ScanResult:
    """Scan a buffer of DLedger (Raft) log entries, and return the start positions of the message records inside them.

    Args:
        offset: Physical offset of the buffer's first byte, which must be an entry boundary.
        index_before: Index of the preceding entry, if known.
    """
    cursor, length = 0, len(piece)
    starts: list[int] = []
    header_and_record, least = _HEADER_AND_RECORD.unpack_from, _HEADER_AND_RECORD.size
    while cursor + BLANK_BYTES <= length:
        magic, size = _MAGIC_AND_SIZE.unpack_from(piece, cursor)
        if magic == _BLANK:
            return ScanResult(starts, cursor, "blank", index=index_before)
        next_cursor = cursor + size
        if magic != _MAGIC or size < least or next_cursor > left_in_file:
            reason = f"not an entry (magic {magic}, size {size})"
            return ScanResult(starts, cursor, "broken", reason, index_before)
        if next_cursor > length:
            return ScanResult(starts, cursor, "more", index=index_before)
        _, _, index, _, position, _, _, _, body_bytes, record_bytes, record_magic = header_and_record(
            piece, cursor
        )
        if position != offset + cursor or body_bytes + ENTRY_HEADER_BYTES != size:
            reason = f"an entry of position {position} and a body of {body_bytes} bytes, its size is {size}"
            return ScanResult(starts, cursor, "broken", reason, index_before)
        if index_before is not None and index != index_before + 1:
            reason = f"entry {index} comes after entry {index_before}"
            return ScanResult(starts, cursor, "broken", reason, index_before)
        if index > committed_index:
            reason = f"entry {index} is not committed: the DLedger commit index is {committed_index}"
            return ScanResult(starts, cursor, "uncommitted", reason, index_before)
        is_record = record_magic in MESSAGE_MAGICS and LEAST_RECORD_BYTES <= record_bytes == body_bytes
        if not is_record:
            reason = f"entry {index} holds no record (length {record_bytes}, magic {record_magic:08X})"
            return ScanResult(starts, cursor, "no record", reason, index_before)
        starts.append(cursor + ENTRY_HEADER_BYTES)
        index_before, cursor = index, next_cursor
    if left_in_file - cursor < BLANK_BYTES:
        reason = f"only {left_in_file - cursor} bytes are left in the file"
        return ScanResult(starts, cursor, "broken", reason, index_before)
    return ScanResult(starts, cursor, "more", index=index_before)


def entry_bytes(piece: memoryview, cursor: int = 0) -> int:
    """Return the size of the entry at a position, including its header."""
    return int(_MAGIC_AND_SIZE.unpack_from(piece, cursor)[1])


def group_directory(directory: BrokerDirectory, conf: Mapping[str, str]) -> str | None:
    """Return the broker's `dledger-ID` directory, or None if there is none or DLedger is disabled.

    Raises:
        BadInput: If the configured directory is missing, or several exist and none is configured.
    """
    is_enabled = conf.get("enableDLegerCommitLog", "").strip().lower()
    if not directory.exists() or is_enabled == "false":
        return None
    found = sorted(
        entry.name
        for entry in directory.entries("")
        if entry.is_directory and entry.name.startswith(DIRECTORY_PREFIX)
    )
    given = conf.get("dLegerSelfId", "").strip()
    if given and DIRECTORY_PREFIX + given in found:
        return DIRECTORY_PREFIX + given
    if (given and found) or (is_enabled == "true" and not found):
        raise BadInput(
            f"enableDLegerCommitLog and dLegerSelfId indicate that the log is in {DIRECTORY_PREFIX}{given or 'ID'}, but "
            f"{directory.uri} has {' and '.join(found) or 'no such directory'}. Copy that directory too, or correct the "
            "settings.",
            code="BROKER_LOG_NOT_FOUND",
        )
    if len(found) > 1:
        raise BadInput(
            f"{directory.uri} has {' and '.join(found)}; expected the log of one member of a DLedger group. Select it with "
            "dLegerSelfId in broker.conf, or move the others away.",
            code="DLEDGER_MEMBER_AMBIGUOUS",
        )
    return found[0] if found else None


def read_committed_index(directory: BrokerDirectory, group: str) -> int:
    """Return the commit index from this DLedger member's checkpoint; -1 if nothing is committed.

    Later entries may still be truncated, and a broker does not expose them. Raises BadInput if the index is unreadable.
    """
    path = f"{group}/{CHECKPOINT}"
    content = directory.read(path)
    lines = [] if content is None else content.decode("utf-8", "replace").splitlines()
    values = [line.partition("=")[2] for line in lines if line.partition("=")[0].strip() == COMMITTED_INDEX]
    try:
        return int(values[-1])
    except IndexError, ValueError:
        found = "the file is missing" if content is None else f"found {lines[:3]}"
        raise BadInput(
            f"{path} has no valid {COMMITTED_INDEX} ({found}). DLedger writes this file every three seconds and on "
            f"shutdown. Copy it too, or add the line {COMMITTED_INDEX}=N with the last committed entry.",
            code="DLEDGER_CHECKPOINT_INVALID",
        ) from None
