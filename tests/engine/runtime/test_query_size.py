"""Sessions for a query's size are shared and never change, and leave the caller's session alone."""

from contextlib import ExitStack

import pytest

from commitlake.pipelines.engine.runtime import caching
from commitlake.pipelines.engine.runtime.query_size import (
    QuerySize,
    assume_small_reads,
    note_large_read,
    operation_session,
    session_for,
)

PARTITIONS = "spark.sql.shuffle.partitions"


@pytest.fixture
def caller(spark):
    session = operation_session(spark)
    session.conf.set(PARTITIONS, "7")
    session.conf.unset("spark.sql.adaptive.enabled")
    return session


def test_small_session_is_shared_and_fixed(caller):
    before, small = caller.conf.getAll, session_for(caller, QuerySize.SMALL)
    note_large_read(small)
    assert small is session_for(caller, QuerySize.SMALL) is session_for(small, QuerySize.SMALL)
    assert small.conf.get(PARTITIONS) == "1"
    assert caller.conf.getAll == before


def test_large_session_has_the_callers_settings_whichever_it_came_from(caller):
    before, small = caller.conf.getAll, session_for(caller, QuerySize.SMALL)
    assume_small_reads(caller)
    for origin in (small, caller, session_for(caller, QuerySize.SMALL)):
        assert session_for(origin, QuerySize.LARGE).conf.getAll == before
        assert operation_session(origin).conf.getAll == before


def test_later_settings_of_the_caller_apply(caller):
    first = session_for(caller, QuerySize.LARGE)
    caller.conf.set(PARTITIONS, "9")
    assert [each.conf.get(PARTITIONS) for each in (first, session_for(caller, QuerySize.LARGE))] == ["7", "9"]


def test_further_settings_get_their_own_session(caller):
    small = session_for(caller, QuerySize.SMALL)
    other = session_for(small, QuerySize.SMALL, {"parquet.example": "1"})
    assert [each.conf.get("parquet.example", None) for each in (small, other)] == [None, "1"]


def test_large_read_restores_the_settings(caller):
    before = caller.conf.getAll
    for _ in range(2):
        assume_small_reads(caller)
    assert caller.conf.get(PARTITIONS) == "1"
    note_large_read(caller)
    assert caller.conf.getAll == before


def persisted(spark):
    return set(spark.sparkContext._jsc.getPersistentRDDs())


@pytest.mark.parametrize("size", QuerySize)
def test_cached_rows_are_computed_once_and_freed(caller, size):
    before = persisted(caller)
    with ExitStack() as cache:
        ids = session_for(caller, size).range(3).selectExpr("reflect('java.util.UUID', 'randomUUID') AS id")
        rows = caching.cached(cache, ids)
        assert rows.select("id").collect() == rows.select("id").collect()
    assert persisted(caller) <= before


def test_cluster_computes_lost_rows_again(caller, monkeypatch):
    monkeypatch.setattr(caching, "is_local", lambda _: False)
    before = persisted(caller)
    with ExitStack() as cache:
        rows = caching.cached(cache, session_for(caller, QuerySize.SMALL).range(3))
        assert rows.count() == 3
        (lost,) = persisted(caller) - before
        caller.sparkContext._jsc.sc().unpersistRDD(lost, True)
        assert rows.count() == 3
