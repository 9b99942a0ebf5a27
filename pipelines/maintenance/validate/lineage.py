"""Check the due times of pending messages, and the links from deliveries and retries to their original messages.

The rules are in docs/rocketmq/delay-retry-transaction.md 0.
"""

from functools import reduce
from operator import or_

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.validate.invariant import (
    Invariant,
    InvariantCheck,
    PassedCheck,
    check,
    missing_columns,
    record,
    violation,
)
from commitlake.pipelines.maintenance.validate.scope import Scope
from commitlake.pipelines.storage.encodings.cancel_claims import CANCEL
from commitlake.pipelines.storage.log.claims import MARK, SETTLE, in_spans, spans_of
from commitlake.pipelines.storage.log.park import HAS_DUE_TIME, is_parking_topic, level_delay_ms
from commitlake.pipelines.storage.rocketmq.imported import is_imported
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, RETRY_PREFIX, SCHEDULE_TOPIC, TIMER_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.rocketmq.times import clamp_time
from commitlake.pipelines.storage.store.holes import is_in_a_hole
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.row_filter import one_of
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

DUE = Invariant("due", "each parked message has a due time", "critical")
NOT_DUE = Invariant("not_due", "only messages in parking topics have a due time", "warning")

HAS_LINEAGE = Invariant(
    "has_lineage", "each re-appended message has a source, origin, purpose and claim", "critical"
)
SOURCE = Invariant("source", "each re-appended message's source is earlier in the log", "critical")
ORIGIN = Invariant("origin", "each re-appended message has the origin of its source", "warning")
ONCE = Invariant("once", "each claim on a record is unique", "critical")
CLAIM_FITS = Invariant("claim_fits", "each claim matches its record's purpose", "warning")
SETTLES = Invariant("settles", "only parked messages are settled", "warning")
NOT_EARLY = Invariant("not_early", "no message but a retry is delivered before it is due", "warning")
OF_COPIES = (HAS_LINEAGE, SOURCE, ORIGIN, ONCE, CLAIM_FITS, SETTLES, NOT_EARLY)

# The claims allowed for each purpose. A trailing colon marks a prefix.
CLAIMS_OF_PURPOSES = {
    "deliver": (SETTLE,),
    "hop": (SETTLE,),
    "roll": (SETTLE,),
    "check": (SETTLE,),
    "commit": (SETTLE, MARK),
    "rollback": (SETTLE,),
    "discard": (SETTLE,),
    "retry": ("group:",),
    "dead_letter": ("group:", SETTLE),
    "redrive": ("redrive:",),
    "revive": ("revive:",),
    CANCEL: (CANCEL, f"{CANCEL}:", SETTLE),
}
LINEAGE = ("source_offset", "origin_offset", "purpose", "claim")
_IN_PARKING_TOPIC = one_of("topic", (SCHEDULE_TOPIC, TIMER_TOPIC, HALF_TOPIC))


def waiting_records(snapshot: Snapshot, scope: Scope) -> InvariantCheck | PassedCheck:
    """Check that records in the delay, timer and transaction system topics have a due time, and that no others do."""
    if not (snapshot.may_have(COMMITLOG, _IN_PARKING_TOPIC) or snapshot.may_have(COMMITLOG, HAS_DUE_TIME)):
        return PassedCheck("parked", (DUE, NOT_DUE))
    is_parked, has_due = is_parking_topic(F.col("topic")), F.col("due_ms").isNotNull()
    # A timer record without TIMER_OUT_MS stalls a broker's timer. Once imported, it is simply never due.
    is_slotless = (
        (F.col("topic") == TIMER_TOPIC)
        & is_imported()
        & property_value(F.col("properties"), "TIMER_OUT_MS").isNull()
    )
    return check(
        "parked",
        scope.of(snapshot.read(COMMITLOG)).where(is_parked | has_due),
        F.col("physical_offset"),
        {
            DUE: F.when(
                is_parked & ~is_slotless,
                violation(has_due, F.format_string("%s has no due time", record())),
            ),
            NOT_DUE: violation(
                is_parked,
                F.format_string("%s is due at %d, but is in an ordinary topic", record(), "due_ms"),
            ),
        },
    )


def reappended_records(snapshot: Snapshot, scope: Scope, settings: Settings) -> InvariantCheck | PassedCheck:
    """Check that each delivery, retry or commit record points to a valid original message and is not a duplicate."""
    log = snapshot.read(COMMITLOG).drop("body", "properties")
    rows = scope.of(log).where(reduce(or_, [F.col(name).isNotNull() for name in LINEAGE]))
    if rows.select("physical_offset").isEmpty():
        return PassedCheck("lineage", OF_COPIES)
    spans = spans_of(rows.where(F.col("source_offset").isNotNull()))
    source = F.struct(
        "topic",
        "queue_id",
        "due_ms",
        "append_id",
        F.coalesce("origin_offset", "physical_offset").alias("origin_offset"),
    )
    sources = (
        log.where(in_spans("physical_offset", spans))
        .groupBy(F.col("physical_offset").alias("source_offset"))
        # Pick deterministically among duplicate records, which the log suite reports.
        .agg(F.min(source).alias("source"))
    )
    claimants = (
        log.where(in_spans("source_offset", spans) & F.col("claim").isNotNull())
        .groupBy("source_offset", "claim")
        .agg(F.min("physical_offset").alias("first_claimant"))
    )
    joined = rows.join(sources, "source_offset", "left").join(claimants, ["source_offset", "claim"], "left")
    is_lost = is_in_a_hole(snapshot, F.col("source_offset"), F.col("source_offset") + 1)
    violations = _violations(read_unverified_log_offsets(snapshot).min_offset, is_lost, settings)
    return check("lineage", joined, F.col("physical_offset"), violations)


def _violations(log_start: int, is_lost: Column, settings: Settings) -> dict[Invariant, Column]:
    source_offset, source = F.col("source_offset"), F.col("source")
    exists = source.isNotNull()
    is_settling = F.col("claim") == SETTLE
    purpose = F.col("purpose")
    return {
        HAS_LINEAGE: missing_columns(LINEAGE),
        SOURCE: F.when(
            source_offset.isNotNull(),
            F.coalesce(
                violation(
                    source_offset < F.col("physical_offset"),
                    F.format_string(
                        "%s has its source at byte %d, which is not before it", record(), source_offset
                    ),
                ),
                violation(
                    # A source may have expired, or be lost.
                    exists | (source_offset < log_start) | is_lost,
                    F.format_string(
                        "%s has its source at byte %d, where no record starts", record(), source_offset
                    ),
                ),
            ),
        ),
        ORIGIN: F.when(
            exists,
            violation(
                F.col("origin_offset") == F.col("source.origin_offset"),
                F.format_string(
                    "%s has its origin at byte %d; its source has it at %d",
                    record(),
                    "origin_offset",
                    "source.origin_offset",
                ),
            ),
        ),
        ONCE: F.when(
            F.col("claim").isNotNull() & source_offset.isNotNull(),
            violation(
                F.col("physical_offset") == F.col("first_claimant"),
                F.format_string(
                    "%s repeats the claim %s on the record at byte %d, first made by the record at byte %d",
                    record(),
                    "claim",
                    source_offset,
                    "first_claimant",
                ),
            ),
        ),
        CLAIM_FITS: F.when(
            purpose.isNotNull() & F.col("claim").isNotNull(),
            violation(
                _claim_fits(), F.format_string("%s has purpose %s but claim %s", record(), purpose, "claim")
            ),
        ),
        SETTLES: F.when(
            is_settling & exists,
            violation(
                F.col("source.due_ms").isNotNull(),
                F.format_string(
                    "%s settles the record at byte %d, which was never parked", record(), source_offset
                ),
            ),
        ),
        NOT_EARLY: F.when(
            # `redrive` delivers a pending retry at once.
            purpose.isin("deliver", "hop")
            & F.col("source.due_ms").isNotNull()
            & ~F.col("topic").startswith(RETRY_PREFIX),
            violation(
                (F.col("store_timestamp") >= F.col("source.due_ms")) | _is_too_far(settings),
                F.format_string(
                    "%s was stored at %d; its source was due at %d",
                    record(),
                    "store_timestamp",
                    "source.due_ms",
                ),
            ),
        ),
    }


def _claim_fits() -> Column:
    def matches(claim: str) -> Column:
        return F.col("claim").startswith(claim) if claim.endswith(":") else F.col("claim") == claim

    fitting = [
        (F.col("purpose") == purpose) & reduce(or_, map(matches, claims))
        for purpose, claims in CLAIMS_OF_PURPOSES.items()
    ]
    return reduce(or_, fitting)


def _is_too_far(settings: Settings) -> Column:
    """Match deliveries of imported messages whose remaining wait was longer than their delay level allows.

    Like a broker, the store delivers such messages before their due time.
    """
    delay = level_delay_ms(F.try_add("source.queue_id", F.lit(1)), settings.delay_levels_ms)
    is_scheduled = F.col("source.topic") == SCHEDULE_TOPIC
    stored = clamp_time(F.col("store_timestamp"))
    return is_scheduled & is_imported("source.append_id") & (F.col("source.due_ms") > stored + delay)
