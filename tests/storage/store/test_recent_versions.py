"""A running job reuses table versions only while they all belong to one recent moment."""

import math
from types import SimpleNamespace

import pytest

from commitlake.pipelines.storage.store import recent_versions
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.recent_versions import (
    RecentVersions,
    forget_versions,
    note_own_commit,
)
from commitlake.schemas import JOB_RUNS


@pytest.fixture(autouse=True)
def without_age_limit(monkeypatch):
    monkeypatch.setattr(recent_versions, "MAX_AGE_SECONDS", math.inf)
    monkeypatch.setattr(recent_versions, "_own_versions", {})


def read(versions, table, number, meanwhile=lambda: None):
    versions.read(
        table, lambda: meanwhile() or SimpleNamespace(identity=number, version=number, path=f"/{table}")
    )


def reusable(versions):
    return {table: found.identity for table in ("a", "b") if (found := versions.reusable(table))}


@pytest.fixture
def versions():
    versions = RecentVersions()
    for table in ("a", "b", "a"):
        read(versions, table, 1)
    assert reusable(versions) == {"a": 1, "b": 1}
    return versions


def test_change_of_one_table_ends_the_reuse_of_the_others(versions):
    read(versions, "a", 1)
    assert reusable(versions) == {"a": 1, "b": 1}
    read(versions, "a", 2)
    assert reusable(versions) == {"a": 2}


def test_change_in_another_store_ends_the_reuse(versions):
    read(RecentVersions(), "a", 1)
    assert reusable(versions) == {}


@pytest.mark.parametrize("number", [1, 2])
def test_read_that_began_before_a_change_is_not_reused(versions, number):
    read(versions, "a", number, meanwhile=forget_versions)
    assert reusable(versions) == {}


def test_slow_read_does_not_bring_back_an_older_version(versions):
    read(versions, "a", 1, meanwhile=lambda: read(versions, "a", 2))
    assert reusable(versions) == {}


def test_steady_commit_ends_the_reuse_of_its_table_only(versions):
    for number in (2, 3):
        note_own_commit("/a", number)
    assert reusable(versions) == {"b": 1}
    read(versions, "a", 3)
    assert reusable(versions) == {"a": 3, "b": 1}


@pytest.mark.parametrize(("own", "found"), [((2,), 3), ((3,), 3), ((2, 4), 4)])
def test_other_commit_beside_a_steady_one_ends_all_reuse(versions, own, found):
    for number in own:
        note_own_commit("/a", number)
    read(versions, "a", found)
    assert reusable(versions) == {"a": found}


def test_read_that_began_before_a_steady_commit_is_not_reused(versions):
    read(versions, "a", 1, meanwhile=lambda: note_own_commit("/a", 2))
    assert reusable(versions) == {"b": 1}


@pytest.mark.parametrize(
    ("first", "second", "idle_seconds", "is_reused"),
    [
        ("x", "x", math.inf, True),
        ("x", "y", math.inf, False),
        (None, None, math.inf, False),
        ("x", "x", 0, False),
    ],
)
def test_versions_outlast_a_cycle_only_with_an_unchanged_signal(
    versions, monkeypatch, first, second, idle_seconds, is_reused
):
    monkeypatch.setattr(recent_versions, "MAX_IDLE_SECONDS", idle_seconds)
    versions.renew(first)
    assert reusable(versions) == {}
    read(versions, "a", 1)
    versions.renew(second)
    assert bool(reusable(versions)) == is_reused


def test_old_read_is_not_reused(versions, monkeypatch):
    monkeypatch.setattr(recent_versions, "MAX_AGE_SECONDS", -1)
    assert reusable(versions) == {}


def test_snapshot_misses_a_foreign_commit_only_until_its_own(new_store, monkeypatch):
    store = new_store()

    def append():
        row = ("job", "run", 0, 0.0, "ok", "{}")
        commit(store, lambda snapshot: Plan((snapshot.append_unnumbered(JOB_RUNS, [row]),)))

    append()
    first = store.snapshot().version(JOB_RUNS)
    with store.reusing_versions():
        with monkeypatch.context() as patch:  # as if another process had committed
            patch.setattr(recent_versions, "_changes", recent_versions._changes)
            append()
        assert store.snapshot().version(JOB_RUNS) == first
        append()
        assert store.snapshot().version(JOB_RUNS) == first + 2
