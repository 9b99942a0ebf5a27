"""`sync` is killed after each commit that leads to a row, and started again."""

import itertools

import pytest

from commitlake import Store
from tests.soak.crashes import JobAborted, around_commits
from tests.workflows.sync.lakes import canal, query

MAX_KILLS = 15


def kill_after_one_commit(run):
    calls = itertools.count()

    def before_and_after_commit():
        if next(calls):
            raise JobAborted

    with around_commits(before_and_after_commit), pytest.raises(JobAborted):
        run()


@pytest.mark.slow
def test_killed_rounds_apply_each_message_once(cluster, spark, store, tmp_path):
    lake, carts = tmp_path / "lake", tmp_path / "lake/canal/shop/carts"
    for topic in ("Orders", "Binlog"):
        cluster.create(topic, brokers="a")

    def sync():
        return Store(spark, store.uri).sync(cluster.address, to=lake)

    def rows():
        return query(lake / "Orders"), query(carts, "id, item", "id")

    cluster.a.add("Orders", 0, '{"id": 1}', '{"id": 2}')
    cluster.a.add("Binlog", 0, *(canal("INSERT", {"id": n, "item": "tea"}) for n in "12"))
    sync()
    before = [(1,), (2,)], [(1, "tea"), (2, "tea")]
    after = [("1", None), ("2", None), ("A-3", 5)], [(2, "tea"), (3, "rice")]

    # The new type of `id` replaces the inferred schema, so the table is rebuilt.
    cluster.a.add("Orders", 0, '{"id": "A-3", "paid": 5}')
    cluster.a.add("Binlog", 0, canal("DELETE", {"id": "1", "item": "tea"}))
    cluster.a.add("Binlog", 0, canal("INSERT", {"id": "3", "item": "rice"}))
    states = []
    # The feed's position is committed after its table. The commits that follow belong to the dispatch.
    while states.count(after) < 2 and len(states) < MAX_KILLS:
        kill_after_one_commit(sync)
        states.append(rows())
    # The two are refreshed concurrently, so either may change first.
    for index in range(2):
        found = (state[index] for state in states)
        assert [rows for rows, _ in itertools.groupby(found)] == [before[index], after[index]]

    last = sync()
    assert (last.archived, last.written, last.deleted) == (0, 0, 0)
    assert (rows(), store.commitlog.count()) == (after, 7)
