"""Stores written by the last two releases keep working, and those of a newer format are rejected."""

import json
import shlex
import shutil
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake import Runner, Store
from commitlake.pipelines.brokers.gateway import broker
from commitlake.pipelines.brokers.gateway.protocol import TOO_LATE
from commitlake.pipelines.engine.spark_internals.delta_commits import commit_file
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.push import death_watch
from commitlake.pipelines.messaging.inbox.kept import list_kept
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED
from commitlake.pipelines.storage.store.format_version import FORMAT_PROPERTY
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import STORE_SETTINGS
from tests.brokers.gateway.serving import serving, wait_until
from tests.brokers.gateway.test_sends import waiting_bodies
from tests.databases.replay import difference
from tests.harness import START_MS, Commitlake
from tests.lake.marking import scan
from tests.paths import DATA

RELEASED = DATA / "released"
EVERY_GROUP = ["--producer-group", "*"]
# By the start of a recorded command, the flags that select the behaviour which was its release's default.
EARLIER_DEFAULTS = {
    "check_transactions --checker fixture_code:": EVERY_GROUP,
    # Canal began after the tables of release 0.4.0's lake were created, so the feed does not show that they were empty.
    "materialize --to lake/canal --take-over --store store --now 1795000073900": ["--accept-gaps"],
    # The slave names its master by the path at which the fixture was made, so that master is unreachable.
    "promote --store slave ": ["--accept-loss"],
    "redrive --where \"topic = '%DLQ%strict'\" ": ["--all-groups"],
    "consume --group cards --topic invoices --listener ": ["--filter", "*"],
}
# These releases appended each half message again before its check, and the later results count those rows. Only an UNKNOWN
# answer appends them, so this command is run with that answer first, and then one check interval later.
COUNTED_CHECK = "check_transactions --checker fixture_code:{} --store store --now {}"
CHECKED_MS = 1795000600000


def recorded_format(spark: SparkSession, uri: str | Path) -> int:
    return StoreTables(spark, str(uri)).format_version


def record_format(store: StoreTables, version: int | None) -> None:
    """Mark a store as another release does. Formats 1 and 2 record no version."""
    text = None if version is None else str(version)
    set_properties(store.spark, store.uri, store.path(STORE_SETTINGS), {FORMAT_PROPERTY: text})


def test_new_store_has_format_6(store: StoreTables) -> None:
    assert store.format_version == 6


@pytest.mark.parametrize("earlier", [None, 3, 5])
def test_first_write_raises_the_format(
    store: StoreTables, commitlake: Commitlake, earlier: int | None
) -> None:
    record_format(store, earlier)
    assert commitlake("topics", "create", "orders", "--store", store.uri).exit_status == 0
    assert recorded_format(store.spark, store.uri) == 6


@pytest.mark.slow
def test_reading_keeps_the_format(store: StoreTables, commitlake: Commitlake) -> None:
    record_format(store, 3)
    for command in (["topics", "list"], ["validate"], ["sql", "SELECT count(*) FROM messages"]):
        assert commitlake(*command, "--store", store.uri).exit_status == 0
    assert commitlake("sql", "SELECT absent FROM messages", "--store", store.uri).exit_status != 0
    assert store.job_runs.count() > 0
    assert recorded_format(store.spark, store.uri) == 3


@pytest.mark.slow
def test_slave_and_backup_get_the_format(harness, tmp_path: Path) -> None:
    master = harness()
    master.put(START_MS, {"topic": "T"})
    spark, slave, backup = master.store.spark, tmp_path / "slave", tmp_path / "backup"
    record_format(master.store, 3)
    for _ in range(2):
        master.job("backup", START_MS, "--to", backup)
        assert [recorded_format(spark, uri) for uri in (master.store.uri, backup)] == [3, 6]

    assert master.commitlake("replicate", "--store", slave, "--master", master.store.uri).exit_status == 0
    master.job("backup", START_MS, "--to", backup)
    assert [recorded_format(spark, uri) for uri in (master.store.uri, slave, backup)] == [6, 6, 6]
    assert master.commitlake("settings", "set", "fileReservedTime=1", "--store", backup).exit_status == 0
    assert (
        master.job("backup", START_MS, "--to", backup, exit_status=2).result["error_code"]
        == "BACKUP_DIVERGED"
    )


def test_newer_format_is_rejected(store: StoreTables, commitlake: Commitlake) -> None:
    record_format(store, 7)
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
        shutil.unpack_archive(RELEASED / f"store-{release}.tar.gz", tmp_path)
        for name, text in case["files"].items():
            (tmp_path / name).write_text(text)
        return case

    monkeypatch.chdir(tmp_path)
    monkeypatch.delitem(sys.modules, "fixture_code", raising=False)
    return unpack


def with_keys_of(recorded, result):
    """Leave out the keys that results have gained since a release recorded its own."""
    if not (isinstance(recorded, dict) and recorded):
        return result
    return {key: with_keys_of(value, result[key]) for key, value in recorded.items()}


def assert_follow_up(commitlake: Commitlake, steps: list[dict]) -> None:
    """Run the commands whose results the release recorded on its own store."""
    files = {path.name: path for path in Path.cwd().iterdir() if path.is_file()}
    for step in steps:
        # The suite's JVM has a different working directory.
        words = shlex.split(step["command"])
        if step["command"] == COUNTED_CHECK.format("check", CHECKED_MS):
            assert (
                commitlake(*COUNTED_CHECK.format("unknown", CHECKED_MS).split(), *EVERY_GROUP).result[
                    "unknown"
                ]
                == 2
            )
            words = COUNTED_CHECK.format("check", CHECKED_MS + 30_000).split()
        words += next(
            (flags for start, flags in EARLIER_DEFAULTS.items() if step["command"].startswith(start)), []
        )
        run = commitlake(*(files.get(word, word) for word in words))
        assert run.exit_status == step["exit"], (step["command"], run.stderr)
        assert with_keys_of(step["result"], run.result) == step["result"], step["command"]
        if "rows" in step:
            assert [json.loads(line) for line in run.lines] == step["rows"], step["command"]
        tables = run.result.get("tables", []) if run.result["job"] == "materialize" else []
        reported = {each["table"]: each["code"] for each in tables if "code" in each}
        assert reported == step.get("reported", {}), step["command"]


def differing_tables(case: dict) -> list[str]:
    """Return the tables of a release's lake whose rows are not those of their source."""
    return [path for path, table in case["sources"].items() if difference(scan(path).to_pylist(), table)]


def assert_feeds_catch_up(commitlake: Commitlake, case: dict) -> None:
    """The tables equal their sources after the follow-up commands, and again after the final rebuild."""
    *steps, rebuild = case["follow_up"]
    assert "--rebuild" in rebuild["command"]
    for part in (steps, [rebuild]):
        assert_follow_up(commitlake, part)
        assert differing_tables(case) == []


@pytest.mark.slow
def test_released_gateway_and_short_history_continue(
    commitlake: Commitlake, unpack_release, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The log was cut past its slave and backup. A killed gateway left sends, a recall and three transactions."""
    case, inbox = unpack_release("e2ac97d"), Path("inbox").resolve()
    case["follow_up"][0]["result"]["inbox"]["appended"] -= 1  # that release counted the recall as a message
    (half,) = inbox.glob("*.half")
    _, transaction, received_ms, _ = half.name.split("-")
    monkeypatch.setattr(broker, "system_time_ms", lambda: int(received_ms))
    assert not Path("store/commitlog/_delta_log", commit_file(0)).exists()

    with serving(inbox) as served:
        assert json.loads(served.connect().route("orders").body)["queueDatas"][0]["writeQueueNums"] == 1
        assert_feeds_catch_up(commitlake, case)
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


@pytest.mark.slow
def test_released_unique_topics_holds_and_doubts_continue(commitlake: Commitlake, unpack_release) -> None:
    """Groups are held, paused and retrying, a check is backing off, and a kept batch has only a repeat."""
    case = unpack_release("d1cda8d")
    assert len(list_kept(Path("kept"))) == 2
    assert differing_tables(case) == ["lake/canal/shop/orders", "lake/canal/shop/people"]

    def recorded(part: str) -> dict:
        (step,) = (each for each in case["follow_up"] if part in each["command"])
        return step

    # That release made a whole row NULL for one bad value, so the first refresh repairs two tables. It skipped the second
    # change of `stock`'s id 1, whose amount is too large, and would skip id 3, whose time has no zone.
    recorded("--to stock --take-over")["result"] |= {"written": 3, "skipped": 0}
    recorded("from lake.stock")["result"]["rows"] = 3
    recorded("from lake.stock")["rows"] = [
        {"id": 1, "amount": None},
        {"id": 2, "amount": 2},
        {"id": 3, "amount": 3},
    ]
    recorded("tables --store")["result"]["problems"] = 0
    # The last row of `Events`, whose amount is text, is written again with the two new ones.
    recorded("--to lake/Events --take-over")["result"]["written"] = 3

    assert_feeds_catch_up(commitlake, case)


@pytest.mark.slow
def test_released_gateway_transactions_end_by_their_numbers(
    spark: SparkSession, unpack_release, monkeypatch: pytest.MonkeyPatch
) -> None:
    numbers, inbox = unpack_release("d1cda8d")["transactions"], Path("inbox").resolve()
    (half,) = inbox.glob("*.half")
    now_ms = int(half.stem.rpartition("-")[2])
    monkeypatch.setattr(broker, "system_time_ms", lambda: now_ms)
    with serving(inbox) as served:
        client = served.connect()
        codes = {name: client.end(number, COMMITTED, "billing").code for name, number in numbers.items()}
        assert client.begin() > max(numbers.values())
    assert codes == {"moved": 0, "ended-late": 0, "rolled-back": TOO_LATE, "open": 0}

    store = Store(spark, "store")
    store.run_cycle(inbox=inbox, maintain=False, now_ms=now_ms + 3_600_000)
    payments = store.messages.where("topic = 'payments'").collect()
    assert sorted(row.body_text for row in payments) == ["checked", "ended-late", "moved", "open"]


@pytest.mark.slow
def test_released_checksum_recognizes_its_dataframe(spark: SparkSession, unpack_release) -> None:
    unpack_release("d1cda8d")
    store, rates = Store(spark, "store"), "SELECT 'rates' AS topic, '{} ' || id AS body FROM range(2)"
    assert store.put_messages(spark.sql(rates.format("rate")), batch_id="frame").appended == 0
    with pytest.raises(StoreError) as raised:
        store.put_messages(spark.sql(rates.format("fare")), batch_id="frame")
    assert raised.value.code == "BATCH_ID_REUSED"
