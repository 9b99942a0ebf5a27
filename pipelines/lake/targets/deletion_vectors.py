"""Mark rows of data files as deleted, in the format of "Deletion Vectors" in Delta's PROTOCOL.md.

A vector is a bitmap of row positions. It is never changed: a commit removes the data file and adds it again with a new one.
The vectors of one commit share a file, so that file is replaced only with the last of them.
"""

import base64
import json
import struct
import uuid
import zlib
from collections.abc import Mapping, Sequence

from pyroaring import BitMap64
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.engine.spark_internals.files import read_range, write_bytes
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.store.threads import map_files

VECTORS_PROPERTY = "delta.enableDeletionVectors"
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
            # The statistics still describe all the file's rows.
            stats = json.dumps({**file.stats, "tightBounds": False}, separators=(",", ":"))
            marked.append(file.updated(deletionVector=vector, stats=stats))
        write_bytes(spark, f"{uri}/{_file_name(file_id)}", bytes(content))
    return marked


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
