"""Mark rows of data files as deleted, in the format of "Deletion Vectors" in Delta's PROTOCOL.md.

A vector is a bitmap of row positions. It is never changed: a commit removes the data file and adds it again with a new one.
The vectors of one commit share a file, so that file is replaced only with the last of them.

The full vacuum of deltalake 1.6 deletes these files even if they are in use. It spares directories that start with `_`, but
Trino cannot read a vector there. Each file in use therefore has a copy in the Delta log, from which it is restored.
"""

import base64
import json
import struct
import uuid
import zlib
from collections.abc import Collection, Mapping, Sequence

from pyroaring import BitMap64
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.engine.spark_internals.files import (
    flush_files,
    length_of,
    read_bytes,
    read_range,
    write_bytes,
)
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.old_files import delete_files, list_files
from commitlake.pipelines.storage.store.threads import map_files

VECTORS_PROPERTY = "delta.enableDeletionVectors"
# Set from --no-deletion-vectors until `maintain` turns VECTORS_PROPERTY off. While that is off, Trino ignores the vectors
# in a checkpoint.
ENDING_PROPERTY = "commitlake.endsDeletionVectors"
# The name sorts before the commits, so that listing those on S3 skips it.
COPIES_DIRECTORY = "_delta_log/.deletion_vectors"
# A copy that is not in use may belong to a running refresh for this long.
_UNCOMMITTED_MS = 24 * 3_600_000
# A file is rewritten instead once this part of its rows is marked, because readers still scan those.
MAX_MARKED_PART = 0.25
# The driver holds this many vectors at a time.
VECTORS_PER_FILE = 256

# Tags the `remove` action after which no data file refers to the file of its vector.
_LAST_USE = "commitlake.lastVectorUse"
_FORMAT_VERSION, _MAGIC = b"\x01", struct.pack("<i", 1681511377)
_UUID_LENGTH = 20
# Z85 is Base85 with other characters for its last 75 digits.
_BASE85 = "ABCDEFGHIJKLMNOPQRSTUVWXYZabcdefghijklmnopqrstuvwxyz!#$%&()*+-;<=>?@^_`{|}~"
_Z85 = "abcdefghijklmnopqrstuvwxyzABCDEFGHIJKLMNOPQRSTUVWXYZ.-:+=^!/*?&<>()[]{}@%$#"
_TO_Z85, _FROM_Z85 = str.maketrans(_BASE85, _Z85), str.maketrans(_Z85, _BASE85)


def marked_rows(file: AddAction) -> int:
    return int((file.fields.get("deletionVector") or {}).get("cardinality", 0))


def marked_part(file: AddAction) -> float:
    """Return the fraction of a file's rows that are marked."""
    return marked_rows(file) / (file.stats.get("numRecords") or 1) if marked_rows(file) else 0


def vector_file(file: AddAction) -> str | None:
    """Return the path, within the table, of the file with a data file's vector. None if it has none there.

    >>> vector_file(AddAction({"deletionVector": {"storageType": "u", "pathOrInlineDv": "ab^-aqEH.-t@S}K{vb[*k^"}}))
    'ab/deletion_vector_d2c639aa-8816-431a-aaf6-d3fe2512ff61.bin'
    """
    vector = file.fields.get("deletionVector")
    if not vector or vector["storageType"] != "u":
        return None
    folder, encoded = vector["pathOrInlineDv"][:-_UUID_LENGTH], vector["pathOrInlineDv"][-_UUID_LENGTH:]
    name = _file_name(uuid.UUID(bytes=base64.b85decode(encoded.translate(_FROM_Z85))))
    return f"{folder}/{name}" if folder else name


def _file_name(file_id: uuid.UUID) -> str:
    return f"deletion_vector_{file_id}.bin"


def is_worth_marking(file: AddAction, more: int) -> bool:
    """Return whether marking `more` rows is cheaper than rewriting the file.

    A vector is written whole each time. At this pace, all the earlier ones must not have cost more than the file.
    """
    vector, marked = file.fields.get("deletionVector"), marked_rows(file)
    if vector and (vector_file(file) is None or vector["sizeInBytes"] * marked / (2 * more) > file.size):
        return False
    return bool(marked + more <= MAX_MARKED_PART * file.stats.get("numRecords", 0))


def with_marked_rows(file: AddAction) -> AddAction:
    """Return a file without its vector if `marked_among` can read that. Delta scans it several times as fast."""
    return file.updated(deletionVector=None) if vector_file(file) else file


def marked_among(
    spark: SparkSession, uri: str, positions: Mapping[AddAction, Sequence[int]]
) -> dict[AddAction, set[int]]:
    """Return, for each file that was read `with_marked_rows`, those of some row positions that are marked."""

    def marked(file: AddAction) -> set[int]:
        return {*(_read(spark, uri, file) & BitMap64(positions[file]))} if vector_file(file) else set()

    return dict(zip(positions, map_files(spark, marked, list(positions)), strict=True))


def write_vectors(
    spark: SparkSession, uri: str, positions: Mapping[AddAction, Sequence[int]]
) -> list[AddAction]:
    """Add row positions to the vectors of data files, and return the files' new `add` actions."""
    files, marked = list(positions), []
    for start in range(0, len(files), VECTORS_PER_FILE):
        batch, file_id = files[start : start + VECTORS_PER_FILE], uuid.uuid4()
        content = bytearray(_FORMAT_VERSION)
        for file, bitmap in zip(
            batch, map_files(spark, lambda each: _read(spark, uri, each), batch), strict=True
        ):
            bitmap.update(positions[file])
            bitmap.run_optimize()
            data = _MAGIC + bitmap.serialize()
            vector = {
                "storageType": "u",
                "pathOrInlineDv": base64.b85encode(file_id.bytes).decode().translate(_TO_Z85),
                "offset": len(content),
                "sizeInBytes": len(data),
                "cardinality": len(bitmap),
            }
            content += _framed(data)
            marked.append(with_wide_bounds(file.updated(deletionVector=vector)))
        for directory in (uri, f"{uri}/{COPIES_DIRECTORY}"):
            write_bytes(spark, f"{directory}/{_file_name(file_id)}", bytes(content))
        flush_files(
            spark, uri, [f"{COPIES_DIRECTORY}/{_file_name(file_id)}"]
        )  # the commit flushes the original
    return marked


def with_wide_bounds(file: AddAction) -> AddAction:
    """Declare that a file's statistics also describe its marked rows, if it has any."""
    if not marked_rows(file):
        return file
    return file.updated(stats=json.dumps({**file.stats, "tightBounds": False}, separators=(",", ":")))


def vector_files(files: Sequence[AddAction]) -> list[str]:
    """Return the paths, within the table, of the files that hold the vectors of some data files."""
    return sorted({name for file in files if (name := vector_file(file))})


def restore_vector_files(spark: SparkSession, uri: str, names: Sequence[str]) -> dict[str, bool]:
    """Restore the missing ones of some vector files from their copies. Return for each of those whether it had a copy."""
    lengths = map_files(spark, lambda name: length_of(spark, f"{uri}/{name}"), names)
    return {
        name: _copy(spark, f"{uri}/{COPIES_DIRECTORY}/{name}", f"{uri}/{name}")
        for name, length in zip(names, lengths, strict=True)
        if not length  # an interrupted copy can leave an empty file
    }


def _copy(spark: SparkSession, source: str, target: str) -> bool:
    if not (length := length_of(spark, source)):
        return False
    write_bytes(spark, target, read_bytes(spark, source, length))
    return True


def update_copies(spark: SparkSession, uri: str, used: Collection[str], now_ms: int) -> None:
    """Copy the `used` vector files that another tool or an earlier release wrote, and delete the abandoned copies."""
    directory = f"{uri}/{COPIES_DIRECTORY}"
    copies = {file.name: file for file in list_files(spark, directory) if file.size_bytes}
    for name in set(used) - copies.keys():
        _copy(spark, f"{uri}/{name}", f"{directory}/{name}")
    unused = copies.keys() - set(used)
    delete_files(
        spark, directory, (name for name in unused if copies[name].modified_ms < now_ms - _UNCOMMITTED_MS)
    )


def has_vectors_after_checkpoint(version: DeltaSnapshot) -> bool:
    """Return whether a commit since the latest checkpoint adds or removes a vector."""
    return any(
        (action.get("add") or action.get("remove") or {}).get("deletionVector")
        for commit in version.commits_after(version.checkpoint()[0])
        for action in commit.actions
    )


def _framed(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data + struct.pack(">I", zlib.crc32(data))


def _read(spark: SparkSession, uri: str, file: AddAction) -> BitMap64:
    if not (vector := file.fields.get("deletionVector")):
        return BitMap64()
    path = f"{uri}/{vector_file(file)}"
    stored = read_range(spark, path, vector.get("offset") or 0, vector["sizeInBytes"] + 8)
    if stored != _framed(data := stored[4:-4]) or not data.startswith(_MAGIC):
        raise StoreError(
            f"The deletion vector of {file.name} in {path} is damaged. Restore that file from a backup.",
            code="TARGET_MODIFIED",
        )
    return BitMap64.deserialize(data[len(_MAGIC) :])


def with_last_uses(removed: Sequence[AddAction], remaining: Sequence[AddAction]) -> list[AddAction]:
    """Tag the removed files whose vector is in a file that none of the `remaining` ones needs."""
    needed = {None, *map(vector_file, remaining)}
    return [
        file if vector_file(file) in needed else file.updated(tags={_LAST_USE: "true"}) for file in removed
    ]


def ended_vector_files(removed: Sequence[AddAction]) -> dict[str, int]:
    """Return the vector files that `with_last_uses` has found, each with the size of its last vector."""
    tagged = (file for file in removed if _LAST_USE in (file.fields.get("tags") or {}))
    return {
        name: file.fields["deletionVector"]["sizeInBytes"] for file in tagged if (name := vector_file(file))
    }
