"""Search a store for data that a completed erasure should have removed."""

from collections.abc import Iterator
from functools import partial

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.lake.targets.registry import owned_targets
from commitlake.pipelines.maintenance.erase import journal
from commitlake.pipelines.maintenance.erase.erased_rows import ErasedRows
from commitlake.pipelines.maintenance.erase.file_search import FindRows, current_files_holding, files_holding
from commitlake.pipelines.maintenance.erase.journal import COMPLETE, RECORDED, read_erasures
from commitlake.pipelines.maintenance.erase.materialized import rows_of_messages
from commitlake.pipelines.maintenance.erase.operation import resume_erasures
from commitlake.pipelines.maintenance.erase.purge import UnusedFiles
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.old_files import data_files, history_before, redacted_version
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import REJECTED_MESSAGES


def remaining_files(store: StoreTables) -> Iterator[str]:
    """Describe each file that holds data of a completed erasure, as after files were restored from a backup."""
    erasures = read_erasures(store.snapshot())
    complete = [each for each in erasures if each.state == COMPLETE]
    if not complete:
        return
    spark, erased = store.spark, ErasedRows(store, complete)
    for scrub in (erased.log_scrub(), *erased.other_scrubs()):
        yield from _holding(spark, scrub.table.name, store.path(scrub.table), scrub.hits)
    for target in owned_targets(store.snapshot()):
        gone = erased.in_target(target).whole
        if waiting := [
            each for each in erasures if each.state != COMPLETE
        ]:  # they may have removed a remainder
            later = journal.rows_of(store.snapshot(), waiting)
            gone = RowSet.of(gone.rows.join(later, "physical_offset", "left_anti"))
        yield from _holding(spark, target.uri, target.uri, partial(rows_of_messages, gone, 0))
    # The table's latest redaction may belong to an erasure that is still waiting.
    if len(complete) == len(erasures):
        version = redacted_version(store.delta(REJECTED_MESSAGES))
        for name in history_before(spark, store.path(REJECTED_MESSAGES), version):
            yield f"{REJECTED_MESSAGES.name}: _delta_log/{name} may hold erased data in its statistics"


def _holding(spark: SparkSession, table_name: str, path: str, find: FindRows) -> Iterator[str]:
    for name in current_files_holding(spark, TableLog(spark, path).newest(), find):
        yield f"{table_name}: the file {name} holds erased data"
    if listed := data_files(spark, path):
        unused = UnusedFiles.among(spark, path, listed)
        for file in files_holding(spark, path, [*unused.replaced, *unused.other], find, skips_damaged=True):
            yield f"{table_name}: the unused file {file.name} holds erased data"


def erase_again(context: JobContext) -> None:
    """Apply and purge the completed erasures once more."""
    erasures = read_erasures(context.store.snapshot())
    context.commit(
        lambda snapshot: journal.plan_state(snapshot, erasures, [COMPLETE], RECORDED, context.now_ms)
    )
    reopened = {each.erasure_id: context.now_ms for each in erasures if each.state == COMPLETE}
    context.commit(partial(journal.plan_purge_by, purge_ms=reopened))
    resume_erasures(context, at_once=True)
