"""A mirror of a controller-mode broker takes only the records that will survive a failover."""

import shutil
import struct
from dataclasses import replace

import pytest

from commitlake.pipelines.brokers.broker_files.broker_log import BrokerLog
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from tests.brokers.broker_files.test_real_brokers import succeed
from tests.brokers.import_store.test_import_store import (
    SEGMENT_BYTES,
    STORED,
    bodies,
    small_log,
    write_broker,
)
from tests.brokers.import_store.test_mirror import write_config
from tests.conftest import run_job
from tests.stored import table_rows

LOG = small_log(10)
STARTS = [record.physical_offset for record in LOG]
END = STARTS[-1] + LOG[-1].size_bytes


def running_broker(root, records, confirm_offset, flushed_ms=STORED + 20_000):
    write_broker(root, records)
    checkpoint = struct.pack(">5q", flushed_ms, flushed_ms, 0, 0, confirm_offset)
    (root / "checkpoint").write_bytes(checkpoint.ljust(4096, b"\0"))
    (root / "epochFileCheckpoint").touch()
    (root / "abort").touch()
    return root


def end_of(spark, broker, conf=None, mirrored_to=0):
    directory = BrokerDirectory(str(broker))
    return BrokerLog.read(spark, directory, conf or {}, may_be_live=True, mirrored_to=mirrored_to).end.offset


@pytest.mark.parametrize(
    ("confirm_offset", "end"),
    [
        (0, 0),
        (STARTS[2], STARTS[2]),
        (STARTS[2] + 100, STARTS[2]),
        (STARTS[3] + LOG[3].size_bytes, STARTS[4]),
        (STARTS[9] + 1, STARTS[9]),
        (END, END),
        (END + 500, END),
    ],
)
def test_log_ends_at_the_last_confirmed_record(spark, tmp_path, confirm_offset, end):
    assert end_of(spark, running_broker(tmp_path, LOG, confirm_offset)) == end


def test_confirm_offset_binds_only_a_mirror_in_controller_mode(spark, tmp_path):
    broker = running_broker(tmp_path, LOG, STARTS[2])
    assert end_of(spark, broker, mirrored_to=None) == END
    assert end_of(spark, broker, mirrored_to=STARTS[5]) == STARTS[5]
    assert end_of(spark, broker, {"enableControllerMode": "false"}) == END
    (broker / "epochFileCheckpoint").unlink()
    assert end_of(spark, broker) == END
    assert end_of(spark, broker, {"enableControllerMode": "true"}) == STARTS[2]


def test_master_without_replicas_is_followed(spark, tmp_path):
    assert end_of(spark, running_broker(tmp_path, LOG, STARTS[2], flushed_ms=STORED + 70_000)) == END


@pytest.mark.slow
def test_mirror_survives_a_failover(new_store, tmp_path):
    store, broker = new_store(mappedFileSizeCommitLog=str(SEGMENT_BYTES)), tmp_path / "broker"
    follow = ("import_store", store, "--from", running_broker(broker, LOG, 0), "--follow", "--quiet")
    write_config(broker, {"orders@g": {0: 5, 1: 5}})
    assert succeed(*follow).result["messages"] == 0
    running_broker(broker, LOG, STARTS[3] + 9)
    before = succeed(*follow)
    assert (before.result["messages"], before.result["lag_bytes"], before.stderr) == (3, END - STARTS[3], "")

    # The new master had five records, and has written others after them.
    elected = [*LOG[:5], *(replace(one, body=b"%120d" % (100 + int(one.body))) for one in LOG[5:])]
    for name in ("commitlog", "consumequeue"):
        shutil.rmtree(broker / name)
    running_broker(broker, elected, STARTS[8])
    assert succeed(*follow).result["messages"] == 5
    refused = run_job(["promote", "--store", store.uri])
    assert (refused.result["error_code"], len(bodies(store))) == ("PROMOTION_WOULD_LOSE", 8)
    assert succeed("promote", store, "--accept-loss").result["messages"] == 2
    assert bodies(store) == [*range(5), *range(105, 110)]
    assert [row.next_offset for row in table_rows(store, "consumer_offsets")] == [5, 5]
    succeed("validate", store, "--suite", "log", "--suite", "queues", "--suite", "caches")


@pytest.mark.slow
def test_single_import_takes_everything_and_warns(new_store, tmp_path):
    store = new_store(mappedFileSizeCommitLog=str(SEGMENT_BYTES))
    write_config(running_broker(tmp_path / "broker", LOG, STARTS[2]), {"orders@g": {0: 1}})
    run = succeed("import_store", store, "--from", tmp_path / "broker")
    assert (run.result["messages"], "latest consumer progress" in run.stderr) == (10, True)
