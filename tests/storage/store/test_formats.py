"""Stores written by the last two releases keep working, and those of a newer format are rejected."""

import json
import shlex
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake import Runner, Store
from commitlake.pipelines.brokers.gateway import broker
from commitlake.pipelines.engine.runtime.archives import extract_archive
from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.push import death_watch
from commitlake.pipelines.messaging.inbox.kept import list_kept
from commitlake.pipelines.messaging.inbox.ownership import read_owner
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED
from commitlake.pipelines.storage.store import tickets
from commitlake.pipelines.storage.store.format_upgrade import require_format
from commitlake.pipelines.storage.store.format_version import EXTENDED_FORMAT, FORMAT_PROPERTY
from commitlake.pipelines.storage.store.sql_text import delta_table
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import STORE_SETTINGS
from tests.brokers.gateway.serving import serving, wait_until
from tests.brokers.gateway.test_sends import waiting_bodies
from tests.databases.replay import difference
from tests.harness import START_MS, Commitlake
from tests.lake.marking import scan
from tests.paths import DATA

RELEASED = DATA / "released"


def test_new_store_has_format_3(store: StoreTables) -> None:
    assert store.format_version == 3


@pytest.mark.slow
def test_raised_format_reaches_slave_and_backup(harness, tmp_path: Path) -> None:
    master = harness()
    master.put(START_MS, {"topic": "T"})
    slave, backup = tmp_path / "slave", tmp_path / "backup"

    def formats_of_copies() -> list[int]:
        assert master.commitlake("replicate", "--store", slave, "--master", master.store.uri).exit_status == 0
        master.job("backup", START_MS, "--to", backup)
        return [StoreTables(master.store.spark, str(path)).format_version for path in (slave, backup)]

    assert formats_of_copies() == [3, 3]
    assert [require_format(master.store, EXTENDED_FORMAT) for _ in range(2)] == [True, False]
    master.job("settings", START_MS, "set", "fileReservedTime=1")
    assert master.store.format_version == 4
    assert formats_of_copies() == [4, 4]


def test_newer_format_is_rejected(store: StoreTables, commitlake: Commitlake) -> None:
    settings = delta_table(store.path(STORE_SETTINGS))
    store.spark.sql(f"ALTER TABLE {settings} SET TBLPROPERTIES ('{FORMAT_PROPERTY}' = '5')")
    files = set(Path(store.uri).rglob("*.json"))
    with pytest.raises(StoreError) as raised:
        store.messages.count()
    assert raised.value.code == "STORE_FORMAT_UNSUPPORTED"
    for command in (["dispatch"], ["create_store"], ["sql", "SELECT 1"], ["validate", "--repair"]):
        assert commitlake(*command, "--store", store.uri).result["error_code"] == "STORE_FORMAT_UNSUPPORTED"
    assert set(Path(store.uri).rglob("*.json")) == files


@pytest.fixture
def unpack_release(tmp_path: Path, monkeypatch: pytest.MonkeyPatch):
    """Return a function that unpacks a release's files into the working directory, and returns their description."""

    def unpack(release: str) -> dict:
        case = json.loads((RELEASED / f"store-{release}.json").read_text())
        extract_archive(RELEASED / f"store-{release}.tar.gz", tmp_path)
        for name, text in case["files"].items():
            (tmp_path / name).write_text(text)
        return case

    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "fixture_code", raising=False)
    return unpack


def assert_follow_up(commitlake: Commitlake, steps: list[dict]) -> None:
    """Run the commands whose results the release recorded on its own store."""
    files = {path.name: path for path in Path.cwd().iterdir() if path.is_file()}
    for step in steps:
        # The suite's JVM has a different working directory.
        run = commitlake(*(files.get(word, word) for word in shlex.split(step["command"])))
        assert run.exit_status == step["exit"], (step["command"], run.stderr)
        assert {key: run.result[key] for key in step["result"]} == step["result"], step["command"]
        if "rows" in step:
            assert [json.loads(line) for line in run.lines] == step["rows"], step["command"]
        tables = run.result.get("tables", []) if run.result["job"] == "materialize" else []
        reported = {each["table"]: each["code"] for each in tables if "code" in each}
        assert reported == step.get("reported", {}), step["command"]


def differing_tables(case: dict) -> list[str]:
    """Return the tables of a release's lake whose rows are not those of their source."""
    return [path for path, table in case["sources"].items() if difference(scan(path).to_pylist(), table)]


@pytest.mark.slow
def test_released_failover_and_debezium_snapshots_continue(
    commitlake: Commitlake, unpack_release, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A killed master left leases, a ticket and kept batches, one of which its slave lacks. Two snapshots are partial."""
    case, inbox = unpack_release("6b3238d"), Path("inbox")
    monkeypatch.setattr(tickets, "MAX_LEASE_SECONDS", 0)  # skips the wait for the killed writer
    assert [each.term for each in list_kept(inbox)] == [read_owner(inbox).term] * 2
    (ticket,) = Path("queue/_turns").glob("[0-9]*")
    assert differing_tables(case) == ["lake/debezium/shop/heartbeat", "lake/debezium/shop/orders"]

    *steps, rebuild = case["follow_up"]
    assert "--rebuild" in rebuild["command"]
    for part in (steps, [rebuild]):
        assert_follow_up(commitlake, part)
        assert differing_tables(case) == []
    assert not ticket.exists()
    assert sorted(path.name for path in inbox.iterdir()) == [".drain.lock", ".drain.owner", ".drain.rules"]


@pytest.mark.slow
def test_released_gateway_and_short_history_continue(
    commitlake: Commitlake, unpack_release, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log was cut past its slave and backup. A killed gateway left sends, a recall and three transactions."""
    case, inbox = unpack_release("e2ac97d"), Path("inbox").resolve()
    (half,) = inbox.glob("*.half")
    _, transaction, received_ms, _ = half.name.split("-")
    monkeypatch.setattr(broker, "_now_ms", lambda: int(received_ms))
    assert not Path("store/commitlog/_delta_log", commit_file(0)).exists()

    *steps, rebuild = case["follow_up"]
    assert "--rebuild" in rebuild["command"]
    with serving(inbox) as served:
        assert json.loads(served.connect().route("orders").body)["queueDatas"][0]["writeQueueNums"] == 1
        for part in (steps, [rebuild]):
            assert_follow_up(commitlake, part)
            assert differing_tables(case) == []
        assert waiting_bodies(inbox) == []
        served.connect().end(transaction, COMMITTED, group="billing")
    assert waiting_bodies(inbox) == [b"open"]


@pytest.mark.slow
def test_released_record_of_kills_makes_a_dead_letter(
    spark: SparkSession, unpack_release, monkeypatch: pytest.MonkeyPatch
) -> None:
    case, store = unpack_release("e2ac97d"), Store(spark, "store")
    records = list(Path("store/_queue_locks").glob("calls-*/*.json"))
    (boot_id,) = {json.loads(each.read_text())["boot_id"] for each in records}
    monkeypatch.setattr(death_watch, "boot_id", lambda: boot_id)
    now_ms, runner = int(case["follow_up"][0]["command"].rpartition("--now ")[2]), Runner(every=1)
    with ThreadPoolExecutor() as pool:
        running = pool.submit(runner.run, store.run_cycle, consumers="reports.toml", now_ms=now_ms)
        wait_until(lambda: running.done() or not any(each.exists() for each in records))
        runner.stop()
    assert running.result().consumers["reports"].dead_lettered == 1
    assert [(row.body_text, row.error) for row in store.dead_letters.collect()] == [
        ("huge", "the whole job was killed during its call, 3 times")
    ]
