"""A writer that outlasts the history neither loses nor repeats its commit."""

import time

import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.maintenance.maintain.history import cut_history
from commitlake.pipelines.storage.store import history, table_commit
from commitlake.schemas import CONSUMER_OFFSETS
from tests.histories import SHORT, commit_versions, in_hours
from tests.storage.store.test_table_commit import (
    append_offset,
    before_next_commit,
    groups_for_other_readers,
    write,
)

pytestmark = pytest.mark.slow


@pytest.fixture
def store(new_store, monkeypatch):
    """A store whose checkpoints list no removed files, as if each writer had paused for longer than the history."""
    monkeypatch.setattr(history, "_interval", lambda _: "interval 0 seconds")
    store = new_store(**SHORT)
    history.record_history(store, CONSUMER_OFFSETS, 3_600)
    return store


def others_continue(store, groups="ab"):
    """Commit for other groups with a checkpoint after each, and cut the history."""
    for group in groups:
        append_offset(store, group)
        time.sleep(0.01)
        store.delta(CONSUMER_OFFSETS).update().write_checkpoint()
    cut_history(store, CONSUMER_OFFSETS, in_hours(2))
    assert commit_versions(store, CONSUMER_OFFSETS)[0] > 1


def append_late(store):
    rows = [("late", "T", 0, "", 1, 0, 0)]
    return write(store, lambda at: at.append(CONSUMER_OFFSETS, rows, key="late"), attempts=2)


def rewrite_late_file(store):
    rows = [("late", "T", 0, "", 1, 0, 0)]
    write(store, lambda at: at.replace_partitions(CONSUMER_OFFSETS, rows, {"group": ["late"]}, key="late"))


def after_next_commit(monkeypatch, pause):
    commit_after = table_commit.commit_after

    def paused(*arguments):
        monkeypatch.setattr(table_commit, "commit_after", commit_after)
        commit_after(*arguments)
        pause()

    monkeypatch.setattr(table_commit, "commit_after", paused)


@pytest.mark.parametrize(("groups", "lost_races"), [("ab", 0), (["late", "b", "c"], 1)])
def test_long_write_conflicts_only_with_an_incompatible_commit(store, monkeypatch, groups, lost_races):
    commit_change, calls = table_commit.commit_change, []

    def slow(*arguments):
        calls.append(arguments)
        if len(calls) == 1:
            others_continue(store, groups)
        return commit_change(*arguments)

    monkeypatch.setattr("commitlake.pipelines.storage.store.commit.commit_change", slow)
    assert append_late(store).lost_races == lost_races
    assert groups_for_other_readers(store) == sorted([*groups, "late"])


def test_commit_into_the_deleted_history_is_made_again(store, monkeypatch):
    before_next_commit(monkeypatch, lambda: others_continue(store, "abc"))
    append_late(store)
    assert groups_for_other_readers(store) == ["a", "b", "c", "late"]


def test_commit_before_the_pause_counts(store, monkeypatch):
    after_next_commit(monkeypatch, lambda: others_continue(store))
    assert append_late(store).lost_races == 0
    assert groups_for_other_readers(store) == ["a", "b", "late"]


def test_commit_whose_file_was_replaced_and_deleted_is_not_repeated(store, monkeypatch):
    def pause():
        rewrite_late_file(store)
        others_continue(store)

    after_next_commit(monkeypatch, pause)
    with pytest.raises(StoreError) as raised:
        append_late(store)
    assert raised.value.code == "COMMIT_OUTCOME_UNKNOWN"
    assert groups_for_other_readers(store) == ["a", "b", "late"]
