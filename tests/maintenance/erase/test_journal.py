"""The driver updates a small `erasures` table and Spark a large one, with the same outcome."""

from dataclasses import replace

import pytest

from commitlake.pipelines.maintenance.erase import journal
from commitlake.pipelines.maintenance.erase.journal import (
    COMPLETE,
    RECORDED,
    REDACTED,
    Erasure,
    read_erasures,
)
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.schemas import ERASURES


@pytest.mark.parametrize("limit", [3, pytest.param(2, marks=pytest.mark.slow)], ids=["driver", "spark"])
def test_updates_change_only_their_erasures(store, monkeypatch, limit) -> None:
    monkeypatch.setattr(journal, "MAX_DRIVER_ROWS", limit)
    first, second = (Erasure(name, REDACTED, "ticket", 1, 2, 100, 9) for name in "ab")
    rows = [
        {**vars(erasure), "physical_offset": offset, "links": ["x", str(offset)]}
        for offset, erasure in enumerate((first, first, second))
    ]
    commit(store, lambda at: Plan((at.append(ERASURES, rows),)))

    assert not commit(store, lambda at: journal.plan_state(at, [first], [RECORDED], REDACTED, 5)).wrote
    commit(store, lambda at: journal.plan_purge_by(at, {"a": 7, "b": 8}))
    commit(store, lambda at: journal.plan_state(at, [first], [REDACTED], COMPLETE, 50))
    assert read_erasures(store.snapshot()) == [
        replace(first, state=COMPLETE, purge_ms=7),
        replace(second, purge_ms=8),
    ]
    stored = store.erasures.select("physical_offset", "links", "completed_ms").collect()
    assert sorted(stored) == [(0, ["x", "0"], 50), (1, ["x", "1"], 50), (2, ["x", "2"], None)]
