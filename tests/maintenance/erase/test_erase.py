"""One person's messages go through every feature, are erased, and must then be in no file of any copy of the store."""

import base64
import json
import os
import shutil
import zlib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from types import SimpleNamespace

import pytest

from commitlake.pipelines.engine.runtime.query_size import SMALL_SETTINGS
from commitlake.pipelines.maintenance.erase.apply import advance_erasures
from commitlake.pipelines.maintenance.erase.journal import GRACE_MS
from commitlake.pipelines.storage.store.old_files import history_before, redacted_version
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import MESSAGE_INDEX
from tests.conftest import run_job
from tests.harness import HALF, SCHEDULE, START_MS, WHEEL, StoreHarness
from tests.maintenance.erase.scan import ACCEPT, REJECT, files_with

pytestmark = pytest.mark.slow

MARKER, OTHER = "zqalice", "zqbob"
WHERE = f"topic = 'T' AND array_contains(keys, '{MARKER}-key')"
HOUR_MS = 3_600_000
ERASED_MS, LATER_MS = START_MS + HOUR_MS, START_MS + HOUR_MS + GRACE_MS
IDENTIFYING = ("physical_offset", "size_bytes", "topic", "queue_id", "queue_offset", "append_seq", "claim")


def message(name: str, number: int, **fields) -> dict:
    return {
        "topic": "T",
        "queue_id": 0,
        "body": f"{name} body {number} é",
        "keys": f"{name}-key eu-west-1",
        "tags": f"{name}-tag",
        "unique_key": f"{name}-unique-{number}",
        "properties": {f"{name}-name": f"{name}-välue"},
        **fields,
    }


def command(*arguments):
    return run_job([str(argument) for argument in arguments])


@contextmanager
def using(spark, settings: dict[str, str]) -> Iterator[None]:
    before = {name: spark.conf.get(name) for name in settings}
    try:
        for name, value in settings.items():
            spark.conf.set(name, value)
        yield
    finally:
        for name, value in before.items():
            spark.conf.set(name, value)


@pytest.fixture(scope="module", autouse=True)
def large_settings(spark, production_engine) -> Iterator[dict[str, str]]:
    """Use the settings that a command chooses for a store this small, and yield those that it has for a large one."""
    large = {name: spark.conf.get(name) for name in SMALL_SETTINGS}
    with using(spark, SMALL_SETTINGS):
        yield large


def fill(one: StoreHarness) -> None:
    compressed = base64.b64encode(zlib.compress(f"{MARKER} compressed".encode())).decode()
    first = one.input(
        message(MARKER, 0, flag=77, born_host="10.9.8.7:6543"),
        message(OTHER, 0),
        message(MARKER, 1, body=None, body_base64=compressed, sys_flag=1),
        message(MARKER, 2, delay_level=18),
        message(OTHER, 1, delay_level=18),
        message(MARKER, 3, delay_ms=5 * HOUR_MS),
        message(MARKER, 4, transaction=True, producer_group="p"),
        message(MARKER, 5, queue_id="invalid"),
    )
    one.job("put_messages", START_MS, "--input", first, "--trace", "--on-bad", "quarantine")
    second = one.directory / "second.jsonl"
    lines = [
        f"{MARKER}-key is not JSON",
        f"{OTHER} in eu-west-1 is not either",
        json.dumps(message(OTHER, 2)),
    ]
    second.write_text("\n".join(lines))
    one.job("put_messages", START_MS, "--input", second, "--on-bad", "quarantine")
    one.job("dispatch", START_MS)
    failing = ("--group", "g", "--topic", "T", "--listener", REJECT, "--max-reconsume-times", 1)
    one.job("consume", START_MS, *failing, "--trace")
    one.job("run_cycle", START_MS + 20_000)
    one.job("consume", START_MS + 20_000, *failing)
    one.job("redrive", START_MS + 20_000, "--where", "topic = '%DLQ%g'", "--all-groups")
    one.job("dispatch", START_MS + 20_000)
    expectations = "tests.maintenance.erase.listeners:tags_are_absent"
    one.run("validate", START_MS, "--expectations", expectations, "--topic", "T", "--failed-to", "quarantine")
    one.job("maintain", START_MS + 20_000)


def leave_files(store: Path) -> None:
    """Imitate a put that was killed while staging, a writer that lost a race, and a repair."""
    for name in ("_staging/killed/input", "_damaged/message_index/part-0"):
        (store / name).parent.mkdir(parents=True)
        (store / name).write_text(MARKER)
        os.utime(store / name, (1_600_000_000, 1_600_000_000))
    (store / "commitlog/segment=0/part-00000-uncommitted.snappy.parquet").write_text(f"PAR1 {MARKER}")


@pytest.fixture(scope="module")
def run(spark, large_settings, store_template, made_once, tmp_path_factory) -> SimpleNamespace:
    """Record the store's state before the erasure, after it, and once `maintain` has completed it.

    The erasure and its first purge run with code generation and adaptive execution.
    """
    root = tmp_path_factory.mktemp("erase")
    settings = {"mappedFileSizeCommitLog": "65536", "mappedFileSizeConsumeQueue": "6000"}

    def make(directory: Path) -> None:
        shutil.copytree(
            store_template(**settings, maxHashSlotNum="200", maxIndexNum="1000"), directory / "store"
        )
        fill(StoreHarness(command, StoreTables(spark, str(directory / "store")), directory))

    shutil.copytree(made_once("before-erasure", make) / "store", root / "store")
    one = StoreHarness(command, StoreTables(spark, str(root / "store")), root)
    slave = StoreHarness(command, StoreTables(spark, str(root / "slave")), root)
    seen = SimpleNamespace(one=one, slave=slave, root=root)

    def update_copies(now_ms: int) -> None:
        slave.job("replicate", now_ms, "--master", one.store.uri)
        one.job("backup", now_ms, "--to", root / "backup")
        seen.exported = one.job("export_store", now_ms, "--to", root / "export")

    def marked() -> dict[str, list[str]]:
        return {name: files_with(MARKER, root / name) for name in ("store", "slave", "backup", "export")}

    update_copies(START_MS + 20_000)
    slave.job("dispatch", START_MS + 20_000)
    leave_files(root / "store")
    shutil.copytree(root / "store", root / "before")
    seen.before, seen.marked_before = one.rows(), marked()
    files = {*(root / "store").rglob("*")}
    seen.dry_run = one.job("erase", ERASED_MS, "--where", WHERE, "--reason", "ticket 1", "--dry-run")
    seen.dry_run_wrote = {*(root / "store").rglob("*")} - files
    deferred = ("--where", WHERE, "--reason", "ticket 1", "--no-purge")
    with using(spark, large_settings):
        seen.erased = command("erase", "--store", one.store.uri, "--now", ERASED_MS, *deferred)
    assert seen.erased.exit_status == 0, seen.erased.stderr
    seen.after = one.rows()
    seen.again = one.job("erase", ERASED_MS, *deferred)
    seen.metrics = one.job("metrics", ERASED_MS + 5_000).lines
    update_copies(ERASED_MS)
    seen.marked_after = marked()
    with using(spark, large_settings):
        seen.waiting = advance_erasures(one.store, LATER_MS)
    slave.job("replicate", LATER_MS)
    seen.completed = one.job("maintain", LATER_MS)
    one.job("backup", LATER_MS, "--to", root / "backup")
    seen.marked_at_end = marked()
    return seen


def is_marked(row) -> bool:
    return MARKER in row.properties


def test_marker_was_everywhere(run) -> None:
    tables = {name.partition("/")[0] for name in run.marked_before["store"]}
    expected = {"commitlog", "message_index", "parked", "failures", "rejected_messages", "job_runs"}
    assert tables == {*expected, "_staging", "_damaged"}
    assert any(name.startswith("rejected_messages/_delta_log") for name in run.marked_before["store"])
    assert all(run.marked_before.values())


def test_dry_run_lists_copies_per_topic(run) -> None:
    result = run.dry_run.result
    topics = [row.topic for row in run.before if is_marked(row)]
    assert result["by_topic"] == {topic: topics.count(topic) for topic in topics}
    assert {*topics} == {"T", SCHEDULE, WHEEL, HALF, "%RETRY%g", "%DLQ%g", "RMQ_SYS_TRACE_TOPIC"}
    assert (result["erased"], result["rejected"], result["state"]) == (len(topics), 2, None)
    assert run.dry_run_wrote == set()
    assert run.erased.result["by_topic"] == result["by_topic"]


def test_only_the_persons_records_change(run) -> None:
    for before, after in zip(run.before, run.after, strict=True):
        if not is_marked(before):
            assert after == before
            continue
        assert [after[name] for name in IDENTIFYING] == [before[name] for name in IDENTIFYING]
        assert (after.body, after.flag, after.born_host) == (bytes(len(before.body)), 0, "0.0.0.0:0")
        assert len(after.properties.encode()) == len(before.properties.encode())
    run.one.assert_log_invariants()


def test_other_peoples_rows_survive(run) -> None:
    before = StoreTables(run.one.store.spark, str(run.root / "before"))
    for table, column in (("failures", "error"), ("rejected_messages", "raw"), ("message_index", "key")):
        kept = [
            getattr(store, table).where(f"contains({column}, '{OTHER}')").count()
            for store in (before, run.one.store)
        ]
        assert kept[0] == kept[1] > 0, table


def test_second_run_erases_nothing(run) -> None:
    assert [run.again.result[key] for key in ("erased", "rejected", "erasure_id", "state")] == [
        0,
        0,
        None,
        "redacted",
    ]
    assert run.one.store.erasures.select("erasure_id", "reason").distinct().collect() == [
        (run.erased.result["erasure_id"], "ticket 1")
    ]


def test_erasure_waits_for_old_files_and_slaves(run) -> None:
    assert run.erased.result["state"] == "redacted"
    assert 'commitlake_oldest_incomplete_erasure_age_seconds{broker_name="broker-a"} 5.0' in run.metrics
    assert [name for name, files in run.marked_after.items() if files] == ["store", "slave"]
    assert run.waiting.completed == 0
    assert "slave 1" in run.waiting.obstacles[0]


def test_no_file_holds_the_marker_once_complete(run) -> None:
    assert run.completed.result["erasures_completed"] == 1
    assert run.marked_at_end == {"store": [], "slave": [], "backup": [], "export": []}
    for name in ("store", "slave", "backup"):
        store = StoreTables(run.one.store.spark, str(run.root / name))
        assert {row.state for row in store.erasures.collect()} == {"complete"}
        # The table is still readable without its old commits. It is not replicated. The puts rejected three rows, and
        # the validation quarantined the topic's eight messages and the four that waited for it.
        assert store.rejected_messages.count() == (0 if name == "slave" else 15)


def test_key_hashes_leave_the_delta_log(run) -> None:
    for name in ("store", "slave", "backup"):
        store = StoreTables(run.one.store.spark, str(run.root / name))
        version = redacted_version(store.delta(MESSAGE_INDEX))
        assert history_before(store.spark, store.path(MESSAGE_INDEX), version) == []
        assert not Path(store.path(MESSAGE_INDEX), "_delta_log", f"{1:020}.json").exists()
        assert store.message_index.count() > 0


def test_inputs_and_groups_are_named(run) -> None:
    assert "input-1.jsonl" in run.erased.stderr
    assert "input-1.jsonl" in run.erased.result["out_of_reach"][0]
    assert "consumer groups did with them: g" in run.erased.stderr
    assert f"{run.erased.result['erased']} erased or expired messages" in run.exported.stderr


def test_lookups_say_erased(run) -> None:
    first = run.before[0]
    message_id = (
        StoreTables(run.one.store.spark, str(run.root / "before"))
        .messages.where("physical_offset = 0")
        .first()
    )
    queue = ("--topic", "T", "--queue-id", 0, "--offset", first.queue_offset)
    for lookup in (
        ("by-id", "--key", message_id.message_id),
        ("by-offset", *queue),
        ("pull", *queue, "--max", 1),
    ):
        result = run.one.job("query", LATER_MS, *lookup).result
        assert result["found"] == 0
        assert run.erased.result["erasure_id"] in result["remark"]


def test_erased_messages_are_never_handed_out(run) -> None:
    one = run.one.copied("continued")
    assert (one.store.half_messages.count(), one.store.scheduled_messages.count()) == (0, 1)
    # The other person's two redriven messages.
    assert one.store.consumer_progress.where("topic = 'T'").groupBy().sum("lag").first()[0] == 2
    assert one.deliver(LATER_MS)["delivered"] == 1
    half = next(row for row in run.before if row.topic == HALF)
    end = one.input({"physical_offset": half.physical_offset, "state": "COMMIT", "producer_group": "p"})
    assert one.run("end_transactions", LATER_MS, "--input", end).result["refused"] == 1
    one.job("dispatch", LATER_MS)
    consumed = one.job("consume", LATER_MS, "--group", "new", "--topic", "T", "--listener", ACCEPT).result
    assert (consumed["consumed"], consumed["failed"]) == (5, 0)


def test_validate_finds_and_repairs_a_restored_file(run) -> None:
    one = run.one.copied("restored")
    one.job("maintain", LATER_MS, "--forget-replica", 1, "--scheduled")
    name = next(
        name for name in run.marked_before["store"] if name.startswith("commitlog") and "uncomm" not in name
    )
    shutil.copy(run.root / "before" / name, Path(one.store.uri, name))
    found = one.job("validate", LATER_MS, "--full", exit_status=3)
    assert (found.result["broken"], found.result["broken_rows"]) == (1, 1), found.stderr
    assert one.job("validate", LATER_MS, "--suite", "erasures", "--repair").result["repaired"] == 1
    assert files_with(MARKER, one.store.uri) == []
