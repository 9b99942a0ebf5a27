"""Locate the invalid rows of an input, and quarantine them in `rejected_messages`."""

from collections import Counter
from collections.abc import Mapping
from typing import NamedTuple

from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.query_size import SMALL_ROWS
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.produce.counted_input import CountedInput
from commitlake.pipelines.storage.log.count import SKIPPED, CountedSplit, rejected_rows
from commitlake.pipelines.storage.log.offset_columns import input_row, is_in_ranges
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_TEXT
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import REJECTED_MESSAGES


class BadRow(NamedTuple):
    """An invalid row: its file and line or row number, and the validation error."""

    where: str
    reason: str


def first_bad_rows(counted: CountedInput, count: int) -> list[BadRow]:
    """Return the first `count` invalid rows in input order."""
    source, first, found = counted.source, 0, list[tuple[int, int, str]]()
    firsts: dict[int, int] = {}
    for split in counted.splits:
        file = source.hashes[split.id[0]]
        firsts.setdefault(file, first)
        found += [(file, first + row, reason) for row, reason in split.bad]
        first += split.rows
    found = found[:count]
    if source.is_staged:
        return [BadRow(f"row {row + 1} in order of arrival", reason) for _, row, reason in found]
    word, numbers = "row", {row: row - firsts[file] for file, row, _ in found}
    if source.has_lines and found:
        word, numbers = "line", numbers | _lines(counted, {row: file for file, row, _ in found})
    return [
        BadRow(f"{source.files[file].name} {word} {numbers[row] + 1}", reason) for file, row, reason in found
    ]


def _lines(counted: CountedInput, files_of: Mapping[int, int]) -> dict[int, int]:
    """Map input row numbers to zero-based line numbers in their JSON Lines files, for error messages.

    Returns an empty dict if the files have no blank lines, because a row's position in its file is then its line number.

    Args:
        files_of: The file index of each row to locate.
    """
    source = counted.source

    def place(split: CountedSplit) -> tuple[int, int]:
        return source.hashes[split.id[0]], split.id[1]

    # Start at the first file, so that row numbers match those of the whole input.
    files = range(max(files_of.values()) + 1)
    splits = [split for split in counted.splits if place(split)[0] in files]
    lines = source.lines(counted.given.session_with_splits(), files)
    by_split = lines.groupBy("file_hash", "block_start").count().collect()
    of_lines = sorted((CountedSplit((each[0], each[1]), rows=each[2]) for each in by_split), key=place)
    lines_of_file = Counter[int]()
    for split in of_lines:
        lines_of_file[place(split)[0]] += split.rows
    if lines_of_file.total() == sum(split.rows for split in splits):
        return {}
    numbered = (
        lines.withColumn("line", input_row(of_lines)).where("is_row").withColumn("row", input_row(splits))
    )
    found = numbered.where(F.col("row").isin(*files_of)).collect()
    before = {file: sum(lines_of_file[other] for other in range(file)) for file in files_of.values()}
    return {each.row: each.line - before[files_of[each.row]] for each in found}


def plan_quarantine(snapshot: Snapshot, counted: CountedInput, batch_id: str) -> Plan:
    """Plan appending the invalid rows and their errors to `rejected_messages`. Idempotent per batch id.

    Raises:
        BadInput: If different rows were already quarantined under the batch id.
    """
    if not counted.bad_rows:
        return Plan()
    is_bad = F.col("reason") != SKIPPED
    if len(rejected := rejected_rows(counted.splits)):
        is_bad = F.coalesce(is_bad, is_in_ranges(F.col("input_row"), rejected))
    bad = counted.given.messages().withColumn("input_row", input_row(counted.splits)).where(is_bad)
    batch_reason = F.lit("its batch was rejected")
    rows = bad.select(
        F.lit(batch_id).alias("batch_id"),
        F.col("input_row").alias("arrival"),
        F.coalesce("reason", batch_reason).alias("reason"),
        "raw",
    )
    quarantined = snapshot.read(REJECTED_MESSAGES).where(F.col("batch_id") == batch_id)
    if quarantined.isEmpty():
        return Plan((snapshot.append(REJECTED_MESSAGES, rows),))
    known = quarantined.select("arrival", F.col("raw").alias("known_raw"))
    if counted.bad_rows > SMALL_ROWS:
        known = known.hint("merge")  # a broadcast would take the rows through the driver
    is_known = F.col("raw").eqNullSafe(F.col("known_raw")) | F.col("known_raw").eqNullSafe(ERASED_TEXT)
    if not rows.join(known, "arrival").where(~is_known).isEmpty():
        raise BadInput(
            f"Batch id {batch_id} already quarantined rows of a different input; nothing was written. "
            "Use a new batch id for this input.",
            code="BATCH_ID_REUSED",
        )
    new = rows.join(known, "arrival", "left_anti").select(*REJECTED_MESSAGES.names)
    return Plan() if new.isEmpty() else Plan((snapshot.append(REJECTED_MESSAGES, new),))
