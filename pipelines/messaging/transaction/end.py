"""Plan the effects of commit and rollback requests, exactly once each (docs/rocketmq/delay-retry-transaction.md 5.3, 5.4).

An uncommitted message can have several log records, and a request may name any of them. The driver looks up the
transactions of a few requests, and the executors join more with theirs. Both then call `decide_ends`.
"""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any, NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.pandas.types import from_arrow_schema

from commitlake.pipelines.engine.runtime.method_size import split_method
from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.messaging.inputs.requests import missing_message
from commitlake.pipelines.messaging.inputs.values import quoted
from commitlake.pipelines.messaging.transaction.end_decisions import DECIDED, decide_ends, decided_rows
from commitlake.pipelines.messaging.transaction.ending import (
    EndCounts,
    ManyEnds,
    plan_few_ends,
    plan_next_ends,
)
from commitlake.pipelines.messaging.transaction.half_rows import few_halves
from commitlake.pipelines.messaging.transaction.halves import (
    COMMIT,
    ROLLBACK,
    halves,
    settled_before_import,
    settling_claims,
)
from commitlake.pipelines.messaging.transaction.settling import SettlingRun
from commitlake.pipelines.storage.log.backlog import Backlog
from commitlake.pipelines.storage.log.claims import Span, may_be_claimed, spans_of_offsets
from commitlake.pipelines.storage.log.park import immunity_ms, immunity_seconds
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import is_redacted
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.rocketmq.times import FARTHEST_MS
from commitlake.pipelines.storage.store.holes import holes_of_log
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot

# The columns of an end request and their types.
REQUEST_COLUMNS: Mapping[str, str] = {
    "producer_group": "string",
    "physical_offset": "long",
    "message_id": "string",
    "queue_offset": "long",
    "state": "string",
}
REASONS_SHOWN = 20
# The log has no trace of a refused commit, so far more of them are named.
REFUSED_COMMITS_SHOWN = 10_000
# An executor decides about this many requests at a time.
_REQUESTS_PER_GROUP = 20_000
# The columns of an end, and those of a decided request that they come from.
_END_COLUMNS = {
    "source_offset": "newest",
    "order": "request",
    "purpose": "wanted",
    "asked_offset": "asked_offset",
}


class Refusals(NamedTuple):
    """The number of refused requests, the reasons of the first ones, and descriptions of the refused commits."""

    total: int = 0
    reasons: Sequence[str] = ()
    commits: Sequence[str] = ()

    @classmethod
    def of(cls, total: int, first: pa.Table, first_commits: pa.Table) -> Refusals:
        commits = [
            f"{row['unique_key']}, {_describe(row)}" if row["unique_key"] else _describe(row)
            for row in first_commits.to_pylist()
        ]
        return cls(total, [_describe(row) for row in first.to_pylist()], commits)


def _describe(refusal: Mapping[str, Any]) -> str:
    place = "" if refusal["source_offset"] is None else f"message at {refusal['asked_offset']}: "
    return f"{place}{refusal['reason']}"


class EndStep(EndCounts):
    refusals: Refusals | None


def plan_end(
    snapshot: Snapshot,
    requests: DataFrame,
    now_ms: int,
    run: SettlingRun,
    backlog: Backlog[ManyRequests] | None = None,
    limit: int | None = None,
) -> Plan[EndStep]:
    """Plan one append that applies valid commit and rollback requests, in order. See `commit_copies`.

    The last plan's result has the `refusals`. If it has None, another job has changed some decisions between the appends.
    A refused request may then have become valid, so the caller must start again.

    Args:
        requests: Requests joined with their log rows.
        backlog: What the run's previous plan has left.
        limit: About how many transactions an append ends, if not the default.
    """
    if backlog is not None:
        plan = plan_next_ends(snapshot, backlog, now_ms, run.run_id)
        refusals = backlog.selection.refusals() if plan.result["more"] is None else None
        return Plan(plan.writes, {**plan.result, "refusals": refusals})
    checked, few = _checked_requests(snapshot, requests, now_ms), limit or few_halves()
    rows = checked.drop("queue_offset", "append_id").limit(few + 1).toArrow()
    if rows.num_rows > few:
        more = Backlog(ManyRequests(run, now_ms, checked), limit)
        return Plan((), EndStep(committed=0, rolled_back=0, duplicates=0, more=more, refusals=None))
    is_locked = run.locked(snapshot).contain(rows["origin"].fill_null(-1))
    todo, refused = decide_ends(
        _with_transactions(snapshot, checked, rows).append_column("is_locked", is_locked)
    )
    ends = pa.table({name: todo[column] for name, column in _END_COLUMNS.items()})
    plan, commits = (
        plan_few_ends(snapshot, ends, now_ms, run.run_id),
        refused.filter(pc.field("wanted") == COMMIT),
    )
    refusals = Refusals.of(refused.num_rows, refused[:REASONS_SHOWN], commits[:REFUSED_COMMITS_SHOWN])
    return Plan(plan.writes, {**plan.result, "refusals": refusals})


def _checked_requests(snapshot: Snapshot, requests: DataFrame, now_ms: int) -> DataFrame:
    """Compare each commit or rollback request with the log row that it names, and describe its first `violation`.

    Args:
        requests: Requests joined with their log rows. A null `producer_group` or `asked_queue_offset` is not verified.
    """
    properties, immunity, group = F.col("properties"), F.col("immunity"), F.col("stored_group")
    read = {
        "immunity": immunity_seconds(properties),
        "stored_group": property_value(properties, "PGROUP"),
        "unique_key": property_value(properties, "UNIQ_KEY"),
    }
    ends = split_method(requests.where(~F.col("state").eqNullSafe("UNKNOWN")).withColumns(read))
    limit_ms = F.greatest(
        immunity_ms(immunity),
        F.lit(min(snapshot.store.settings["transactionTimeOut"], FARTHEST_MS)).cast("long"),
    )
    is_late = ~F.col("from_check") & immunity.isNotNull() & (F.col("born_timestamp") < now_ms - limit_ms)
    is_end = F.coalesce(F.col("state").isin("COMMIT", "ROLLBACK"), F.lit(False))
    violation = F.coalesce(
        # Request readers validate the state too, but an unrecognized one must never end a transaction.
        F.when(
            ~is_end,
            F.format_string(
                "its state is %s; expected COMMIT or ROLLBACK",
                F.coalesce(quoted(F.col("state")), F.lit("missing")),
            ),
        ),
        missing_message(),  # the remaining checks need the message's row
        F.when(is_redacted(), "it was erased or has expired"),
        F.when(
            F.col("topic") != HALF_TOPIC,
            F.format_string("it is in topic %s and is not a half message", "topic"),
        ),
        F.when(
            F.col("producer_group").isNotNull() & ~F.col("producer_group").eqNullSafe(group),
            F.format_string(
                "its producer group is %s, not %s",
                F.coalesce(quoted(group), F.lit("missing")),
                quoted(F.col("producer_group")),
            ),
        ),
        F.when(
            F.col("asked_queue_offset").isNotNull() & (F.col("asked_queue_offset") != F.col("queue_offset")),
            F.format_string("its queue offset is %d, not %d", "queue_offset", "asked_queue_offset"),
        ),
    )
    return ends.select(
        "request",
        F.when(F.col("state") == "COMMIT", COMMIT)
        .when(F.col("state") == "ROLLBACK", ROLLBACK)
        .alias("wanted"),
        "source_offset",
        "asked_offset",
        "queue_offset",
        "append_id",
        violation.alias("violation"),
        F.coalesce("origin_offset", "source_offset").alias("origin"),
        "due_ms",
        is_late.alias("is_late"),
        "unique_key",
    )


def _with_transactions(snapshot: Snapshot, checked: DataFrame, rows: pa.Table) -> pa.Table:
    """Add to the collected `rows` of `checked` the state of the transactions that they name.

    That is `newest`, the offset of the transaction's newest record, and `settled_as`, which is null while it is open.
    """
    valid, newest = rows.filter(pc.field("violation").is_null()), rows["source_offset"]
    spans, due = spans_of_offsets(valid["source_offset"].to_numpy()), pc.min_max(valid["due_ms"]).as_py()
    if (later := _later_records(snapshot, spans, due["min"], due["max"])) is not None:
        later = later.where(search(np.unique(valid["origin"].to_numpy()), F.col("origin")) >= 0)
        newest = pc.coalesce(_looked_up(rows["origin"], later.toArrow()), newest)
    settled_as, offsets = pa.nulls(rows.num_rows, pa.string()), np.unique(newest.drop_null().to_numpy())
    if len(offsets) and may_be_claimed(snapshot, spans := spans_of_offsets(offsets)):
        claims = settling_claims(snapshot, spans).where(search(offsets, F.col("source_offset")) >= 0)
        settled_as = _looked_up(newest, claims.select("source_offset", "purpose").toArrow())
    if has_imports(snapshot):
        imported = settled_before_import(snapshot, checked).toArrow()
        settled_as = pc.coalesce(settled_as, _looked_up(rows["source_offset"], imported))
    return rows.append_column("newest", newest).append_column("settled_as", settled_as)


def _later_records(
    snapshot: Snapshot, spans: Sequence[Span], first_due_ms: int | None, last_due_ms: int | None
) -> DataFrame | None:
    """Return the `origin` and `newest` offset of the half messages in some ranges that have been appended again.

    Returns None if metadata shows that each record in `spans` is the newest of its message.
    """
    # Appending a message again claims its previous record. That claim outlives the record, unless log files were lost.
    if first_due_ms is None or not (may_be_claimed(snapshot, spans) or holes_of_log(snapshot)):
        return None
    # All records of a half message share its due time, so only that range of `parked` is read.
    is_near = F.col("due_ms").between(first_due_ms, F.lit(last_due_ms))
    later = halves(snapshot, is_near & (F.col("physical_offset") > F.col("origin_offset")))
    by_origin = later.select(F.col("origin_offset").alias("origin"), "physical_offset").groupBy("origin")
    return by_origin.agg(F.max("physical_offset").alias("newest"))


def _looked_up(keys: pa.ChunkedArray, pairs: pa.Table) -> pa.ChunkedArray:
    """Map each key through a table of keys and values. The result is null for a key that the table lacks."""
    return pairs.column(1).take(pc.index_in(keys, pairs.column(0).combine_chunks()))


@dataclass
class ManyRequests(ManyEnds):
    """More requests than the driver takes. `checked` has their `_checked_requests`."""

    checked: DataFrame
    _decided: DataFrame = field(init=False)

    @cached_property
    def _kept(self) -> DataFrame:
        return self.run.scratch.kept(self.checked)

    def decide(self, snapshot: Snapshot) -> DataFrame:
        rows, is_valid = self._kept, F.col("violation").isNull()
        extremes = [
            extreme(F.when(is_valid, F.col(name)))
            for name in ("source_offset", "due_ms")
            for extreme in (F.min, F.max)
        ]
        count, first, last, *due_ms = rows.agg(F.count("*"), *extremes).collect()[0]
        found = _joined_with_transactions(snapshot, rows, [] if first is None else [(first, last)], *due_ms)
        # The requests of one transaction must meet. Those that name none may go anywhere.
        group = F.pmod(F.xxhash64(F.coalesce("origin", "request")), F.lit(count // _REQUESTS_PER_GROUP + 1))
        grouped = found.withColumns(
            {"is_locked": self.run.locked(snapshot).cover(F.col("origin")), "group": group}
        )
        decided = grouped.groupBy("group").applyInArrow(decided_rows, from_arrow_schema(DECIDED))
        self._decided = self.run.scratch.kept(decided)
        todo = self._decided.where(F.col("reason").isNull())
        return todo.select(*(F.col(column).alias(name) for name, column in _END_COLUMNS.items()))

    def refusals(self) -> Refusals | None:
        """Summarize the refused requests. Return None unless every append has followed the same decisions."""
        if self.decisions > 1:
            return None
        refused = self._decided.where(F.col("reason").isNotNull())
        if not (total := refused.count()):
            return Refusals()
        commits = refused.where(F.col("wanted") == COMMIT).orderBy("request").limit(REFUSED_COMMITS_SHOWN)
        return Refusals.of(
            total, refused.orderBy("request").limit(REASONS_SHOWN).toArrow(), commits.toArrow()
        )


def _joined_with_transactions(
    snapshot: Snapshot,
    checked: DataFrame,
    spans: Sequence[Span],
    first_due_ms: int | None,
    last_due_ms: int | None,
) -> DataFrame:
    """Like `_with_transactions`, by joins. The ranges cover the valid requests."""
    rows, newest, settled_as = checked, F.col("source_offset"), F.lit(None).cast("string")
    if (later := _later_records(snapshot, spans, first_due_ms, last_due_ms)) is not None:
        rows, newest = rows.join(later, "origin", "left"), F.coalesce("newest", newest)
        spans = [(spans[0][0], LONG_MAX)]
    rows = rows.withColumn("newest", newest)
    if spans and may_be_claimed(snapshot, spans):
        claims = settling_claims(snapshot, spans).select(F.col("source_offset").alias("newest"), "purpose")
        rows, settled_as = rows.join(claims, "newest", "left"), F.col("purpose")
    if has_imports(snapshot):
        rows = rows.join(settled_before_import(snapshot, checked), "source_offset", "left")
        settled_as = F.coalesce(settled_as, "settled_as")
    return rows.withColumn("settled_as", settled_as).drop("queue_offset", "append_id", "due_ms", "purpose")
