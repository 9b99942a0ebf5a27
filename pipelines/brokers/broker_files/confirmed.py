"""Find how much of a controller-mode broker's log will survive a failover (docs/rocketmq/store.md 3.6).

The `checkpoint` file has the confirm offset, up to which every in-sync replica has the log. A master that loses its role
truncates later records, so a mirror that had imported them could never continue.
"""

from collections.abc import Mapping, Sequence

from commitlake.pipelines.brokers.broker_files.chain import RecordChain
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.recovery import FlushCheckpoint
from commitlake.pipelines.brokers.broker_files.segments import Segment

# Only a broker in controller mode writes this file, by default to its root directory.
EPOCH_FILE = "epochFileCheckpoint"
# By default, a replica that lags for 15 seconds leaves the in-sync set within 5 more.
ALONE_AFTER_MS = 60_000


def is_controller_mode(directory: BrokerDirectory, conf: Mapping[str, str]) -> bool:
    """Return whether a controller elects this broker's master, according to its settings or else its files."""
    if "enableControllerMode" in conf:
        return conf["enableControllerMode"].strip().lower() == "true"
    return directory.exists(EPOCH_FILE)


def confirmed_end(
    directory: BrokerDirectory,
    segments: Sequence[Segment],
    boundaries: Sequence[int],
    log_end: int,
    queues_end: int,
) -> int:
    """Return the record boundary up to which the log is confirmed.

    A master without in-sync replicas confirms its own writes, but does not update the checkpoint's offset. It is recognized
    by having written for ALONE_AFTER_MS past that offset, and its log is then confirmed as far as it is dispatched.

    Args:
        boundaries: Known record boundaries, which shorten the scan.
        queues_end: Physical offset up to which the consume queues cover the log; -1 without queue files.
    """
    checkpoint = FlushCheckpoint.read(directory)
    confirm_offset = max(checkpoint.confirm_offset, segments[0].start_offset)
    if confirm_offset >= log_end:
        return log_end
    # Replicas acknowledge bytes, so the offset can be inside a record.
    begin = max(at for at in (*boundaries, *(one.start_offset for one in segments)) if at <= confirm_offset)
    for segment in (one for one in segments if one.end_offset > begin):
        with directory.open(segment.path) as file:
            from_at = max(begin - segment.start_offset, 0)
            for piece_at, records in RecordChain(file, segment, from_at, segment.size_bytes).pieces():
                starts = segment.start_offset + piece_at + records.starts
                is_unconfirmed = starts + records.sizes > confirm_offset
                if is_unconfirmed.any():
                    first = int(is_unconfirmed.argmax())
                    confirmed = int(starts[first])
                    if checkpoint.log_ms - int(records.store_timestamp[first]) >= ALONE_AFTER_MS:
                        confirmed = log_end if queues_end < 0 else max(confirmed, queues_end)
                    return min(confirmed, log_end)
    return log_end
