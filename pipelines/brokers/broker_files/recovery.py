"""Find the log end offset that a broker's recovery would choose (docs/rocketmq/store.md 3.5).

Recovery starts at the last segment whose beginning is known to be durable, and verifies records and CRCs up to the first
invalid one. Earlier segments are kept without verification, even if they are corrupt.
"""

import struct
from collections.abc import Mapping, Sequence
from dataclasses import dataclass

from commitlake.pipelines.brokers.broker_files.chain import RecordChain, RecordChecks
from commitlake.pipelines.brokers.broker_files.columns import hosts
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.segments import Segment
from commitlake.pipelines.brokers.broker_files.survey import SegmentSurvey
from commitlake.pipelines.storage.rocketmq.flags import STORE_HOST_IPV6

ABORT = "abort"
CHECKPOINT = "checkpoint"
# The checkpoint may be this far ahead of the flushed data.
CHECKPOINT_SLACK_MS = 3_000
# DLedger checks the entries of its last three files when it starts.
DLEDGER_RECOVERS_FILES = 3


@dataclass(frozen=True)
class RecoveryRules:
    """The broker settings that control recovery."""

    checks: RecordChecks
    index_is_safe: bool

    @classmethod
    def of(cls, conf: Mapping[str, str]) -> RecoveryRules:
        def is_on(name: str, default: bool) -> bool:
            return conf.get(name, str(default)).strip().lower() == "true"

        checks = RecordChecks(
            crc=is_on("checkCRCOnRecover", True), by_property=is_on("forceVerifyPropCRC", False)
        )
        return cls(checks, is_on("messageIndexEnable", True) and is_on("messageIndexSafe", False))

    def checks_of(self, segment: Segment) -> RecordChecks:
        """Return the checks that recovery applies to a segment. DLedger (Raft) segments get no record CRC check."""
        return self.checks if segment.committed_index is None else RecordChecks()


@dataclass(frozen=True)
class FlushCheckpoint:
    """The message timestamps up to which a broker had flushed its log, queues and index; 0 without a checkpoint.

    Attributes:
        confirm_offset: In controller mode, the physical offset up to which all in-sync replicas have the log.
    """

    log_ms: int = 0
    queues_ms: int = 0
    index_ms: int = 0
    confirm_offset: int = 0

    @classmethod
    def read(cls, directory: BrokerDirectory) -> FlushCheckpoint:
        content = directory.read(CHECKPOINT) or b""
        return cls(*struct.unpack_from(">qqq8xq", content.ljust(40, b"\0")))

    @property
    def durable_ms(self) -> int:
        return max(0, min(self.log_ms, self.queues_ms) - CHECKPOINT_SLACK_MS)


def first_recovered(
    directory: BrokerDirectory, segments: Sequence[Segment], rules: RecoveryRules, queues_end: int
) -> int:
    """Return the index of the segment at which recovery starts.

    Args:
        queues_end: Physical offset up to which the consume queues cover the log; -1 without queues.
    """
    if segments[-1].committed_index is not None:
        return _first_with_entries(directory, segments)
    was_aborted = directory.exists(ABORT)
    checkpoint = FlushCheckpoint.read(directory)
    for index in range(len(segments) - 1, 0, -1):
        first = first_record(directory, segments[index], rules.checks)
        if first is None or first.store_timestamp == 0:
            continue
        if rules.index_is_safe and first.store_timestamp > checkpoint.index_ms:
            continue
        if was_aborted and first.store_timestamp <= checkpoint.durable_ms:
            return index
        if not was_aborted and first.physical_offset <= queues_end:
            return index
    return 0


def _first_with_entries(directory: BrokerDirectory, segments: Sequence[Segment]) -> int:
    """Return the index of the segment at which crash recovery of a DLedger (Raft) log starts.

    That is the third-last segment, or an earlier one if its first entry is invalid.
    """
    first, *others = [index for index, one in enumerate(segments) if one.committed_index is not None]
    candidates = [first, *others][: max(len(others) + 2 - DLEDGER_RECOVERS_FILES, 1)]
    sound = (
        index
        for index in reversed(candidates)
        if first_record(directory, segments[index], RecordChecks()) is not None
    )
    return next(sound, first)


@dataclass(frozen=True)
class RecordHeader:
    """Where, when and by which broker a record was stored."""

    physical_offset: int
    store_timestamp: int
    store_host: str


def first_record(directory: BrokerDirectory, segment: Segment, checks: RecordChecks) -> RecordHeader | None:
    """Return the header of a segment's first record, or None if that record is missing or invalid."""
    with directory.open(segment.path) as file:
        # A one-byte range makes the scan stop after the first record.
        chain = RecordChain(file, segment, 0, 1, checks=checks, piece_bytes=64 * 1024)
        for _, fields in chain.pieces():
            host = hosts(fields, fields.store_host_at, STORE_HOST_IPV6)[0].as_py()
            return RecordHeader(int(fields.physical_offset[0]), int(fields.store_timestamp[0]), host)
    return None


@dataclass(frozen=True)
class LogEnd:
    """The end of a recovered log.

    Attributes:
        offset: The log end offset.
        truncation_reason: Why recovery truncated the log here; None if only zeros follow.
        left_out: Why later data cannot be imported yet, such as uncommitted DLedger entries or a write in progress.
    """

    offset: int
    truncation_reason: str | None = None
    left_out: str | None = None

    @property
    def truncated_at(self) -> int | None:
        return None if self.truncation_reason is None else self.offset


def log_end(surveys: Sequence[SegmentSurvey]) -> LogEnd:
    """Find where the valid log ends, given the scan results of its last segments in order."""
    for index, survey in enumerate(surveys):
        later_surveys = surveys[index + 1 :]
        if survey.stopped == "uncommitted":
            return LogEnd(survey.end_offset, left_out=survey.reason)
        if survey.stopped == "blank" and later_surveys:
            continue
        lost = sum(later.records for later in later_surveys)
        is_unwritten = survey.stopped == "blank" or survey.rest_is_zero
        if is_unwritten and all(
            later.stopped == "broken" and later.rest_is_zero and not later.records for later in later_surveys
        ):
            # A blank record in the last file is not part of the log, because a restarted broker overwrites it.
            return LogEnd(survey.end_offset)
        reason = survey.reason or "the segment is full and is not closed by a blank"
        if lost:
            reason += f"; {lost} whole records in later segments follow it"
        return LogEnd(survey.end_offset, reason)
    raise ValueError("a log without segments has no end")


def live_log_end(surveys: Sequence[SegmentSurvey], queues_end: int) -> LogEnd:
    """Determine the end of a log that a broker is still writing.

    Beyond `queues_end`, up to which the broker has dispatched, a torn or invalid record is a write in progress rather
    than corruption. It is left for the next import.
    """
    end = log_end(surveys)
    incomplete = [
        offset
        for offset in (end.truncated_at, *(survey.first_torn for survey in surveys))
        if offset is not None and queues_end <= offset <= end.offset
    ]
    return LogEnd(min(incomplete), left_out="the broker is still writing a record") if incomplete else end
