"""Build commit and rollback requests ("end requests") from files, or from the states that user functions return.

A request has REQUEST_COLUMNS, with `queue_offset` renamed to `asked_queue_offset`, plus its position `request` and the
boolean `from_check`.
"""

import pyarrow as pa
import pyarrow.compute as pc
from pyspark.sql import Column, DataFrame, SparkSession
from pyspark.sql import functions as F

from commitlake.pipelines.messaging.inputs.options import InputOptions
from commitlake.pipelines.messaging.inputs.requests import (
    RequestSource,
    describe_source,
    expect_no_problems,
    read_requests,
)
from commitlake.pipelines.messaging.inputs.values import quoted
from commitlake.pipelines.messaging.transaction.end import REQUEST_COLUMNS
from commitlake.pipelines.messaging.transaction.half_rows import HalfRows, in_spark, is_among
from commitlake.pipelines.messaging.transaction.halves import (
    CHECK,
    CHECK_APPEND_SUFFIX,
    COMMIT,
    DISCARD,
    ROLL,
    ROLLBACK,
    halves,
    settling_claims,
)
from commitlake.pipelines.messaging.transaction.state import TransactionState
from commitlake.pipelines.storage.log.append_ids import is_put_by, near_batches
from commitlake.pipelines.storage.log.claims import spans_of_offsets
from commitlake.pipelines.storage.rocketmq.ascii_case import ascii_upper
from commitlake.pipelines.storage.rocketmq.message_ids import OFFSET_DIGITS, message_id, offset_in_id
from commitlake.pipelines.storage.rocketmq.names import HALF_TOPIC
from commitlake.pipelines.storage.rocketmq.properties import property_value
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.row_filter import EVERY_ROW, RowFilter
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG

STATES = tuple(state.value for state in TransactionState)
# In place of a state: the call has failed, or the table of outcomes has no row for the message.
NO_ANSWER = "NO_ANSWER"
OUTCOME_COLUMNS = {
    "unique_key": "string",
    "transaction_id": "string",
    "message_id": "string",
    "state": "string",
}


def read_end_requests(
    spark: SparkSession, source: RequestSource, options: InputOptions | None = None
) -> DataFrame:
    """Read commit and rollback requests. Raise BadInput for an invalid state or a missing producer group."""
    requests = read_requests(spark, source, REQUEST_COLUMNS, options)
    requests = _validated(
        requests, source, F.when(F.col("producer_group").isNull(), "producer_group is missing")
    )
    return requests.withColumnRenamed("queue_offset", "asked_queue_offset").withColumn(
        "from_check", F.lit(False)
    )


def read_outcomes(
    spark: SparkSession, source: RequestSource, options: InputOptions | None = None
) -> DataFrame:
    """Read transaction outcomes. Raise BadInput for an invalid state or a row that identifies no message."""
    has_no_id = F.coalesce("unique_key", "transaction_id", "message_id").isNull()
    violation = F.when(has_no_id, "an outcome needs one of unique_key, transaction_id or message_id")
    return _validated(read_requests(spark, source, OUTCOME_COLUMNS, options), source, violation)


def _validated(rows: DataFrame, source: RequestSource, violation: Column) -> DataFrame:
    """Normalize `state`, and raise BadInput if it is invalid or `violation` is not null."""
    rows = rows.withColumn("state", ascii_upper(F.trim("state")))
    expect_no_problems(
        rows.select(F.coalesce(_state_violation(), violation).alias("violation")).dropna(),
        describe_source(source),
    )
    return rows


def with_expired_redirected(snapshot: Snapshot, requests: DataFrame) -> DataFrame:
    """Let producers end a transaction by its original message id after retention has moved the message to a new offset.

    The original queue offset has expired too, so it is not verified for these requests.
    """
    log_start = read_log_offsets(snapshot).min_offset
    if not log_start:
        return requests
    survivors = (
        halves(snapshot, (F.col("origin_offset") < log_start) & (F.col("physical_offset") >= log_start))
        .groupBy("origin_offset")
        .agg(F.max("physical_offset").alias("survivor"))
    )
    origin, survivor, given_id = F.col("origin_offset"), F.col("survivor"), F.col("message_id")
    redirected = {
        "physical_offset": F.coalesce(survivor, "physical_offset"),
        "message_id": F.when(offset_in_id(given_id) == origin, _with_offset(given_id, survivor)).otherwise(
            given_id
        ),
        "asked_queue_offset": F.when(survivor.isNull(), F.col("asked_queue_offset")),
    }
    is_requested = F.coalesce("physical_offset", offset_in_id(given_id)) == origin
    return requests.join(survivors, is_requested, "left").withColumns(redirected).select(*requests.columns)


def _with_offset(id_text: Column, offset: Column) -> Column:
    """Replace the physical offset in a message id."""
    return F.concat(
        F.left(id_text, F.length(id_text) - OFFSET_DIGITS), F.lpad(F.hex(offset), OFFSET_DIGITS, "0")
    )


def _state_violation() -> Column:
    """Build a column with an error message if a row's `state` is not a valid transaction state, and null otherwise."""
    is_known = F.coalesce(F.col("state").isin(*STATES), F.lit(False))
    given = F.coalesce(quoted(F.col("state")), F.lit("missing"))
    return F.when(~is_known, F.format_string(f"state is %s; expected one of {', '.join(STATES)}", given))


def states_by_outcomes(snapshot: Snapshot, records: DataFrame, outcomes: DataFrame) -> DataFrame:
    """Look up half records in the user's table of transaction outcomes.

    Returns the rows of `Answers`. A record gets the `state` of its first COMMIT or ROLLBACK row, or else UNKNOWN if it
    has a row.

    An UNKNOWN answer stores the message again under a new message id, so an outcome may use the id of any of its records.
    """
    earlier = (
        settling_claims(snapshot)
        .where(F.col("purpose").isin(CHECK, ROLL))
        .groupBy("origin_offset")
        .agg(F.collect_list("source_offset").alias("earlier_offsets"))
    )
    offsets = F.concat(F.array("physical_offset", "origin_offset"), F.coalesce("earlier_offsets", F.array()))
    message_ids = _identifiers(
        property_value(F.col("properties"), "UNIQ_KEY"),
        property_value(F.col("properties"), "__transactionId__"),
        F.transform(offsets, lambda offset: _with_offset(F.col("id"), offset)),
    )
    outcome_ids = _identifiers(
        F.col("unique_key"), F.col("transaction_id"), F.array(ascii_upper("message_id"))
    )
    preference = F.when(F.col("state").isNotNull(), F.struct(F.col("state") == "UNKNOWN", "request"))
    return (
        records.withColumns(
            {"id": message_id(), "origin_offset": F.coalesce("origin_offset", "physical_offset")}
        )
        .join(earlier, "origin_offset", "left")
        .select(F.col("physical_offset").alias("source_offset"), "origin_offset", "append_seq", message_ids)
        .join(outcomes.select("request", "state", outcome_ids), "identifier", "left")
        .groupBy("source_offset", "origin_offset", "append_seq")
        .agg(F.coalesce(F.min_by("state", preference), F.lit(NO_ANSWER)).alias("state"))
    )


def _identifiers(unique_key: Column, transaction_id: Column, message_ids: Column) -> Column:
    """Explode a message's ids into one join key, `identifier`. Joining on an OR of them would compare all row pairs."""
    keys = F.array(F.concat(F.lit("key:"), unique_key), F.concat(F.lit("transaction:"), transaction_id))
    ids = F.transform(message_ids, lambda each: F.concat(F.lit("id:"), each))
    return F.explode(F.concat(keys, ids)).alias("identifier")


def requests_by_states(spark: SparkSession, states: HalfRows, from_check: bool) -> DataFrame | None:
    """Convert `physical_offset` and `state` pairs to commit and rollback requests. None if the driver has only UNKNOWN."""
    known = states.filter(~is_among(states, "state", [TransactionState.UNKNOWN.value]))
    if isinstance(known, pa.Table) and not known.num_rows:
        return None
    return in_spark(spark, known).select(
        F.col("physical_offset").alias("request"),
        "physical_offset",
        "state",
        F.lit(None).cast("string").alias("message_id"),
        F.lit(None).cast("string").alias("producer_group"),
        F.lit(None).cast("long").alias("asked_queue_offset"),
        F.lit(from_check).alias("from_check"),
    )


def open_halves_of(snapshot: Snapshot, batch_id: str, within: RowFilter = EVERY_ROW) -> DataFrame:
    """Return the original log rows of a put's transactional messages whose transactions are still open."""
    put = _halves_of(snapshot, batch_id, within).where(has_content())
    return put.join(_ends(snapshot), "physical_offset", "left_anti")


def outcomes_of(snapshot: Snapshot, batch_id: str) -> DataFrame:
    """Return how each of a put's transactional messages has ended.

    The columns are `physical_offset`, `unique_key`, `ended_as` (null if the message is open) and `was_checked`.
    """
    put = _halves_of(snapshot, batch_id, near_batches(batch_id))
    return put.join(_ends(snapshot), "physical_offset", "left").select(
        "physical_offset",
        property_value(F.col("properties"), "UNIQ_KEY").alias("unique_key"),
        F.coalesce("ended_as", F.when(~has_content(), DISCARD)).alias("ended_as"),
        F.coalesce("was_checked", F.lit(False)).alias("was_checked"),
    )


def with_checked_rollbacks(snapshot: Snapshot, outcomes: pa.Table) -> pa.Table:
    """Set `was_checked` in the rows of `outcomes_of` that their first check rolled back, which left no other record."""
    rolled_back = outcomes.filter(pc.field("ended_as") == ROLLBACK).column("physical_offset")
    if not len(rolled_back):
        return outcomes
    ends = snapshot.read(COMMITLOG, RowFilter({"source_offset": spans_of_offsets(rolled_back.to_numpy())}))
    by_check = ends.where(F.col("append_id").endswith(CHECK_APPEND_SUFFIX)).select("source_offset").toArrow()
    is_by_check = pc.is_in(outcomes.column("physical_offset"), by_check.column(0).combine_chunks())
    was_checked = pc.or_(outcomes.column("was_checked"), is_by_check)
    return outcomes.drop_columns("was_checked").append_column("was_checked", was_checked)


def _halves_of(snapshot: Snapshot, batch_id: str, within: RowFilter) -> DataFrame:
    return snapshot.read_in_tasks(COMMITLOG, within).where(
        is_put_by(batch_id) & (F.col("topic") == HALF_TOPIC)
    )


def _ends(snapshot: Snapshot) -> DataFrame:
    """Return the commits, rollbacks and discards by the `physical_offset` of each message's first record.

    Status checks and retention append a half message again, so an end may refer to any of its records.
    """
    ends = settling_claims(snapshot).where(F.col("purpose").isin(COMMIT, ROLLBACK, DISCARD))
    return ends.select(
        F.col("origin_offset").alias("physical_offset"),
        F.col("purpose").alias("ended_as"),
        (F.col("source_offset") != F.col("origin_offset")).alias("was_checked"),
    )
