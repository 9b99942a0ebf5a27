"""Plan commits and rollbacks of transactions, exactly once each (docs/rocketmq/delay-retry-transaction.md 5.3 to 5.5).

A commit atomically appends the message to its target topic and an end marker (RocketMQ's "op message"). A rollback appends
only the marker. An uncommitted message can have several log records, and a request may name any of them.
"""

from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any, TypedDict

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.method_size import split_method
from commitlake.pipelines.engine.spark_internals.catalyst import search
from commitlake.pipelines.messaging.inputs.requests import missing_message
from commitlake.pipelines.messaging.inputs.values import quoted
from commitlake.pipelines.messaging.transaction.batch_locks import BatchLeases, locked_ranges
from commitlake.pipelines.messaging.transaction.end_decisions import decide_ends
from commitlake.pipelines.messaging.transaction.halves import (
    COMMIT,
    ROLLBACK,
    halves,
    settled_before_import,
    settling_claims,
)
from commitlake.pipelines.messaging.unique.commits import repeated_commits
from commitlake.pipelines.storage.log.claims import MARK, SETTLE, may_be_claimed, spans_of_offsets
from commitlake.pipelines.storage.log.copies import (
    MAX_COPIES_PER_APPEND,
    CopyPlan,
    copies_of,
    kept_body_bytes,
    plan_copies,
)
from commitlake.pipelines.storage.log.park import immunity_ms, immunity_seconds, target_queue
from commitlake.pipelines.storage.rocketmq.flags import (
    BORN_HOST_IPV6,
    COMMITTED,
    STORE_HOST_IPV6,
    TRANSACTION_BITS,
)
from commitlake.pipelines.storage.rocketmq.imported import has_imports
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC, OP_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import is_redacted
from commitlake.pipelines.storage.rocketmq.settings import Settings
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


def _with_transactions(snapshot: Snapshot, checked: DataFrame) -> pa.Table:
    """Collect the checked requests, which came from the driver, with the state of the transactions that they name.

    Adds `newest`, the offset of the transaction's newest record, and `settled_as`, which is null while it is open.
    """
    rows = checked.drop("queue_offset", "append_id").toArrow()
    later = _later_records(snapshot, rows.filter(pc.field("violation").is_null()))
    newest = pc.coalesce(_looked_up(rows["origin"], later), rows["source_offset"])
    settled_as, offsets = pa.nulls(rows.num_rows, pa.string()), np.unique(newest.drop_null().to_numpy())
    if len(offsets) and may_be_claimed(snapshot, spans := spans_of_offsets(offsets)):
        claims = settling_claims(snapshot, spans).where(search(offsets, F.col("source_offset")) >= 0)
        settled_as = _looked_up(newest, claims.select("source_offset", "purpose").toArrow())
    if has_imports(snapshot):
        imported = settled_before_import(snapshot, checked).toArrow()
        settled_as = pc.coalesce(settled_as, _looked_up(rows["source_offset"], imported))
    return rows.append_column("newest", newest).append_column("settled_as", settled_as)


def _later_records(snapshot: Snapshot, valid: pa.Table) -> pa.Table:
    """Return the first and the newest offset of each requested half message that has been appended again.

    The result may omit a message whose requested record is its newest.
    """
    origins, due = np.unique(valid["origin"].to_numpy()), pc.min_max(valid["due_ms"]).as_py()
    # Appending a message again claims its previous record. That claim outlives the record, unless log files were lost.
    spans = spans_of_offsets(valid["source_offset"].to_numpy())
    if due["min"] is None or not (may_be_claimed(snapshot, spans) or holes_of_log(snapshot)):
        return valid.select(["origin", "source_offset"])[:0]
    origin = F.col("origin_offset")
    # All records of a half message share its due time, so only that range of `parked` is read.
    is_near = F.col("due_ms").between(due["min"], due["max"])
    later = halves(snapshot, is_near & (F.col("physical_offset") > origin) & (search(origins, origin) >= 0))
    return later.groupBy("origin_offset").agg(F.max("physical_offset")).toArrow()


def _looked_up(keys: pa.ChunkedArray, pairs: pa.Table) -> pa.ChunkedArray:
    """Map each key through a table of keys and values. The result is null for a key that the table lacks."""
    return pairs.column(1).take(pc.index_in(keys, pairs.column(0).combine_chunks()))


class EndStep(TypedDict):
    committed: int
    rolled_back: int
    duplicates: int
    refused: int
    reasons: list[str]
    refused_commits: list[str]
    more: bool


def plan_end(
    snapshot: Snapshot,
    requests: DataFrame,
    now_ms: int,
    append_id: str,
    limit: int = MAX_COPIES_PER_APPEND // 2,
    ended_before: BatchLeases | None = None,
) -> Plan[EndStep]:
    """Plan the append that applies up to `limit` valid commit and rollback requests, in order.

    The plan's result has the counts `committed`, `rolled_back` and `refused`, the first rejection `reasons`,
    descriptions of the `refused_commits`, and `more`.

    Args:
        append_id: The run id.
        ended_before: The `ended_leases` from before the states were looked up. A put since then makes a rollback stale.
    """
    locked = locked_ranges(snapshot, append_id, ended_before)
    rows = _with_transactions(snapshot, _checked_requests(snapshot, requests, now_ms))
    todo, refused = decide_ends(rows.append_column("is_locked", locked.contain(rows["origin"].fill_null(-1))))
    commits = refused.filter(pc.field("wanted") == COMMIT)[:REFUSED_COMMITS_SHOWN]
    refused_commits = [
        f"{row['unique_key']}, {_describe(row)}" if row["unique_key"] else _describe(row)
        for row in commits.to_pylist()
    ]
    chosen = pa.table(
        {
            "source_offset": todo["newest"],
            "order": todo["request"],
            "purpose": todo["wanted"],
            "asked_offset": todo["asked_offset"],
        }
    )
    planned = plan_ending_rows(snapshot, chosen[:limit], now_ms, append_id)
    committed, rolled_back = count_ends(planned)
    return Plan(
        planned.writes,
        {
            "duplicates": planned.duplicates,
            "committed": committed,
            "rolled_back": rolled_back,
            "refused": refused.num_rows,
            "reasons": [_describe(row) for row in refused[:REASONS_SHOWN].to_pylist()],
            "refused_commits": refused_commits,
            "more": chosen.num_rows > limit,
        },
    )


def _describe(refusal: Mapping[str, Any]) -> str:
    place = "" if refusal["source_offset"] is None else f"message at {refusal['asked_offset']}: "
    return f"{place}{refusal['reason']}"


@dataclass(frozen=True)
class EndingPlan(CopyPlan):
    """The append that ends transactions. `duplicates` counts the commits whose unique topic already has their key."""

    duplicates: int = 0


def plan_ending_rows(snapshot: Snapshot, ends: pa.Table, now_ms: int, append_id: str) -> EndingPlan:
    """Plan the append that ends open transactions. A commit that a unique topic counts as a repeat gets only its marker.

    Args:
        ends: One row per transaction: `source_offset` (of its newest record), `order`, `purpose` (COMMIT or ROLLBACK) and
            `asked_offset`.
    """

    planned = _plan_rows(snapshot, ends, pa.array([], pa.int64()), now_ms, append_id)
    commits = ends.filter(pc.field("purpose") == COMMIT)
    if repeats := repeated_commits(snapshot, commits, planned.log_offsets, now_ms):
        planned = _plan_rows(snapshot, ends, repeats, now_ms, append_id)
    return EndingPlan(**vars(planned), duplicates=len(repeats))


def _plan_rows(
    snapshot: Snapshot, ends: pa.Table, repeats: pa.Array, now_ms: int, append_id: str
) -> CopyPlan:
    has_message = (pc.field("purpose") == COMMIT) & ~pc.field("source_offset").isin(repeats)

    def rows_of(is_chosen: pc.Expression, rank: int, claim: str) -> pa.Table:
        rows = ends.filter(is_chosen)
        ranks = pa.repeat(pa.scalar(rank, pa.int32()), rows.num_rows)
        return rows.append_column("rank", ranks).append_column("claim", pa.repeat(claim, rows.num_rows))

    chosen = pa.concat_tables(
        [rows_of(has_message, 0, SETTLE), rows_of(has_message, 1, MARK), rows_of(~has_message, 1, SETTLE)]
    )
    settings = snapshot.store.settings
    return plan_copies(snapshot, chosen, lambda rows: ending_rows(rows, now_ms, settings), now_ms, append_id)


def count_ends(planned: EndingPlan) -> tuple[int, int]:
    """Count the commits and the rollbacks of a plan. A commit has two rows, or as a repeat only its marker."""
    return (planned.rows_by_purpose.get(COMMIT, 0) + planned.duplicates) // 2, planned.rows_by_purpose.get(
        ROLLBACK, 0
    )


def ending_rows(rows: DataFrame, now_ms: int, settings: Settings) -> DataFrame:
    """Build the log rows that end transactions: the committed message, and RocketMQ's end marker (op message).

    They have `rank` 0 and 1 respectively. See docs/rocketmq/delay-retry-transaction.md 0.5 and 5.5.

    Args:
        rows: Half messages with `order`, `purpose`, `claim`, `rank` and `asked_offset`, the offset in the request.
    """
    is_mark = F.col("rank") == 1
    topic, queue_id = target_queue(F.col("properties"))
    mark = F.encode(F.concat(F.col("queue_offset").cast("string"), F.lit(",")), "UTF-8")
    hosts = (BORN_HOST_IPV6 | STORE_HOST_IPV6) if settings.store_host.startswith("[") else 0
    own_host = F.lit(settings.store_host)

    def of_mark(mark: Column, message: Column) -> Column:
        return F.when(is_mark, mark).otherwise(message)

    return copies_of(
        rows,
        {
            "topic": of_mark(F.lit(OP_TOPIC), topic),
            "queue_id": of_mark(F.col("queue_id"), queue_id),
            "flag": of_mark(F.lit(0), F.col("flag")),
            "sys_flag": of_mark(
                F.lit(hosts), F.col("sys_flag").bitwiseAND(~TRANSACTION_BITS).bitwiseOR(F.lit(COMMITTED))
            ),
            "born_timestamp": of_mark(F.lit(now_ms), F.col("born_timestamp")),
            "born_host": of_mark(own_host, F.col("born_host")),
            "store_host": of_mark(own_host, F.col("store_host")),
            "reconsume_times": of_mark(F.lit(0), F.col("reconsume_times")),
            "prepared_transaction_offset": of_mark(F.lit(0), F.col("asked_offset")),
            "properties": of_mark(F.lit("TAGS\x01d\x02WAIT\x01true\x02"), F.col("properties")),
            "body": of_mark(mark, F.col("body")),
            "body_bytes": of_mark(F.octet_length(mark), kept_body_bytes()),
        },
    )
