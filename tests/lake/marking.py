"""Deletion vectors for tests whose tables are tiny."""

from contextlib import contextmanager
from unittest.mock import patch

import pyarrow as pa
from deltalake import DeltaTable

from commitlake.pipelines.lake.targets import deletion_vectors, rewriting


@contextmanager
def marking_small_tables(is_enabled=True):
    """Have a table with the option mark rows whatever its size, until a file has hardly any others."""
    if not is_enabled:
        yield
        return
    with (
        patch.object(rewriting, "SMALL_TABLE_BYTES", 0),
        patch.object(deletion_vectors, "MAX_MARKED_PART", 0.9),
    ):
        yield


def scan(path):
    """Read a table with delta-rs, whether or not it has deletion vectors."""
    return pa.RecordBatchReader.from_stream(DeltaTable(str(path)).scan()).read_all()


def has_written_vectors(directory):
    return any(directory.rglob("deletion_vector_*.bin"))
