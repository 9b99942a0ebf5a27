"""The main jobs on a standalone cluster: a master and two workers with a bare Python and the bundle."""

import json
import os
import shlex
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import pytest

from benchmarks.peer.standalone import standalone_cluster
from commitlake.pipelines.storage.store.store import StoreTables
from tests.brokers.remoting.fake_cluster import fake_cluster
from tests.conftest import JobRun, write_jsonl
from tests.paths import PROJECT
from tests.prerequisites import install
from tests.workflows.cycle.test_applications import Application
from tests.workflows.sync.lakes import query
from tests.workflows.sync.shop import ORDERS, Shop

PROFILE = PROJECT / "dist" / "standalone.conf"
WORKERS = 2

pytestmark = pytest.mark.slow


@dataclass(frozen=True)
class Cluster:
    """A master's address, and the folders its workers run executors in."""

    master: str
    folders: list[Path]

    def submit(self, job: str, *arguments: object, modules: Path = PROJECT, **more: str) -> JobRun:
        """A job as the profile says, but for the size of this machine.

        modules  a folder with Python of the user's, where the driver alone finds it
        """
        here = {
            "spark.driver.host": "127.0.0.1",
            "spark.driver.bindAddress": "127.0.0.1",
            "spark.driver.memory": "1g",
            "spark.executor.memory": "1g",
            "spark.executor.memoryOverhead": "384m",
            "spark.executor.cores": "1",
            "spark.sql.shuffle.partitions": "2",
            "spark.ui.enabled": "false",
        }
        settings = [word for name, value in (here | more).items() for word in ("--conf", f"{name}={value}")]
        ran = subprocess.run(
            [PROJECT / ".venv/bin/spark-submit", "--properties-file", PROFILE, "--master", self.master, *settings,
             PROJECT / "jobs" / f"{job}.py", *map(str, arguments)],
            cwd=PROJECT, env=os.environ | {"PYTHONPATH": f"{PROJECT}:{modules}"},
            capture_output=True, text=True, timeout=600,
        )  # fmt: skip
        lines = ran.stdout.splitlines()
        return JobRun(ran.returncode, json.loads(lines[-1]) if lines else {}, lines[:-1], ran.stderr)

    def submit_together(self, *commands: tuple[object, ...], modules: Path) -> list[dict[str, Any]]:
        """Run commands in one Spark application, check that all succeed, and return their results."""
        script = modules / "commands.txt"
        script.write_text("\n".join(shlex.join(map(str, command)) for command in commands))
        shell = self.submit("shell", "--file", script, modules=modules)
        output = "\n".join([*shell.lines, shell.stderr])  # spark-submit sends Python's stderr to stdout
        assert shell.exit_status == 0, output
        return [json.loads(line) for line in shell.lines if line.startswith('{"job"')]


@pytest.fixture(scope="module")
def cluster(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    install("package")
    folder = tmp_path_factory.mktemp("cluster")
    # The workers' machines: a Python without packages, and nothing of this project.
    bare = {
        name: value
        for name, value in os.environ.items()
        if not name.startswith(("PYTHON", "PYSPARK", "SPARK"))
    }
    folders = [folder / f"worker{number}" for number in range(WORKERS)]
    with standalone_cluster(
        folders, bare | {"PATH": f"{sys.base_prefix}/bin:{os.environ['PATH']}"}
    ) as master:
        yield Cluster(master, folders)


# The user's own, which notes in its executor's folder what it was handed.
MODULE = """
from pathlib import Path
from commitlake.pipelines.messaging.consume import ConsumeStatus
from commitlake.pipelines.messaging.transaction import TransactionState

def note(kind, message):
    with Path(kind).open("a") as notes:
        notes.write(message.body.decode() + "\\n")

def check(message):
    note("checked", message)
    return TransactionState[message.body.decode()]

def listen(message):
    note("handed", message)
    return ConsumeStatus.RECONSUME_LATER if message.body == b"1-2" else ConsumeStatus.CONSUME_SUCCESS

class Even:
    def match(self, message, context):
        return message.tags == "even"
"""


@pytest.mark.nightly
def test_import_cycle_and_a_group_on_two_workers(
    cluster: Cluster,
    golden_broker: Callable[[str], Path],
    new_store: Callable[..., StoreTables],
    commitlake: Callable[..., JobRun],
    tmp_path: Path,
) -> None:
    store = new_store()
    modules = tmp_path / "modules"
    modules.mkdir()
    # One module per job, so that neither can rely on code that the other has shipped.
    for name in ("producer_code", "consumer_code"):
        (modules / f"{name}.py").write_text(MODULE)
    half = {
        "topic": "T",
        "transaction": True,
        "producer_group": "p",
        "born_timestamp": int(time.time() * 1_000) - 60_000,
    }
    halves = [{**half, "body": state} for state in ("COMMIT", "ROLLBACK")]
    earlier = write_jsonl(
        tmp_path / "earlier.jsonl", [{"topic": "T", "body": "due", "delay_level": 1}] * 4 + halves
    )
    commitlake("put_messages", "--store", store.uri, "--input", earlier, "--quiet")
    # Several files, so that there is work for both.
    messages = tmp_path / "messages"
    messages.mkdir()
    for number in range(4):
        rows = [
            {
                "topic": "T",
                "body": f"{number}-{row}",
                "tags": "even" if row % 2 == 0 else "odd",
                "keys": f"k{row}",
            }
            for row in range(500)
        ]
        write_jsonl(messages / f"{number}.jsonl", rows)

    def noted(kind: str) -> list[str]:
        """Return what the user code recorded on the executors."""
        notes = [note for folder in cluster.folders for note in folder.glob(f"app-*/*/{kind}")]
        return sorted(body for note in notes for body in note.read_text().split())

    group = ("--group", "g", "--topic", "T", "--listener", "consumer_code:listen")
    even = ("--filter-type", "CLASS", "--filter", "consumer_code:Even")
    imported, cycle, read = cluster.submit_together(
        ("import_store", "--store", tmp_path / "imported", "--from", golden_broker("a"), "--quiet"),
        ("run_cycle", "--store", store.uri, "--input", messages, "--checker", "*=producer_code:check"),
        ("consume", "--store", store.uri, *group, *even),
        modules=modules,
    )
    assert imported["messages"] == 958

    assert cycle["put_messages"]["appended"] == 2000
    assert cycle["deliver"]["delivered"] == 4
    asked = cycle["check_transactions"]
    assert (asked["checked"], asked["committed"], asked["rolled_back"]) == (2, 1, 1)
    assert noted("checked") == ["COMMIT", "ROLLBACK"]
    # The four parked, the two thousand put, and the copies of the four, which are due; the two halves, the
    # message committed, and a mark of each end.
    assert cycle["dispatch"]["queue_entries"] == 2008 + 5

    # Both workers have had executors, with the packages unpacked beside them.
    assert all(list(folder.glob("app-*/*/packages/pyarrow")) for folder in cluster.folders)
    offsets = commitlake(
        "sql", "--store", store.uri, "--output", "json", "--quiet",
        "SELECT queue_id, count(*) AS n, max(queue_offset) + 1 AS next FROM messages WHERE topic = 'T' GROUP BY queue_id",
    )  # fmt: skip
    counted = [json.loads(line) for line in offsets.lines]
    assert sum(queue["n"] for queue in counted) == 2005
    assert all(queue["n"] == queue["next"] for queue in counted)

    assert (read["consumed"], read["sent_back"], read["filtered"]) == (999, 1, 1005)
    assert noted("handed") == sorted(f"{number}-{row}" for number in range(4) for row in range(0, 500, 2))


@pytest.mark.nightly
def test_executors_import_named_code(cluster: Cluster, store: StoreTables, tmp_path: Path) -> None:
    app = Application(tmp_path)
    commands = [(*command, "--store", store.uri) for command in app.commands()]
    cluster.submit_together(*commands, modules=tmp_path)
    app.expect_ordinary_python("selector", "checker", "filter", "listener", "hook")


@pytest.mark.nightly
def test_sync_on_two_workers(
    cluster: Cluster, store: StoreTables, commitlake: Callable[..., JobRun], tmp_path: Path
) -> None:
    """The Spark cluster continues a topic's table and a feed, and creates the table of a new topic."""
    lake, earlier = tmp_path / "lake", {app for folder in cluster.folders for app in folder.glob("app-*")}
    with fake_cluster() as rocketmq:
        shop = Shop(rocketmq)
        arguments = ("--store", store.uri, "--namesrv", rocketmq.address, "--to", lake)
        assert commitlake("sync", *arguments).exit_status == 0
        shop.work()
        rocketmq.create("Payments", queues=2)
        for number, broker in enumerate((rocketmq.a, rocketmq.b) * 2):
            broker.add("Payments", number // 2, json.dumps({"id": number, "amount": number + 0.5}))
        synced = cluster.submit("sync", *arguments, "--deletion-vectors", "--every", 1, "--for", 1)
    assert synced.exit_status == 0, synced.stderr
    assert [synced.result[name] for name in ("archived", "written", "deleted")] == [12, 11, 1]
    assert shop.differences(lake) == []
    assert query(lake / "Payments", order="id") == [(number, number + 0.5) for number in range(4)]
    assert len(list((lake / ORDERS).glob("deletion_vector_*"))) == 1
    assert all({*folder.glob("app-*")} - earlier for folder in cluster.folders)
