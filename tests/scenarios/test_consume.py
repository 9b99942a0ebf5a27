"""Killed, racing and reset consumers skip nothing, and retry each failure once."""

import subprocess
from collections.abc import Callable
from pathlib import Path
from typing import Any
from unittest.mock import patch

import pytest

from commitlake import Store
from commitlake.pipelines.messaging.consume.listeners.batch_job import ListenerDelivery
from commitlake.pipelines.storage.store.leases import LOCK_MS
from tests.harness import START_MS, StoreHarness
from tests.races import in_threads
from tests.scenarios.aborts import abort_at
from tests.scenarios.processes import Moment, end, kill_when, start, wait_for, wait_for_orphans
from tests.stored import table_rows

MESSAGES = 12
GROUP = ("--group", "g", "--topic", "T")
LISTEN, AT_ONCE = "listener_of_a_scene:listen", "listener_of_a_scene:at_once"

LISTENER = """
import time, uuid
from pathlib import Path
from commitlake.pipelines.messaging.consume import ConsumeStatus

DIRECTORY = Path({directory!r})

def listen(message):
    (DIRECTORY / f"handed-{{message.queue_id}}-{{message.queue_offset}}-{{uuid.uuid4().hex}}").touch()
    while (DIRECTORY / "hold").exists():
        time.sleep(0.05)
    return at_once(message)

def at_once(message):
    number = int(message.body)
    return ConsumeStatus.RECONSUME_LATER if number % 3 == 0 else ConsumeStatus.CONSUME_SUCCESS
"""


def fill(store: StoreHarness) -> None:
    """Put and dispatch MESSAGES messages, in three queues."""
    store.put(START_MS, *[{"topic": "T", "queue_id": n % 3, "body": str(n)} for n in range(MESSAGES)])
    store.job("dispatch", START_MS)


class Group:
    """A group whose listener records its calls in files, and blocks while the file `hold` exists."""

    def __init__(self, store: StoreHarness, directory: Path) -> None:
        self.store, self.directory = store, directory
        (directory / "listener_of_a_scene.py").write_text(LISTENER.format(directory=str(directory)))
        self.now_ms = START_MS

    @property
    def command(self) -> tuple[object, ...]:
        return "consume", "--store", self.store.store.uri, "--now", self.now_ms, *GROUP, "--listener", LISTEN

    def start_blocked(self, *options: str) -> subprocess.Popen[str]:
        """Start a run in its own process, and return once its listener blocks. See `release`."""
        (self.directory / "hold").touch()
        path = f"import sys; sys.path.insert(0, {str(self.directory)!r})"
        process = start(*self.command, *options, before=path)
        wait_for(process, self.directory / "handed-*", 1, seconds=120)
        assert process.poll() is None, end(process)
        assert self.places()
        return process

    def release(self) -> None:
        (self.directory / "hold").unlink()

    def abort_at(self, moment: Moment) -> None:
        """Abort a run at this moment of the commit that sends its failures back, and let its locks expire."""
        abort_at(moment, Path(self.store.store.uri) / "commitlog", *self.command)
        self.now_ms += 10 * LOCK_MS

    def run(self, *options: str, listener: str = LISTEN) -> dict[str, int]:
        return self.store.job("consume", self.now_ms, *GROUP, "--listener", listener, *options).result

    def offsets(self) -> list[int | None]:
        """Return the group's offset in each of the three queues."""
        rows = table_rows(self.store.store, "consumer_offsets")
        offsets = {row.queue_id: row.next_offset for row in rows if row.topic == "T"}
        return [offsets.get(queue) for queue in range(3)]

    def places(self) -> set[str]:
        """Return the messages that any run has delivered."""
        return {file.name.rpartition("-")[0] for file in self.directory.glob("handed-*")}

    def expect_all_settled(self) -> None:
        """Check that every message was delivered, each failure was retried once, and the offsets are at the end."""
        assert len(self.places()) == MESSAGES
        sources = [row.source_offset for row in self.store.rows() if row.purpose == "retry"]
        assert len(sources) == len(set(sources)) == MESSAGES // 3
        assert self.offsets() == [MESSAGES // 3] * 3
        self.store.assert_log_invariants()


@pytest.fixture
def group(prepared: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Group:
    monkeypatch.syspath_prepend(str(tmp_path))
    monkeypatch.delitem(__import__("sys").modules, "listener_of_a_scene", raising=False)
    return Group(prepared(fill), tmp_path)


@pytest.mark.nightly
def test_run_killed_before_sending_back_failures_loses_nothing(group: Group) -> None:
    kill_when(group.start_blocked(), group.directory / "handed-*", 1, with_jvm=False)
    group.release()
    wait_for_orphans()  # its JVM keeps its locks valid
    group.abort_at(Moment.BEFORE)
    group.abort_at(Moment.DURING)
    assert not [row for row in group.store.rows() if row.purpose == "retry"]
    assert group.offsets() == [None] * 3
    group.run()
    group.expect_all_settled()


@pytest.mark.slow
def test_run_killed_before_its_offset_commit_does_not_redeliver_failures(
    group: Group,
) -> None:
    group.abort_at(Moment.AFTER)
    handed = {file.name for file in group.directory.glob("handed-*")}
    again = group.run()
    # What was sent back is settled; what succeeded was not recorded, so it comes again: at least once.
    assert (again["consumed"], again["failed"]) == (MESSAGES - MESSAGES // 3, 0)
    assert len({file.name for file in group.directory.glob("handed-*")} - handed) == MESSAGES - MESSAGES // 3
    group.expect_all_settled()


@pytest.mark.nightly
def test_concurrent_runs_retry_each_failure_once(group: Group) -> None:
    def consume() -> None:
        store = Store(group.store.store.spark, group.store.store.uri)
        store.consume(group="g", topic="T", listener=LISTEN, now_ms=START_MS)

    in_threads(consume, consume)
    group.expect_all_settled()


@pytest.mark.nightly
@pytest.mark.slow
def test_concurrent_orderly_runs_deliver_each_message_once(group: Group) -> None:
    first = group.start_blocked("--orderly")
    counts = group.run("--orderly", listener=AT_ONCE)
    assert (counts["queues_left"], counts["consumed"], counts["failed"]) == (3, 0, 0)
    assert group.offsets() == [None, None, None]
    group.release()
    status, said = end(first)
    assert status == 0, said
    # The first message of queue 0 fails, so that the queue waits at it.
    assert group.offsets() == [0, MESSAGES // 3, MESSAGES // 3]
    assert len(list(group.directory.glob("handed-*"))) == 1 + 2 * MESSAGES // 3


@pytest.mark.nightly
def test_slow_run_does_not_overwrite_a_reset(group: Group) -> None:
    process = group.start_blocked()
    group.store.job("reset_offsets", START_MS, *GROUP, "--to-offset", 1)
    group.release()
    status, said = end(process)
    assert status == 0, said
    assert "of T was reset" in said
    assert group.offsets() == [1, 1, 1]
    rows = table_rows(group.store.store, "consumer_offsets")
    assert {row.next_offset for row in rows if row.queue_id < 3} == {1}
    assert not [row for row in group.store.rows() if row.purpose == "retry"]
    again = group.run()
    assert again["consumed"] + again["failed"] == MESSAGES - 3


@pytest.mark.nightly
def test_client_that_lost_its_queues_moves_none_of_them_back(group: Group) -> None:
    def deliver_while_another_joins(*arguments: Any) -> Any:
        """The other client gets the last queue and reads it, with the messages that have come since."""
        with patch.object(ListenerDelivery, "deliver", deliver):
            fill(group.store)
            counts = group.run("--clients", "a,b", "--client-id", "b")
        assert counts["consumed"] + counts["failed"] == 2 * MESSAGES // 3
        assert group.offsets() == [None, None, 2 * MESSAGES // 3]
        return deliver(*arguments)

    deliver = ListenerDelivery.deliver
    with patch.object(ListenerDelivery, "deliver", deliver_while_another_joins):
        group.run("--clients", "a", "--client-id", "a")
    assert group.offsets() == [MESSAGES // 3, MESSAGES // 3, 2 * MESSAGES // 3]
    rest = group.run()
    assert rest["consumed"] + rest["failed"] == 2 * MESSAGES // 3
    sources = [row.source_offset for row in group.store.rows() if row.purpose == "retry"]
    assert len(sources) == len(set(sources)) == 2 * MESSAGES // 3, "each failure is on its way back once"
    group.store.assert_log_invariants()
