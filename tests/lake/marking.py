"""Deletion vectors for tests whose tables are tiny."""

from contextlib import contextmanager
from pathlib import Path
from unittest.mock import patch

import pyarrow as pa
from deltalake import DeltaTable

from commitlake.pipelines.lake.targets import deletion_vectors, rewriting
from tests.lake.scenario import TOPIC, Scenario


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


def marked_table(harness, to=None, **options):
    """Return a table with the keys 1 to 19, of which 1 is `paid`. Its first file has two marked rows."""
    orders = Scenario(harness, "id INT, status STRING", to=to)
    orders.append(*({"id": key, "status": "new"} for key in range(20)))
    options = {"select": "id, status", "upsert_key": "id", "delete_where": "status = 'gone'", **options}
    orders.api.materialize(TOPIC, to=orders.to, **{"deletion_vectors": True, **options})
    set_statuses(orders, {0: "gone", 1: "paid"})
    return orders


def set_statuses(orders, statuses, **options):
    orders.append(*({"id": key, "status": status} for key, status in statuses.items()))
    with marking_small_tables():
        return orders.api.materialize(to=orders.to, **options)


def vacuum_as_delta_rs_1_6(table):
    """Delete the vectors in use by a full vacuum, as deltalake 1.6 did. Version 1.8 deletes them only if renamed."""
    vectors = list(Path(table).glob("*.bin"))
    for vector in vectors:
        vector.rename(vector.with_name(f"renamed_{vector.name}"))
    DeltaTable(table).vacuum(0, dry_run=False, enforce_retention_duration=False, full=True)
    assert vectors
    assert not list(Path(table).glob("*.bin"))


def expected_rows(statuses):
    """Return the rows of `marked_table` after further changes."""
    rows = dict.fromkeys(range(1, 20), "new") | {1: "paid"} | statuses
    return sorted(row for row in rows.items() if row[1] != "gone")


def as_released(commit_text):
    """Reorder a commit as release 0.5 and Spark's DELETE write it, with the additions first."""
    lines = sorted(commit_text.splitlines(), key=lambda line: line.startswith('{"remove"'))
    return "".join(f"{line}\n" for line in lines)


def scan(path):
    """Read a table with delta-rs, whether or not it has deletion vectors."""
    return pa.RecordBatchReader.from_stream(DeltaTable(str(path)).scan()).read_all()


def has_written_vectors(directory):
    return any(directory.rglob("deletion_vector_*.bin"))
