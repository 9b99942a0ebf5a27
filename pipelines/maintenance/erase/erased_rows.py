"""Turn recorded erasures into scrubs: those for the current tables, and the wider ones for replaced files."""

from collections.abc import Sequence
from dataclasses import dataclass
from functools import cached_property

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.targets.remainders import valid_remainders
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.erase.journal import Erasure, rows_of
from commitlake.pipelines.maintenance.erase.leftovers import has_expired_messages, is_erased_by_row
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.scrubs import Scrub, failures_scrub, log_scrub, scrubs_beside_log
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.rocketmq.redaction import (
    ERASED_MARK,
    EXPIRED_MARK,
    has_content,
    is_expired_early,
)
from commitlake.pipelines.storage.store.holes import holes_of_log, touches_a_hole
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import (
    COMMITLOG,
    CUT_ROWS,
    ERASURES,
    FAILURES,
    MATERIALIZED_TABLES,
    MESSAGE_INDEX,
    PARKED,
    REMAINDERS,
)


@dataclass(frozen=True)
class TargetRows:
    """The `physical_offset` of a target's erased messages, and the rows of `remainders` for those that have one."""

    offsets: RowSet
    remainders: DataFrame | None

    @property
    def whole(self) -> RowSet:
        """The messages of which the target keeps no row."""
        if self.remainders is None:
            return self.offsets
        return RowSet.of(self.offsets.rows.join(self.remainders, "physical_offset", "left_anti"))


@dataclass(frozen=True)
class ErasedRows:
    """The rows that some erasures list. Each property reads the store when it is first used."""

    store: StoreTables
    erasures: Sequence[Erasure]

    @cached_property
    def listed(self) -> RowSet:
        """Their rows of `erasures`."""
        return RowSet.of(rows_of(self.store.snapshot(), self.erasures))

    @cached_property
    def offsets(self) -> RowSet:
        """The offsets of the listed records that are in this store's log, and of their originals.

        A listed offset alone proves nothing, because a truncation may have given it to another message.
        """
        both = F.array("physical_offset", F.coalesce("origin_offset", "physical_offset"))
        return RowSet.of(self.in_log().select(F.explode(both).alias("physical_offset")).distinct())

    def in_target(self, target: Target) -> TargetRows:
        """Return the messages whose rows a target must lose: the listed ones that are or were in this log."""
        snapshot, found_in, offset = self.store.snapshot(), F.col("found_in"), F.col("physical_offset")
        listed = self.listed.rows.where(F.col("topic").isin(*target.topics))
        records = self.in_log().select(*IDENTITY)
        if self.expired_below or holes_of_log(snapshot):
            is_gone = (offset < self.expired_below) | touches_a_hole(snapshot, offset, offset + 1)
            truncated = snapshot.read(ERASURES).where(found_in == CUT_ROWS.name).select(*IDENTITY)
            gone = listed.where((found_in == COMMITLOG.name) & is_gone).select(*IDENTITY)
            records = records.union(gone.join(truncated, list(IDENTITY), "left_anti"))
        offsets, remainders = records.select(offset), valid_remainders(snapshot)
        if remainders is not None:
            remainders = remainders.join(records, list(IDENTITY), "left_semi")
        if not is_erased_by_row(target):
            expired = listed.where(found_in == MATERIALIZED_TABLES.name).select(offset)
            offsets = offsets.union(expired).union(self.offsets.rows)
            if remainders is not None:
                remainders = remainders.join(expired, "physical_offset", "left_anti")
        if remainders is not None and (remainders := remainders.localCheckpoint()).isEmpty():
            remainders = None
        return TargetRows(RowSet.of(offsets), remainders)

    @property
    def system_ms(self) -> int:
        """The system time of the latest of the erasures."""
        return max(erasure.system_ms for erasure in self.erasures)

    def in_log(self) -> DataFrame:
        """Return the listed records from the log's current version."""
        return self.listed.among(self.store.snapshot().read(COMMITLOG), IDENTITY)

    def log_scrub(self) -> Scrub:
        """Return the scrub that redacts the listed records."""
        return log_scrub(self.listed, ERASED_MARK)

    def other_scrubs(self) -> list[Scrub]:
        """Return the scrubs of the other tables."""
        return scrubs_beside_log(self.offsets, self.listed, self.system_ms)

    def with_expired(self, scrub: Scrub) -> Scrub:
        """Extend a scrub to the keys of expired messages, which a large derived file keeps for a while after retention."""
        is_keyed = scrub.table in (MESSAGE_INDEX, PARKED) and self.expired_below > 0
        return scrub.or_where(F.col("physical_offset") < self.expired_below) if is_keyed else scrub

    def expired_failures(self) -> list[Scrub]:
        """Return the scrub, if any, of failure texts whose message has no record left that the predicate could see."""
        snapshot, offset = self.store.snapshot(), F.col("physical_offset")
        if (
            not self.store.has_table(FAILURES)
            or snapshot.is_empty(FAILURES)
            or not has_expired_messages(snapshot)
        ):
            return []
        log = snapshot.read(COMMITLOG)
        failed = snapshot.read(FAILURES).select(F.col("origin_offset").alias("physical_offset")).distinct()
        early = failed.join(log.where(is_expired_early()), "physical_offset", "left_semi")
        copied = log.where(has_content()).select(F.col("origin_offset").alias("physical_offset"))
        expired = failed.where(offset < self.expired_below).union(early)
        unseen = RowSet.of(expired.join(copied.dropna(), "physical_offset", "left_anti"))
        return [failures_scrub(unseen)] if unseen.count else []

    @cached_property
    def unreadable(self) -> RowSet:
        """The offsets of the listed records, and of those that may have expired early before the predicate saw them."""
        searched_to = max(erasure.log_end_offset for erasure in self.erasures)
        expired = self.store.snapshot().read(COMMITLOG).where(is_expired_early())
        frames = (self.listed.rows, self.offsets.rows, expired.where(F.col("physical_offset") < searched_to))
        first, *others = (rows.select("physical_offset") for rows in frames)
        return RowSet.of(first.union(others[0]).union(others[1]).where("physical_offset IS NOT NULL"))

    def old_file_scrubs(self) -> list[Scrub]:
        """Return scrubs that find the replaced files to delete.

        The predicate never saw messages that had expired or were lost, so files that still hold such messages go too.
        """
        offset, below = F.col("physical_offset"), self.expired_below
        is_gone = (offset < below) | touches_a_hole(self.store.snapshot(), offset, offset + 1)
        log = log_scrub(self.unreadable, EXPIRED_MARK, ["physical_offset"]).or_where(is_gone & has_content())
        wider = {
            MESSAGE_INDEX.name: is_gone,
            PARKED.name: is_gone,
            FAILURES.name: F.col("origin_offset") < below,
            REMAINDERS.name: F.col("body").isNotNull() & F.lit(has_expired_messages(self.store.snapshot())),
        }
        others = scrubs_beside_log(self.unreadable, self.listed, self.system_ms)
        return [
            log,
            *(each.or_where(wider[each.table.name]) if each.table.name in wider else each for each in others),
        ]

    @cached_property
    def expired_below(self) -> int:
        """The offset below which messages are no longer in the log, and existed when the predicate ran."""
        log_start = read_unverified_log_offsets(self.store.snapshot()).min_offset
        return min(log_start, max(erasure.log_end_offset for erasure in self.erasures))
