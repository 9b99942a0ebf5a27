"""Decide at which offset a slave's log diverges from its master's, and must be truncated. This module reads no store."""

import shlex
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Protocol

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.store.epochs import LOG_BEGINS, Epoch, Epochs, consistent_point

NEW_SLAVE_ADVICE = "Nothing was changed; give a new directory for --store to create a fresh slave."


@dataclass(frozen=True)
class LogOutline:
    """A log's retained range of bytes, from `start` to `end`, and its leader epochs."""

    uri: str
    start: int
    end: int
    epochs: Epochs


class LogEvidence(Protocol):
    """The facts that have to be read from the two stores. The decision asks only for those that it needs."""

    def record_across(self, offset: int) -> int | None:
        """Return the start of the slave's record that has `offset` inside it, if there is one."""

    def mismatch_before(self, offset: int) -> int | None:
        """Return the start of the slave's last record before `offset` if the master has another, and has not expired it."""

    def differ_from(self, offset: int) -> bool:
        """Return whether the logs differ in their first record at or after `offset`."""

    def master_truncations(self) -> Sequence[int]:
        """Return the offsets at which the master has truncated its own log."""

    def knows_master(self) -> bool:
        """Return whether the slave follows the master, or lists it as a replica."""


@dataclass(frozen=True)
class LogComparison:
    """The logs of a slave and of the master that it is to follow."""

    slave: LogOutline
    master: LogOutline
    evidence: LogEvidence

    def diverging_offset(self) -> int:
        """Return the offset up to which the logs match.

        Raises:
            BadInput: If the logs are unrelated, or diverge without a promotion or truncation that explains it, or before
                the start of the slave's log.
        """
        point = self._offset_by_epochs()
        if difference := self._difference(point):
            point = self._split_brain_offset(point, difference)
        if point < self.slave.start:
            raise BadInput(
                f"{self._both_logs} diverge at byte {point}, before the start of the slave's log at "
                f"{self.slave.start}. {NEW_SLAVE_ADVICE}",
                code="REPLICA_OUT_OF_RANGE",
            )
        return point

    def expect_related(self, point: int) -> None:
        """Raise BadInput if neither a shared record nor replication metadata shows that the stores are related.

        There is no shared record if the master was promoted with an empty log, or everything before `point` has expired.
        """
        if point <= self.master.start and not self.evidence.knows_master():
            raise BadInput(
                f"The stores may be unrelated: the master at {self.master.uri} has no record to compare with this store's "
                f"log before its epoch starts at byte {point}, and the replicas table of {self.slave.uri} does not list "
                f"that master. {NEW_SLAVE_ADVICE}",
                code="LOG_DIVERGED",
            )

    def _offset_by_epochs(self) -> int:
        """Return the offset at which the logs diverge, judging by their leader epochs and the master's truncations."""
        slave, master = self.slave, self.master
        point = consistent_point(slave.epochs, slave.end, master.epochs, master.end)
        if point is None:
            raise BadInput(
                f"{self._both_logs} are unrelated: they share no epoch (slave: {_format_epochs(slave.epochs)}; master: "
                f"{_format_epochs(master.epochs)}). {NEW_SLAVE_ADVICE}",
                code="LOG_DIVERGED",
            )
        if max(master.epochs).epoch < max(slave.epochs).epoch:
            raise BadInput(
                f"The master at {master.uri} has epoch {max(master.epochs).epoch} and the store at {slave.uri} has epoch "
                f"{max(slave.epochs).epoch}, so the store was promoted after that master. Replicate in the other "
                f"direction: `commitlake replicate --store {shlex.quote(master.uri)} --master {shlex.quote(slave.uri)}`.",
                code="STALE_MASTER",
            )
        if self._master_is_later:
            self.expect_related(point)
            return point
        # The master may have truncated an append that the slave had already copied.
        truncations = self._missed_truncations()
        if point < slave.end and not truncations:
            raise self._unexplained_records(point)
        return min([point, *truncations])

    def _missed_truncations(self) -> list[int]:
        """Find the offsets at which the master truncated its own log after the slave had copied the removed records.

        Comparing records distinguishes a truncated master from a restored one, which is shorter but has the same records.
        Truncations before the start of either log cannot be compared; the check of the slave's last record covers those.
        """
        start = max(self.slave.start, self.master.start)
        return [
            offset
            for offset in self.evidence.master_truncations()
            if start <= offset < self.slave.end and self.evidence.differ_from(offset)
        ]

    def _unexplained_records(self, point: int) -> BadInput:
        """Return the error for a slave with records after `point`, although its master has no later epoch."""
        slave, master = self.slave, self.master
        if max(slave.epochs) != max(master.epochs):
            return self._both_promoted(max(slave.epochs), max(master.epochs))
        if self._difference(point) and (shared := self._shared_epoch(point)):
            return self._both_promoted(shared, shared)
        return BadInput(
            f"The slave's log ends at byte {slave.end}, beyond the master's at {master.end}, without a promotion or "
            f"truncation to explain it: {master.uri} is a different store or was restored from a backup. Nothing was "
            f"changed; to keep the slave's records, promote it: `commitlake promote --store {shlex.quote(slave.uri)}`.",
            code="SLAVE_AHEAD",
        )

    def _difference(self, point: int) -> str | None:
        """Compare the slave's last record before `point` with the master's, and describe any mismatch."""
        if (start := self.evidence.record_across(point)) is not None:
            return (
                f"{self._both_logs} diverge at byte {point}, inside the record at byte {start}, so one of them does not "
                f"match its epochs. {NEW_SLAVE_ADVICE}"
            )
        if (start := self.evidence.mismatch_before(point)) is not None:
            return (
                f"The store at {self.slave.uri} has a log of its own: its record at byte {start} differs from that of the "
                f"master at {self.master.uri}. {NEW_SLAVE_ADVICE}"
            )
        return None

    def _split_brain_offset(self, point: int, difference: str) -> int:
        """Return the offset at which both stores were promoted with the same epoch, which explains `difference`.

        Raises:
            BadInput: If no shared epoch explains it, or the master has not been given a higher epoch since.
        """
        shared = self._shared_epoch(point)
        if shared is None:
            raise BadInput(difference, code="LOG_DIVERGED")
        if not self._master_is_later:
            raise self._both_promoted(shared, shared)
        return shared.start_offset

    def _shared_epoch(self, point: int) -> Epoch | None:
        """Return the latest promotion before `point` that both logs have, and up to which they match."""
        shared = [
            each
            for each in self.slave.epochs
            if each in self.master.epochs and LOG_BEGINS < each.start_offset < point
        ]
        return next(
            (each for each in sorted(shared, reverse=True) if not self._difference(each.start_offset)), None
        )

    def _both_promoted(self, own: Epoch, masters: Epoch) -> BadInput:
        return BadInput(
            f"{self._both_logs} diverged because both stores were promoted: epoch {own.epoch} starts at byte "
            f"{own.start_offset} here and at byte {masters.start_offset} there. Nothing was changed. Give the store to "
            f"keep a higher epoch, for example `commitlake promote --store {shlex.quote(self.master.uri)} --epoch "
            f"{own.epoch + 1}`, then replicate it to the other one, whose extra records will move to cut_rows.",
            code="SPLIT_BRAIN",
        )

    @property
    def _master_is_later(self) -> bool:
        return max(self.master.epochs).epoch > max(self.slave.epochs).epoch

    @property
    def _both_logs(self) -> str:
        return f"The logs of {self.slave.uri} and of the master at {self.master.uri}"


def _format_epochs(epochs: Epochs) -> str:
    return ", ".join(f"{each.epoch} from byte {each.start_offset}" for each in epochs)
