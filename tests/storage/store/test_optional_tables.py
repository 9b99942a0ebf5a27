"""A table introduced after format 2 reads as empty until its first write creates it."""

import time
from pathlib import Path

import pytest

from commitlake.pipelines.storage.provisioning.create import deleted_tables
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.tables import CHECKPOINTS, NEWEST_GENERATION
from commitlake.schemas.table import Table, columns

NOTES = Table("notes", "One row per note.", columns(("text", "string", "the note")), ("text",), optional=True)


def test_absent_table_reads_as_empty(store: StoreTables) -> None:
    snapshot = store.snapshot()
    past = StoreTables(store.spark, store.uri, as_of=int(time.time() * 1000))
    for rows in (store.read(NOTES), past.read(NOTES), snapshot.read(NOTES)):
        assert (rows.columns, rows.collect()) == (["text"], [])
    assert (snapshot.rows(NOTES), snapshot.transaction_version(NOTES), snapshot.file_count(NOTES)) == (
        (),
        -1,
        0,
    )
    assert not Path(store.path(NOTES)).exists()


@pytest.mark.slow
def test_first_write_creates_table_and_second_conflicts(store: StoreTables) -> None:
    stale = store.snapshot().replace(NOTES, [("second",)], may_lose=True)
    commit(store, lambda snapshot: Plan((snapshot.replace(NOTES, [("first",)]),)))
    assert not commit(store, lambda _: Plan((stale,))).wrote
    snapshot = store.snapshot()
    assert [row.text for row in snapshot.rows(NOTES)] == ["first"]
    assert {name: snapshot.table_property(NOTES, name) for name in CHECKPOINTS} == CHECKPOINTS


def test_absent_table_is_not_lost() -> None:
    assert deleted_tables([NOTES], NEWEST_GENERATION) == []
