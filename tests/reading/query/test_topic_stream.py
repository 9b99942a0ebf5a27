"""A topic's stream returns each message once, and fails if unread messages were deleted."""

import json
import shutil
import zlib
from pathlib import Path
from types import SimpleNamespace

import pytest
from pyspark.errors import StreamingQueryException

from commitlake import BadInput, Store, StoreError
from commitlake.pipelines.engine.spark_internals import delta_snapshot
from commitlake.pipelines.engine.spark_internals.delta_file_lists import AddAction
from commitlake.pipelines.maintenance.recovery.truncation import commit_log_deletion, plan_record_truncation
from commitlake.pipelines.reading.query import stream as stream_module
from commitlake.pipelines.reading.query.stream import stream_topic
from commitlake.pipelines.reading.streaming.branches import branch_of, read_branches
from commitlake.pipelines.reading.streaming.selection import TopicSelection
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.store.backup_switch import BACKUP_FILE
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.row_filter import between
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, ERASURES
from tests.harness import START_MS, StoreHarness, raw
from tests.histories import SHORT, commit_versions, cut_everything

DAY_MS = 86_400_000


def drain_batches(stream, checkpoint: Path, after_batch=lambda: None) -> list[list[str]]:
    """Run a stream until it has caught up, and return the bodies of each micro-batch in log order."""
    batches = []

    def collect(batch, _):
        rows = sorted(batch.select("physical_offset", "body_text").collect())
        batches.append([row.body_text.strip() for row in rows])
        after_batch()

    writer = stream.writeStream.foreachBatch(collect).option("checkpointLocation", str(checkpoint))
    writer.trigger(availableNow=True).start().awaitTermination()
    return batches


def drain(stream, checkpoint: Path, after_batch=lambda: None) -> list[str]:
    return [body for batch in drain_batches(stream, checkpoint, after_batch) for body in batch]


def forget_last_commit(checkpoint: Path) -> None:
    """Leave the last micro-batch uncommitted, as a crash does."""
    last = max((checkpoint / "commits").glob("[0-9]*"), key=lambda file: int(file.name))
    last.unlink()
    for checksum in last.parent.glob(f".{last.name}.*"):
        checksum.unlink()


def opened(scenario) -> Store:
    return Store(scenario.store.spark, scenario.store.uri)


def backed_up(scenario, name: str) -> StoreHarness:
    """Back up the store, and return a harness over the backup."""
    directory = scenario.directory / name
    scenario.job("backup", START_MS, "--to", directory / "store")
    return StoreHarness(
        scenario.commitlake, StoreTables(scenario.store.spark, str(directory / "store")), directory
    )


def expire_segments(scenario) -> None:
    """Delete every segment but the last."""
    store = opened(scenario)
    store.dispatch(now_ms=START_MS)
    assert store.maintain(retention_hours=1, force=True, now_ms=START_MS + DAY_MS).segments_expired


@pytest.mark.slow
def test_restarts_and_compaction_neither_repeat_nor_skip(harness, tmp_path):
    scenario, checkpoint = harness(), tmp_path / "checkpoint"
    store = opened(scenario)
    scenario.put(
        START_MS,
        {"topic": "T", "body": "first", "tags": "a", "properties": {"amount": "7"}},
        {"topic": "T", "body": "other tag", "tags": "c", "properties": {"amount": "9"}},
        {"topic": "A", "body": "other topic", "tags": "a"},
        {"topic": "T", "body": "delayed", "tags": "b", "delay_ms": 5_000},
    )
    assert store.stream("T").dtypes == store.messages.dtypes
    assert drain(store.stream("T", filter="a || b"), checkpoint) == ["first"]
    scenario.append({"body": zlib.compress(b"compressed"), "sys_flag": 1, "properties": raw(TAGS="a")})
    assert scenario.job("maintain", START_MS).result["files_compacted"] >= 2
    scenario.deliver(START_MS + 10_000)
    assert drain(store.stream("T", filter="a || b"), checkpoint) == ["compressed", "delayed"]
    assert drain(store.stream("T", filter="a || b"), checkpoint) == []

    assert drain(store.stream("T", filter="amount > 8", filter_type="SQL92"), tmp_path / "new") == [
        "other tag"
    ]


@pytest.mark.slow
def test_checkpoint_outlasts_history_cuts_compaction_and_erasure(harness, tmp_path):
    scenario, sink = harness(**SHORT), str(tmp_path / "sink")
    store = opened(scenario)

    def night(*bodies):
        for body in bodies:
            scenario.put(START_MS, {"topic": "T", "body": body}, {"topic": "A", "body": "other"})

    def run() -> list[str]:
        writer = store.stream("T").select("physical_offset", "body_text").writeStream.format("delta")
        writer.option("checkpointLocation", str(tmp_path / "checkpoint"))
        writer.trigger(availableNow=True).start(sink).awaitTermination()
        return [row.body_text for row in sorted(store.spark.read.format("delta").load(sink).collect())]

    night("a")
    assert run() == ["a"]
    read_version = store.snapshot().version(COMMITLOG)
    night("b", "secret")
    cut_everything(scenario.store, [COMMITLOG])
    assert scenario.job("maintain", START_MS).result["files_compacted"] >= 3
    night("c")
    assert store.erase(where="body_text = 'secret'", reason="ticket", purge=True).state == "complete"
    night("d")
    cut_everything(scenario.store, [COMMITLOG])
    assert commit_versions(store, COMMITLOG)[0] > read_version + 4
    assert run() == [*"abcd"]
    night("e")
    assert run() == [*"abcde"]


@pytest.mark.slow
def test_limited_batches_are_in_log_order_and_replay_the_same_messages(harness, tmp_path, monkeypatch):
    scenario, checkpoint = harness(), tmp_path / "check point%"
    store = opened(scenario)
    for body in "abc":
        scenario.append({"body": body.encode()})
        scenario.append({"topic": "A"})
    limited = store.stream("T", max_files_per_trigger=2)
    late = [{"body": b"late"}]
    batches = drain_batches(limited, checkpoint, lambda: late and scenario.append(late.pop()))
    assert batches == [["a", "b"], ["c"]]  # availableNow ends where the log ended at its start

    forget_last_commit(checkpoint)
    assert scenario.job("maintain", START_MS).result["files_compacted"] >= 7
    (erased,) = scenario.append({"body": b"its erasure was interrupted"})
    listed = {"erasure_id": "e", "state": "recorded", **{name: erased[name] for name in IDENTITY}}
    commit(store, lambda at: Plan((at.append(ERASURES, [listed]),)))
    # Delta lists the files of a very large log.
    monkeypatch.setattr(delta_snapshot.DeltaSnapshot, "listed_files", None)
    assert drain_batches(limited, checkpoint) == [["c"], ["late"]]


@pytest.mark.slow
def test_trigger_once_ignores_the_file_limit(harness, tmp_path):
    scenario, counts = harness(), []
    scenario.append({})
    scenario.append({})
    stream = opened(scenario).stream("T", max_files_per_trigger=1)
    writer = stream.writeStream.foreachBatch(lambda batch, _: counts.append(batch.count()))
    writer.trigger(once=True).start(checkpointLocation=str(tmp_path / "checkpoint")).awaitTermination()
    assert counts == [2]


@pytest.mark.parametrize(
    ("starts", "end", "listed"),
    [(range(0, 10_000, 50), 150, 10), ([0, 3_000, 6_000, 9_000], 9_000, 10), ([0], None, 5)],
)
def test_limited_batch_lists_few_files_of_the_backlog(monkeypatch, starts, end, listed):
    found = []

    def files(_, snapshot, first, end):
        ranges = ({"physical_offset": start} for start in starts if first <= start < end)
        near = [AddAction({"stats": json.dumps({"minValues": each, "maxValues": each})}) for each in ranges]
        found.extend(near)
        return near

    monkeypatch.setattr(TopicSelection, "files", files)
    snapshot = SimpleNamespace(store=SimpleNamespace(settings=SimpleNamespace(segment_bytes=100)))
    assert TopicSelection("T", 0, None).batch_end(snapshot, 0, 10_000, 3) == end
    assert len(found) <= listed


@pytest.mark.slow
def test_running_query_keeps_state_over_two_streams_and_prunes_its_scans(harness, tmp_path):
    scenario = harness()
    store = opened(scenario)
    scenario.append({}, {"topic": "A"}, {"topic": "B"})
    counts = store.stream("T").union(store.stream("A")).groupBy("topic").count()
    writer = counts.writeStream.format("memory").queryName("counts").outputMode("complete")
    query = writer.option("checkpointLocation", str(tmp_path / "checkpoint")).start()
    try:
        query.processAllAvailable()
        scenario.append({}, {"queue_id": 1})
        query.processAllAvailable()
        assert sorted(store.spark.table("counts").collect()) == [("A", 1), ("T", 3)]
        scans = query._jsq.streamingQuery().lastExecution().executedPlan().collectLeaves()
    finally:
        query.stop()
    assert query.exception() is None
    assert sum(batch.numInputRows for batch in query.recentProgress) >= 4
    # The second micro-batch was planned on the driver. A new query finds the same log end with Spark.
    fresh = store.stream("T").writeStream.format("noop").trigger(availableNow=True).start()
    fresh.awaitTermination()
    ends = [json.loads(each.lastProgress.json)["sources"][0]["endOffset"] for each in (query, fresh)]
    assert ends[0] | {"origin": None} == ends[1] | {"origin": None}
    scan = scans.head().metadata()
    assert "body" not in scan.apply("ReadSchema")
    assert "EqualTo(topic,T)" in scan.apply("PushedFilters")


@pytest.mark.slow
def test_checkpoint_of_another_log_is_refused(harness, tmp_path):
    scenario, checkpoint = harness(), tmp_path / "checkpoint"
    scenario.append({})
    restored = scenario.copied("backup")
    scenario.append({"append_id": "lost"})
    assert len(drain(opened(scenario).stream("T"), checkpoint)) == 2
    scenario.job("backup", START_MS, "--to", tmp_path / "current")
    assert drain(Store(scenario.store.spark, str(tmp_path / "current")).stream("T"), checkpoint) == []

    for _ in range(2):  # the log is shorter, and then as long as before
        with pytest.raises(StreamingQueryException, match=r"STREAM_CHECKPOINT_MISMATCH.* restore"):
            drain(opened(restored).stream("T"), checkpoint)
        restored.append({})
    replica = Store(scenario.store.spark, str(tmp_path / "replica"))
    replica.replicate(master=scenario.store.uri)
    with pytest.raises(StreamingQueryException, match=r"STREAM_CHECKPOINT_MISMATCH.* another store"):
        drain(replica.stream("T"), checkpoint)


@pytest.mark.slow
def test_restore_is_noticed_after_the_last_record_has_expired(harness, tmp_path):
    scenario, checkpoint = harness(mappedFileSizeCommitLog="4096"), tmp_path / "checkpoint"
    scenario.put(START_MS, {"topic": "T", "queue_id": 0, "body": "in the backup"})
    restored = scenario.copied("backup")
    scenario.put(START_MS, *[{"topic": "T", "queue_id": 0, "body": "lost"}] * 2)
    assert len(drain(opened(scenario).stream("T"), checkpoint)) == 3

    filler = {"topic": "A", "body": "x" * 3_000}
    restored.put(START_MS, filler, {"topic": "T", "queue_id": 0, "body": "unread"}, filler)
    expire_segments(restored)
    with pytest.raises(StreamingQueryException, match=r"STREAM_CHECKPOINT_MISMATCH.* restore"):
        drain(opened(restored).stream("T"), checkpoint)


@pytest.mark.slow
def test_restore_is_noticed_after_the_queues_have_regrown_and_expired(harness, tmp_path):
    scenario = harness(mappedFileSizeCommitLog="4096")
    message, filler = {"topic": "T", "queue_id": 0}, {"topic": "A", "body": "x" * 3_000}
    scenario.put(START_MS, {**message, "body": "in the backup"})
    assert drain(opened(scenario).stream("T"), tmp_path / "before") == ["in the backup"]
    restored = backed_up(scenario, "backup")
    scenario.put(START_MS, {**message, "body": "lost"})
    assert drain(opened(scenario).stream("T"), tmp_path / "after") == ["in the backup", "lost"]

    restored.put(START_MS, filler, {**message, "body": "unread"}, filler)
    expire_segments(restored)
    for each in (restored, backed_up(restored, "second")):
        with pytest.raises(StreamingQueryException, match=r"STREAM_CHECKPOINT_MISMATCH.* restore"):
            drain(opened(each).stream("T"), tmp_path / "after")
    with pytest.raises(StreamingQueryException, match="STREAM_DATA_EXPIRED"):
        drain(opened(restored).stream("T"), tmp_path / "before")


@pytest.mark.slow
def test_quiet_stream_outlasts_restores_and_retention(harness, tmp_path):
    scenario, filler = harness(mappedFileSizeCommitLog="4096"), {"topic": "A", "body": "x" * 3_000}
    scenario.put(START_MS, {"topic": "T", "body": "read"})
    assert drain(opened(scenario).stream("T"), tmp_path / "original") == ["read"]
    offsets = shutil.copytree(tmp_path / "original", tmp_path / "no branch") / "offsets"
    (offsets / ".0.crc").unlink(missing_ok=True)
    text = (offsets / "0").read_text()
    assert ',"branch":""' in text
    (offsets / "0").write_text(text.replace(',"branch":""', ""))

    first = backed_up(scenario, "first")
    first.put(START_MS, filler)
    assert drain(opened(first).stream("T"), tmp_path / "restored") == ["read"]
    second = backed_up(first, "second")
    second.put(START_MS, filler, {"topic": "T", "body": "new"})
    expire_segments(second)
    for name in ("original", "no branch", "restored"):
        assert drain(opened(second).stream("T"), tmp_path / name) == ["new"]


@pytest.mark.slow
def test_every_micro_batch_records_its_branch(harness):
    scenario = harness()
    scenario.append({})
    restored = backed_up(scenario, "backup")
    (branch,) = read_branches(restored.store)
    query = opened(restored).stream("T").writeStream.format("noop").start()
    try:
        query.processAllAvailable()
        restored.append({})
        query.processAllAvailable()
    finally:
        query.stop()
    ends = (json.loads(each.json)["sources"][0]["endOffset"] for each in query.recentProgress)
    assert {end["append_seq"] - branch.after_append_seq: end["branch"] for end in ends} == {
        0: "",
        1: branch.id,
    }

    limited = opened(restored).stream("T", max_files_per_trigger=1).writeStream.format("noop")
    query = limited.trigger(availableNow=True).start()
    query.awaitTermination()
    ends = (json.loads(each.json)["sources"][0]["endOffset"] for each in query.recentProgress)
    assert [end["branch"] for end in ends] == [branch.id] * 2


@pytest.mark.parametrize("manifest", ['{"status": "complete", "made_ms": 1}', '{"status": "comp'])
def test_backup_without_branches_shares_no_append(harness, manifest):
    store = harness().store
    original = branch_of(store, 0)
    Path(store.path_of(BACKUP_FILE)).write_text(manifest)
    assert branch_of(store, 0) == branch_of(store, 9) != original


@pytest.mark.slow
def test_retention_fails_only_a_stream_that_lags(harness, tmp_path, caplog):
    scenario = harness(mappedFileSizeCommitLog="4096")
    store = opened(scenario)
    for body in ("one", "two", "three"):  # one segment and file each
        scenario.put(START_MS, {"topic": "T", "body": body.ljust(3_000)})
        if body == "one":
            scenario.put(START_MS, {"topic": "Quiet", "body": "read"})
            for name in ("quiet", "uncommitted"):
                assert drain(store.stream("Quiet"), tmp_path / name) == ["read"]
            forget_last_commit(tmp_path / "uncommitted")
    scenario.job("run_cycle", START_MS)
    assert drain(store.stream("T"), tmp_path / "current") == ["one", "two", "three"]

    def expire():
        assert store.maintain(retention_hours=1, force=True, now_ms=START_MS + DAY_MS).segments_expired == 2

    with pytest.raises(StreamingQueryException, match=r"STREAM_DATA_EXPIRED.* from_offset=4096\."):
        drain(store.stream("T", max_files_per_trigger=1), tmp_path / "lagging", after_batch=expire)
    scenario.put(START_MS + DAY_MS, {"topic": "T", "body": "four"}, {"topic": "Quiet", "body": "new"})
    assert drain(store.stream("Quiet"), tmp_path / "quiet") == ["new"]
    with pytest.raises(StreamingQueryException, match="STREAM_DATA_EXPIRED"):
        drain(store.stream("Quiet"), tmp_path / "uncommitted")
    assert drain(store.stream("T"), tmp_path / "current") == ["four"]
    assert drain(store.stream("T", from_offset=1), tmp_path / "new") == ["three", "four"]
    assert [record.args for record in caplog.records if record.name == stream_topic.__module__] == [(1, 8192)]


@pytest.mark.slow
def test_topics_own_retention_fails_only_a_stream_that_lags(harness, tmp_path):
    scenario = harness(topicReservedTime="T:1", topicExpiryEnable="true")
    store = opened(scenario)
    scenario.put(START_MS, {"topic": "T", "body": "one"})
    assert drain(store.stream("T"), tmp_path / "lagging") == ["one"]
    shutil.copytree(tmp_path / "lagging", tmp_path / "current")
    scenario.put(START_MS, {"topic": "T", "body": "two"})
    assert drain(store.stream("T"), tmp_path / "current") == ["two"]
    scenario.put(START_MS + DAY_MS, {"topic": "T", "body": "three"})
    store.dispatch(now_ms=START_MS + DAY_MS)
    store.maintain(force=True, now_ms=START_MS + DAY_MS)

    with pytest.raises(StreamingQueryException, match="STREAM_DATA_EXPIRED"):
        drain(store.stream("T"), tmp_path / "lagging")
    assert drain(store.stream("T"), tmp_path / "current") == ["three"]
    assert drain(store.stream("T"), tmp_path / "new") == ["three"]


@pytest.mark.slow
def test_lost_file_fails_only_a_stream_that_had_not_read_it(harness, tmp_path):
    scenario = harness()
    store = opened(scenario)
    scenario.put(START_MS, {"topic": "T", "body": "one"})
    assert drain(store.stream("T"), tmp_path / "lagging") == ["one"]
    kept = set(Path(store.path(COMMITLOG)).glob("segment=*/*.parquet"))
    scenario.put(START_MS, {"topic": "T", "body": "lost"})
    (lost,) = set(Path(store.path(COMMITLOG)).glob("segment=*/*.parquet")) - kept
    scenario.put(START_MS, {"topic": "T", "body": "three"})
    lost.unlink()
    scenario.run("validate", START_MS, "--cut-damaged")

    with pytest.raises(StreamingQueryException, match="STREAM_DATA_LOST"):
        drain(store.stream("T"), tmp_path / "lagging")
    assert drain(store.stream("T", max_files_per_trigger=1), tmp_path / "new") == ["one", "three"]


@pytest.mark.slow
def test_truncation_fails_only_a_stream_that_lags(harness, tmp_path):
    scenario = harness()
    store = opened(scenario)
    scenario.append({"body": b"read"})
    assert drain(store.stream("T"), tmp_path / "lagging") == ["read"]
    *_, removed = scenario.append({"body": b"kept"}, {"body": b"kept too"}, {"body": b"removed"})
    assert len(drain(store.stream("T"), tmp_path / "current")) == 4

    end = removed.physical_offset
    tail = between("physical_offset", end)
    commit(
        store,
        lambda at: plan_record_truncation(at, at.read(COMMITLOG).where(f"physical_offset >= {end}"), end),
    )
    assert drain(store.stream("T"), tmp_path / "lagging") == []  # it waits until the truncation has finished
    commit_log_deletion(store, lambda at: Plan((at.replace(COMMITLOG, at.read(COMMITLOG).limit(0), tail),)))
    assert scenario.append({"body": b"new"})[0].physical_offset == removed.physical_offset

    assert drain(store.stream("T"), tmp_path / "current") == ["new"]
    # The check also runs if the query reads no column of the messages.
    counts = store.stream("T").selectExpr("1 AS one").writeStream.format("noop")
    with pytest.raises(StreamingQueryException, match="STREAM_DATA_TRUNCATED"):
        counts.trigger(availableNow=True).start(
            checkpointLocation=str(tmp_path / "lagging")
        ).awaitTermination()
    assert drain(store.stream("T", from_offset=1), tmp_path / "new") == ["kept", "kept too", "new"]


@pytest.mark.parametrize(
    ("arguments", "code"),
    [
        ({}, "TOPIC_NOT_FOUND"),
        ({"filter": "a >", "filter_type": "SQL92"}, "FILTER_SYNTAX"),
        ({"filter_type": "SQL92"}, "MISSING_OPTION"),
        ({"filter_type": "CLASS"}, "INVALID_OPTION"),
        ({"from_offset": "latest"}, "INVALID_OPTION"),
        ({"max_files_per_trigger": 0}, "INVALID_OPTION"),
    ],
)
def test_invalid_arguments_are_rejected(spark, store_template, arguments, code):
    store = Store(spark, store_template())
    with pytest.raises(BadInput) as rejected:
        store.stream("T", **arguments)
    assert rejected.value.code == code


def test_session_that_ignores_missing_files_is_rejected(spark, store_template):
    store = Store(spark, store_template())
    spark.conf.set("spark.sql.files.ignoreMissingFiles", "true")
    try:
        with pytest.raises(BadInput) as rejected:
            store.stream("T")
    finally:
        spark.conf.unset("spark.sql.files.ignoreMissingFiles")
    assert rejected.value.code == "STREAM_SETTING_UNSAFE"


def test_installation_without_the_jar_is_rejected(harness, monkeypatch):
    scenario = harness()
    scenario.append({})
    monkeypatch.setattr(stream_module, "load_package", lambda *_: False)
    with pytest.raises(StoreError) as rejected:
        opened(scenario).stream("T")
    assert rejected.value.code == "STREAM_JAR_MISSING"
