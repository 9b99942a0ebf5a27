"""For each table that can hold a message's content: which of its rows do, and what replaces them."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, replace

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.maintenance.erase.records import IS_HIT, with_content_removed
from commitlake.pipelines.maintenance.erase.row_set import RowSet, RowsWhere
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.log.sorted_files import SORT_COLUMNS
from commitlake.pipelines.storage.rocketmq.names import SCHEDULE_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, ERASED_TEXT, has_content, is_erased
from commitlake.schemas import (
    COMMITLOG,
    CONSUME_QUEUE,
    CUT_ROWS,
    FAILURES,
    JOB_RUNS,
    MESSAGE_INDEX,
    PARKED,
    REJECTED_MESSAGES,
    REMAINDERS,
    VALIDATIONS,
    Table,
)

# A non-empty JSON object that counts exceptions by their text, in the result of a job that ran user code.
_ERROR_TEXTS = r'"errors": \{(?:"[^"\\]*+(?:\\.[^"\\]*+)*+": \d+(?:, )?)++\}'
_SENT_KEY = r'"unique_key": "[^"\\]*+(?:\\.[^"\\]*+)*+"'
# How `validate` names a log row, in its findings and in the rows that it quarantines.
_RECORD_OFFSET = r"record at byte (\d+)"


@dataclass(frozen=True)
class Scrub:
    """Removes some messages' content from one table.

    Attributes:
        near: A condition that every affected row satisfies, to prune scans.
        with_hits: Adds IS_HIT, which is true for rows that still hold the content and false once they are cleaned.
        cleaned: Given rows with IS_HIT, returns their replacement.
        order: The columns by which the table's files are sorted.
        fences: Whether concurrent jobs copy content into the table, so that their plans must be made to conflict.
    """

    table: Table
    near: Column
    with_hits: Callable[[DataFrame], DataFrame]
    cleaned: Callable[[DataFrame], DataFrame]
    order: Sequence[str] = ()
    fences: bool = False

    def hits(self, rows: DataFrame) -> DataFrame:
        """Keep the rows that still hold the content."""
        return self.with_hits(rows.where(self.near)).where(IS_HIT)

    def or_where(self, condition: Column) -> Scrub:
        """Extend the scrub to all rows that satisfy a condition."""

        def with_hits(rows: DataFrame) -> DataFrame:
            return self.with_hits(rows).withColumn(
                IS_HIT, F.col(IS_HIT) | F.coalesce(condition, F.lit(False))
            )

        return replace(self, near=self.near | condition, with_hits=with_hits)


def log_scrub(
    records: RowSet | RowsWhere, mark: int, keys: Sequence[str] = IDENTITY, table: Table = COMMITLOG
) -> Scrub:
    """Redact the records, which the columns `keys` identify. An erased row is never marked as merely expired."""
    is_open = ~is_erased() if mark == ERASED_MARK else has_content()
    return Scrub(
        table,
        records.near() & is_open,
        lambda rows: _only_if(records.with_hits(rows, keys), is_open),
        lambda rows: with_content_removed(rows, mark),
        SORT_COLUMNS,
        fences=table is COMMITLOG,
    )


def queue_scrub(records: RowSet | RowsWhere) -> Scrub:
    """Clear the hashes of the records' tags in `consume_queue`. In the schedule topic, that column holds a due time."""
    has_tag = (F.col("tags_code") != 0) & (F.col("topic") != SCHEDULE_TOPIC)
    return Scrub(
        CONSUME_QUEUE,
        records.near(),
        lambda rows: _only_if(records.with_hits(rows), has_tag),
        _setting(tags_code=F.lit(0).cast("long")),
        ("topic", "queue_id", "queue_offset"),
        fences=True,
    )


def key_scrub(records: RowSet | RowsWhere, table: Table) -> Scrub:
    """Delete the records' rows from `message_index` or `parked`, as dispatch would leave them out."""
    order = ("key_hash",) if table is MESSAGE_INDEX else ("kind", "due_ms")
    return Scrub(
        table, records.near(), records.with_hits, lambda rows: rows.where(~F.col(IS_HIT)), order, True
    )


def scrubs_beside_log(records: RowSet, listed: RowSet, before_ms: int) -> list[Scrub]:
    """Return the scrubs of an erasure for every table but the log.

    Args:
        records: The offsets of the erased log rows and of their originals.
        listed: The rows of `erasures`.
        before_ms: System time by which a job must have started to have read the messages.
    """
    return [
        queue_scrub(records),
        key_scrub(records, MESSAGE_INDEX),
        key_scrub(records, PARKED),
        log_scrub(listed, ERASED_MARK, table=CUT_ROWS),
        _remainders(listed),
        failures_scrub(records),
        _rejected_messages(records, listed),
        _validations(records),
        _job_runs(records, before_ms),
    ]


def _remainders(listed: RowSet) -> Scrub:
    """An earlier remainder of a listed record still has the person's elements."""
    return Scrub(
        REMAINDERS,
        listed.near(),
        lambda rows: with_superseded(rows, listed.rows),
        lambda rows: rows.where(~F.col(IS_HIT)),
    )


def with_superseded(remainders: DataFrame, listed: DataFrame) -> DataFrame:
    """Add IS_HIT: whether a row of `erasures` in `listed` names the record of a remainder that does not account for it."""
    listings = listed.groupBy(*IDENTITY).agg(F.collect_set("erasure_id").alias("listed_by"))
    is_superseded = F.coalesce(F.size(F.array_except("listed_by", "erasure_ids")) > 0, F.lit(False))
    joined = remainders.join(listings, list(IDENTITY), "left")
    return joined.select(*remainders.columns, is_superseded.alias(IS_HIT))


def expired_remainders_scrub(expired: RowsWhere) -> Scrub:
    """The rows stay, because they show that the message's rows in a target are other people's."""
    text = F.lit(None).cast("string")
    cleaned = _setting(body=text.cast("binary"), body_crc=F.lit(0), properties=text)
    return Scrub(REMAINDERS, expired.near(), expired.with_hits, cleaned)


def failures_scrub(records: RowSet) -> Scrub:
    """A listener's exception may quote the message. The row stays, because it deduplicates send-backs."""

    def with_hits(rows: DataFrame) -> DataFrame:
        return _only_if(records.with_hits(rows, named="origin_offset"), F.col("error") != ERASED_TEXT)

    return Scrub(
        FAILURES, records.near("origin_offset"), with_hits, _setting(error=F.lit(ERASED_TEXT)), fences=True
    )


def _rejected_messages(records: RowSet, listed: RowSet) -> Scrub:
    """The rows stay, so that a repeated put or validation does not quarantine them again."""

    def with_hits(rows: DataFrame) -> DataFrame:
        quoted = _first_number("reason", f"^the {_RECORD_OFFSET}")
        rows = rows.withColumn("quoted", F.when(quoted == F.col("arrival"), quoted))
        copies = records.with_hits(rows, named="quoted").withColumnRenamed(IS_HIT, "is_copy")
        found = listed.with_hits(copies, ("batch_id", "arrival"))
        found = found.withColumn(IS_HIT, F.col(IS_HIT) | F.col("is_copy")).drop("is_copy", "quoted")
        return _only_if(found, ~F.col("raw").eqNullSafe(ERASED_TEXT))

    erased = F.lit(ERASED_TEXT)
    return Scrub(REJECTED_MESSAGES, F.lit(True), with_hits, _setting(raw=erased, reason=erased))


def _validations(records: RowSet) -> Scrub:
    """A sample violation may quote a key. Only the samples that name an erased record are replaced."""
    row_id = list(VALIDATIONS.key)

    def with_hits(rows: DataFrame) -> DataFrame:
        samples = rows.select(*row_id, F.explode("complaints").alias("sample"))
        samples = samples.withColumn("physical_offset", _first_number("sample", f"(?s).*{_RECORD_OFFSET}"))
        quoting = records.among(samples).groupBy(*row_id).agg(F.collect_set("sample").alias("quoting"))
        return rows.join(quoting, row_id, "left").withColumn(IS_HIT, F.col("quoting").isNotNull())

    def masked(sample: Column) -> Column:
        return F.when(F.array_contains("quoting", sample), ERASED_TEXT).otherwise(sample)

    return Scrub(
        VALIDATIONS, F.col("broken") > 0, with_hits, _setting(complaints=F.transform("complaints", masked))
    )


def _job_runs(records: RowSet, before_ms: int) -> Scrub:
    """`send` reports a unique key. Exception texts cannot be traced to their messages, so all earlier ones go."""
    result = F.col("result")
    has_errors = (F.col("started_ms") <= before_ms) & result.rlike(_ERROR_TEXTS)
    has_key = (F.col("job") == "send") & result.rlike(_SENT_KEY)

    def with_hits(rows: DataFrame) -> DataFrame:
        sent = F.when(has_key, F.get_json_object(result, "$.physical_offset").try_cast("long"))
        found = records.with_hits(rows.withColumn("sent", sent), named="sent").drop("sent")
        return found.withColumn(IS_HIT, F.col(IS_HIT) | F.coalesce(has_errors, F.lit(False)))

    cleaned = F.regexp_replace(without_error_texts(result), _SENT_KEY, '"unique_key": null')
    return Scrub(JOB_RUNS, has_errors | has_key, with_hits, _setting(result=cleaned))


def without_error_texts(result: Column) -> Column:
    """Remove the exception texts from a job's JSON result."""
    return F.regexp_replace(result, _ERROR_TEXTS, '"errors": {}')


def _only_if(rows: DataFrame, condition: Column) -> DataFrame:
    return rows.withColumn(IS_HIT, F.col(IS_HIT) & F.coalesce(condition, F.lit(False)))


def _setting(**values: Column) -> Callable[[DataFrame], DataFrame]:
    """Return a function that gives the hit rows these values."""
    return lambda rows: rows.withColumns(
        {name: F.when(F.col(IS_HIT), value).otherwise(F.col(name)) for name, value in values.items()}
    )


def _first_number(column: str, pattern: str) -> Column:
    return F.regexp_extract(column, pattern, 1).try_cast("long")
