"""A checkpoint that Delta's streaming source has written, as in 0.10.0, continues without a repeat or a gap."""

import shutil
from pathlib import Path

import pytest
from pyspark.errors import StreamingQueryException

from commitlake.schemas import COMMITLOG
from tests.harness import START_MS
from tests.histories import SHORT, cut_everything
from tests.reading.query.test_topic_stream import (
    backed_up,
    drain,
    drain_batches,
    expire_segments,
    forget_last_commit,
    opened,
)

pytestmark = pytest.mark.slow


def delta_stream(store, max_files=2**31 - 1):
    reader = store.spark.readStream.format("delta").options(
        skipChangeCommits=True, maxFilesPerTrigger=max_files
    )
    rows = reader.load(store.path(COMMITLOG)).where("topic = 'T'")
    return rows.selectExpr("physical_offset", "CAST(body AS STRING) AS body_text")


def stopped_at(checkpoint: Path, batch: int, is_committed: bool) -> Path:
    """Copy a checkpoint as it was when its query stopped in or after a micro-batch."""
    copy = shutil.copytree(checkpoint, checkpoint.with_name(f"{checkpoint.name}-{batch}-{is_committed}"))
    for file in [*(copy / "offsets").iterdir(), *(copy / "commits").iterdir()]:
        if int(file.name.strip(".").partition(".")[0]) > batch:
            file.unlink()
    if not is_committed:
        forget_last_commit(copy)
    return copy


def test_default_checkpoint_continues_until_its_history_is_cut(harness, tmp_path):
    scenario, checkpoint = harness(**SHORT), tmp_path / "checkpoint"
    store = opened(scenario)
    for body in "ab":
        scenario.put(START_MS, {"topic": "T", "body": body})
        assert drain(delta_stream(store), checkpoint) == [body]
    scenario.put(START_MS, {"topic": "T", "body": "c"})
    assert scenario.job("maintain", START_MS).result["files_compacted"] >= 3

    assert drain_batches(store.stream("T"), stopped_at(checkpoint, 0, False)) == [["a"], ["b", "c"]]
    assert drain_batches(store.stream("T"), stopped_at(checkpoint, 1, False)) == [["b"], ["c"]]
    upgraded = stopped_at(checkpoint, 1, True)
    assert drain(store.stream("T"), upgraded) == ["c"]

    scenario.put(START_MS, {"topic": "T", "body": "d"})
    cut_everything(scenario.store, [COMMITLOG])
    assert drain(store.stream("T"), upgraded) == ["d"]
    with pytest.raises(StreamingQueryException, match=r"STREAM_CHECKPOINT_TOO_OLD.* from_offset"):
        drain(store.stream("T"), checkpoint)


def test_quiet_topic_continues_after_retention_has_passed_its_checkpoint(harness, tmp_path):
    scenario, checkpoint = harness(mappedFileSizeCommitLog="4096"), tmp_path / "checkpoint"
    store = opened(scenario)
    for body in "ab":
        scenario.put(START_MS, {"topic": "T", "body": body})
        assert drain(delta_stream(store), checkpoint) == [body]
    # The statistics of these files do not exclude T.
    scenario.put(START_MS, *({"topic": topic, "body": "x" * 1_500} for topic in "AZAZ"))
    for body in "cd":
        scenario.put(START_MS, {"topic": "T", "body": body})
    expire_segments(scenario)

    assert drain(store.stream("T", max_files_per_trigger=1), stopped_at(checkpoint, 1, True)) == ["c", "d"]
    with pytest.raises(StreamingQueryException, match="STREAM_DATA_EXPIRED: Retention deleted messages"):
        drain(store.stream("T"), stopped_at(checkpoint, 0, True))
    shutil.rmtree(Path(store.path(COMMITLOG), "segment=0"))  # as a vacuum does
    with pytest.raises(
        StreamingQueryException, match=r"STREAM_DATA_EXPIRED.* No loss is proven.* from_offset"
    ):
        drain(store.stream("T"), checkpoint)


def test_checkpoint_continues_only_in_a_backup_that_has_its_messages(harness, tmp_path):
    scenario, checkpoint = harness(), tmp_path / "checkpoint"
    scenario.put(START_MS, {"topic": "T", "body": "a"})
    assert drain(delta_stream(opened(scenario)), checkpoint) == ["a"]
    restored = backed_up(scenario, "backup")
    scenario.put(START_MS, {"topic": "T", "body": "lost"})
    assert drain(delta_stream(opened(scenario)), checkpoint) == ["lost"]
    restored.put(START_MS, {"topic": "T", "body": "unread"})

    assert drain(opened(restored).stream("T"), stopped_at(checkpoint, 0, True)) == ["unread"]
    with pytest.raises(StreamingQueryException, match=r"STREAM_CHECKPOINT_MISMATCH.* restore"):
        drain(opened(restored).stream("T"), checkpoint)


def test_checkpoint_between_two_files_continues(harness, tmp_path):
    scenario, checkpoint = harness(mappedFileSizeCommitLog="4096"), tmp_path / "checkpoint"
    store = opened(scenario)

    def put(bodies):
        """Append one file per message, in one commit."""
        scenario.put(START_MS, *({"topic": "T", "body": body.ljust(3_000)} for body in bodies))

    put("a")
    scenario.put(START_MS, {"topic": "A", "body": "shares the first segment"})
    put("b")
    put("c")
    # A compacted file is newer than the later appends, so Delta's initial snapshot is not in log order.
    store.spark.sql(f"OPTIMIZE delta.`{store.path(COMMITLOG)}`")
    old = drain(delta_stream(store, 1), checkpoint)
    assert old == [*"bca"]
    put("def")
    old += drain(delta_stream(store, 1), checkpoint)
    assert sorted(old) == [*"abcdef"]

    for batch, is_committed in [(0, False), (0, True), (1, False), (3, True), (4, False)]:
        batches = drain_batches(
            store.stream("T", max_files_per_trigger=2), stopped_at(checkpoint, batch, is_committed)
        )
        if not is_committed:
            assert batches.pop(0) == [old[batch]]
        assert [body for each in batches for body in each] == sorted(old[batch + 1 :])
