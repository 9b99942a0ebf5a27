"""A comparison waits for the changes that a broker's outage or a deferred rewrite holds back."""

import json
import threading
from contextlib import ExitStack, contextmanager, suppress

import pytest

from commitlake import PartialFailureError, StoreError
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.workflows import steps
from commitlake.pipelines.workflows.mysql.source import MysqlSource
from commitlake.pipelines.workflows.sync.operation import SyncJob
from commitlake.pipelines.workflows.verify import schedule, waiting
from commitlake.pipelines.workflows.verify.operation import Compared
from commitlake.pipelines.workflows.verify.schedule import Verified
from commitlake.pipelines.workflows.verify.verdicts import TableVerdict
from commitlake.pipelines.workflows.verify.waiting import STALLED, FeedWatch, Reading
from tests.brokers.conftest import cluster
from tests.databases.servers import wait_until
from tests.workflows.sync.lakes import canal, query

__all__ = ["cluster"]
pytestmark = pytest.mark.slow

NAME, START_MS = ("shop", "carts"), 1_700_000_000_000


class Lake:
    """A feed on two brokers. The clock of `wait` advances only in its pauses."""

    def __init__(self, cluster, run, directory):
        self.cluster, self.run, self.feed, self.now = cluster, run, directory / "canal", 0
        cluster.create("Binlog")
        self.send("a", 1, 0)
        self.send("b", 2, 1)
        self.job = SyncJob(run, cluster.address, str(directory))
        self.sync()

    def send(self, broker, key, second, database="shop"):
        time_ms = START_MS + 1000 * second
        change = json.loads(canal("INSERT", {"id": str(key), "item": "tea"}))
        change |= {"es": time_ms, "ts": time_ms, "id": second + 1, "database": database}
        getattr(self.cluster, broker).add("Binlog", 0, json.dumps(change), stored_ms=time_ms)

    def sync(self):
        with suppress(PartialFailureError):
            self.job.run_round()

    def monotonic(self):
        return self.now

    def wait(self, second, *meanwhile):
        """Wait for a read at this second, and return the table's keys. Each pause takes 50 s, and has one action."""
        actions, time_ms = iter(meanwhile), START_MS + 1000 * second

        def pause():
            self.now += 50
            next(actions, lambda: None)()

        watch = FeedWatch(self.run, str(self.feed), 120, pause)
        watch.wait(self.run.spark, NAME, Reading(time_ms, {NAME: time_ms}))
        return self.keys()

    def keys(self):
        return [key for (key,) in query(self.feed / "shop/carts", "id", "id")]


@pytest.fixture
def lake(cluster, spark, tmp_path, monkeypatch):
    with ExitStack() as stack:
        made = Lake(cluster, Run("sync", str(tmp_path / "store"), at_end=stack), tmp_path / "lake")
        monkeypatch.setattr(waiting, "time", made)
        yield made


def test_queue_of_a_broker_that_is_down_is_not_idle(lake, cluster):
    lake.send("b", 3, 10)
    cluster.advertised = {"broker-b": None}
    lake.send("a", 4, 30)
    lake.sync()
    assert lake.keys() == [1, 2, 4]
    with pytest.raises(StoreError, match=r"does not advance.* Binlog") as stalled:
        lake.wait(20)
    assert stalled.value.code == STALLED

    cluster.advertised = {}
    assert lake.wait(20, lambda: None, lake.sync) == [1, 2, 3, 4], "after the outage, the queue is just idle"


def test_messages_of_another_canal_are_no_progress(lake):
    for broker in "ab":
        lake.send(broker, 1, 30, "crm")
    lake.sync()
    with pytest.raises(StoreError, match="connector of shop") as stalled:
        lake.wait(20)
    assert stalled.value.code == STALLED

    lake.send("a", 3, 31)
    for key in range(2, 30):
        lake.send("a", key, 32, "crm")
    lake.sync()
    assert lake.wait(20) == [1, 2, 3], "its own message is found behind the others"


def test_schedule_follows_mysqls_list_and_outlasts_a_database_that_is_down(lake, monkeypatch):
    @contextmanager
    def connected(_, source):
        if source.database == "crm":
            raise StoreError("Cannot connect.", code="DATABASE_UNREACHABLE")
        yield None, source

    # With lower_case_table_names=1, MySQL lists the tables of `Shop` under `shop`.
    monkeypatch.setattr(schedule, "connected", connected)
    monkeypatch.setattr(schedule, "list_tables", lambda *_: [NAME, ("shop", "keyless")])
    monkeypatch.setattr(schedule, "_can_load", lambda *_: False)
    monkeypatch.setattr(
        schedule.Comparer, "compare", lambda _, name: TableVerdict(".".join(name), problem="No.")
    )
    sources = [MysqlSource("db", name, {}, "") for name in ("crm", "Shop")]
    with pytest.raises(StoreError, match="Cannot connect"):
        schedule.Verifier(lake.run, str(lake.feed.parent), sources, 1, 1000).compare_all(lambda: None)
    assert target_statuses(lake.run.store.snapshot())[0].proofs == (
        ("shop.carts", None, 1000),
        ("shop.keyless", None, 1000),
    )


def test_deferred_table_is_awaited_beyond_the_patience(lake, monkeypatch):
    deferred = {str(lake.feed / "shop/carts")}
    monkeypatch.setattr(RewriteSpacing, "waiting", lambda _: {*deferred})
    monkeypatch.setattr(RewriteSpacing, "note_deferred", lambda *_: None)
    with lake.job.repeating(1, 0):
        lake.send("a", 3, 10)
        lake.send("a", 4, 30)
        lake.send("b", 5, 31)
        lake.sync()
        assert lake.keys() == [1, 2]
        assert lake.wait(20, *[lambda: None] * 4, deferred.clear, lake.sync) == [1, 2, 3, 4, 5]


class Stalling:
    """A verifier whose comparisons stall, each once it is released."""

    def __init__(self):
        self.ending, self.released, self.recorded = threading.Event(), threading.Semaphore(0), []
        self.record, self.calls = self.recorded.append, 0

    def compare_next(self, *_):
        self.calls += 1
        assert self.released.acquire(timeout=120)
        return Verified("", NAME, Compared(TableVerdict("shop.carts", code=STALLED), self.calls))


def test_sync_repeats_a_comparison_that_an_outage_has_stalled(lake, cluster, monkeypatch):
    lake.job._verifier = verifier = Stalling()
    monkeypatch.setattr(steps, "PATIENCE_SECONDS", 0)

    def finish():
        verifier.released.release()
        assert wait_until(lake.job.is_idle, 120)

    with lake.job.repeating(1):
        lake.sync()
        cluster.advertised = {"broker-b": None}
        lake.sync()
        finish()
        lake.sync()
        assert (verifier.calls, verifier.recorded) == (1, []), "none starts during the outage"
        cluster.advertised = {}
        lake.sync()
        finish()
        lake.job.await_steps()
    assert [each.compared.began_ms for each in verifier.recorded] == [2]
