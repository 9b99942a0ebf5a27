"""Name the places outside the store that may hold erased messages, which only the user can clean."""

import re
from collections.abc import Iterator

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.targets.registry import all_registrations, own_registrations
from commitlake.pipelines.maintenance.erase.predicate import Predicate
from commitlake.pipelines.reading.query.fronts import offsets_with_fronts
from commitlake.pipelines.storage.log.append_ids import INBOX_PREFIX, TRACE_PREFIX
from commitlake.pipelines.storage.log.ingestions import BATCH
from commitlake.pipelines.storage.rocketmq.imported import IMPORT_PREFIX, is_imported
from commitlake.pipelines.storage.rocketmq.upstream import is_archived
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.row_filter import starts_with
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import (
    COMMITLOG,
    INGESTIONS,
    KEY_POSITIONS,
    PUBLISH_POSITIONS,
    REMAINDERS,
)

MAX_NAMED = 10
_INPUT_ROWS = r":\d+-\d+$"
# The batches with these ids have no input that their id could help to find.
_GENERATED_ID = rf"\A({IMPORT_PREFIX}|{TRACE_PREFIX}|(inbox|stdin|dataframe|cancel)-[0-9a-f]{{32}}\z)"
_NOT_IN_REMAINDERS = re.compile(r"\b(keys|unique_key|properties|flag|born_host)\b", re.IGNORECASE)


def out_of_reach(snapshot: Snapshot, records: DataFrame) -> Iterator[str]:
    """Describe the inputs that the records came from, the groups that read them, and the copies that no store tracks."""
    journal = snapshot.read(INGESTIONS)
    inputs = journal.where(F.col("kind").isin("file", "delta")).join(_batches(records), "batch_id")
    offsets = offsets_with_fronts(snapshot).join(records, ["topic", "queue_id"])
    if named := _names(inputs.select(F.substring_index("name", "#", 1))):
        yield f"the inputs of the puts that stored them: {named}"
    if named := _names(_with_unnamed_inputs(journal, records)):
        yield f"whatever else was put under these batch ids, such as a file that was put again: {named}"
    if not records.where(is_imported()).isEmpty():
        yield "the broker directory that they were imported from"
    if not records.where(is_archived()).isEmpty():
        yield "the cluster that they were archived from"
    if not snapshot.is_empty(PUBLISH_POSITIONS):
        yield "the clusters that `publish` sent them to"
    if named := _names(offsets.where(F.col("queue_offset") < F.col("front")).select("group")):
        yield f"whatever these consumer groups did with them: {named}"
    if not snapshot.is_empty(KEY_POSITIONS):
        yield "hashes of `fair_by` values in key_positions, until their keys have caught up and its history has expired"
    if len(read_epochs(snapshot)) > 1:
        yield "replicas from before a failover that are not in the table former_replicas"
    yield "backups and broker exports until their next run, row exports, reports and the sinks of streams"


def unsearched(snapshot: Snapshot, predicate: Predicate) -> Iterator[str]:
    """Describe the places in which the predicate cannot find the person's data."""
    if not predicate.is_by_content:
        yield (
            "pending messages, retries and dead letters under their own topic's name, and rejected rows, because --where "
            "names a column that differs between a message's records, such as an offset or the store time. To include "
            "them, select by content only"
        )
    if (named := _NOT_IN_REMAINDERS.search(predicate.where)) and not snapshot.is_empty(REMAINDERS):
        rows = snapshot.read(REMAINDERS).where(F.col("body").isNotNull())
        rows = rows.where(F.col("topic") == predicate.history[-1].topic) if predicate.history else rows
        if topics := _names(rows.select("topic")):
            yield (
                f"the rows that earlier erasures kept from shared messages of {topics}, which have lost their {named[1]}. "
                "To include them, erase again with --topic and a predicate on the body's fields"
            )
    if _has_inbox(snapshot):
        yield (
            "the files that wait in this store's inbox, and those in the inbox's directories _kept and _quarantine. Erase "
            "again after the waiting files are put and replicated, and clean the quarantine yourself"
        )
    for uri in sorted(
        all_registrations(snapshot).keys() - {each.uri for each in own_registrations(snapshot)}
    ):
        yield f"{uri} was materialized before this store was moved or copied. Run `commitlake materialize --rebuild` for it"


def _with_unnamed_inputs(journal: DataFrame, records: DataFrame) -> DataFrame:
    """Return the ids of the batches that put the records, if the journal does not name all of their inputs.

    An unchanged input that is put again stays recorded under its first batch only, and a batch of only such inputs is not
    recorded at all. Rejected rows cannot be told from an unnamed input's rows, so a batch with them may be returned too.
    """
    is_batch, is_whole = F.col("kind") == BATCH, F.coalesce(F.col("position") < 0, F.lit(False))
    batches = _batches(records.where(F.col("append_id").rlike(_INPUT_ROWS) & ~is_archived()))
    batches = batches.where(~F.col("batch_id").rlike(_GENERATED_ID))
    named = (
        journal.withColumn("batch_id", F.when(is_batch, F.col("name")).otherwise(F.col("batch_id")))
        .join(batches, "batch_id")
        .groupBy("batch_id", "kind", "name")
        .agg(*(F.max_by(name, "seq").alias(name) for name in ("position", "messages", "end_row")))
        .groupBy("batch_id")
        .agg((F.some(~is_batch & ~is_whole) | (F.sum("messages") >= F.max("end_row"))).alias("is_named"))
    )
    return batches.join(named.where("is_named"), "batch_id", "left_anti")


def _batches(records: DataFrame) -> DataFrame:
    return records.select(F.regexp_replace("append_id", _INPUT_ROWS, "").alias("batch_id")).distinct()


def _has_inbox(snapshot: Snapshot) -> bool:
    """Return whether a retained message came from an inbox. The store has no other record of its inboxes."""
    near, is_drained = starts_with("append_id", INBOX_PREFIX), rf"\A{INBOX_PREFIX}[0-9a-f]{{32}}:"
    if not snapshot.may_have(COMMITLOG, near):
        return False
    return not snapshot.read(COMMITLOG, near).where(F.col("append_id").rlike(is_drained)).isEmpty()


def _names(names: DataFrame) -> str:
    found = [row[0] for row in names.toDF("name").distinct().orderBy("name").limit(MAX_NAMED + 1).collect()]
    return ", ".join([*found[:MAX_NAMED], "and more"] if len(found) > MAX_NAMED else found)
