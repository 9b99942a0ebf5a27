"""Run the first pass of a put, which validates and sizes the input, and divide the input into appends."""

from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from dataclasses import dataclass, replace
from itertools import accumulate, pairwise

import numpy as np
from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.runtime.row_functions import with_values
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.messages import MessageInput, reporting_read_errors
from commitlake.pipelines.messaging.inputs.splits import FEW_CORES
from commitlake.pipelines.messaging.produce.accepted_input import AcceptedInput
from commitlake.pipelines.messaging.produce.put_topics import PutTopics
from commitlake.pipelines.storage.log.count import CountedSplit, CountRules, count_batches, counted_splits
from commitlake.pipelines.storage.log.offset_columns import input_row, is_in_splits, is_placed, with_offsets
from commitlake.pipelines.storage.log.place import Placement, place
from commitlake.pipelines.storage.rocketmq.record import BLANK_BYTES
from commitlake.pipelines.storage.rocketmq.settings import LONG_MAX
from commitlake.pipelines.storage.store.log_offsets import LogOffsets

# Record bytes per append on two cores. This takes about ten seconds, which bounds both the lock time and the cost of a
# conflict. More cores append more in that time.
APPEND_BYTES = 2 * 1024**3
# Rows per append on any cluster, because the driver holds their sizes.
APPEND_ROWS = 2**25
# Approximate maximum number of appends per file, because each of them scans the file.
MAX_APPENDS_PER_FILE = 8
# The first pass returns at most what the largest append needs. Other record sizes are collected per append.
COUNT_AT_ONCE_BYTES = 4 * APPEND_ROWS
# Up to this size, at about 100 bytes per row, the keys for unique topics are decided on the driver, which needs fewer jobs.
MAX_KEY_BYTES = 4 * 1024**2


@dataclass(frozen=True)
class CountedInput:
    """A put's input together with the row counts, record sizes and validation errors found in the first pass.

    Attributes:
        given: The input and its validation rules.
        splits: The counts of each split, in input order.
        rules: The counting settings, including the queue counts that were used to select queues.
    """

    given: AcceptedInput
    splits: tuple[CountedSplit, ...]
    rules: CountRules

    @property
    def source(self) -> MessageInput:
        return self.given.source

    @property
    def rows(self) -> int:
        return sum(split.rows for split in self.splits)

    @property
    def good_rows(self) -> int:
        return sum(split.good_rows for split in self.splits)

    @property
    def bad_rows(self) -> int:
        return sum(split.bad_rows for split in self.splits)

    @property
    def skipped_rows(self) -> int:
        """The number of rows that unique topics count as repeats."""
        return sum(split.skipped_rows for split in self.splits)

    @property
    def has_only_good_rows(self) -> bool:
        return self.good_rows == self.rows

    def counted_again(self, given: AcceptedInput) -> CountedInput:
        """Count the same splits under other rules."""
        return CountedInput(given, tuple(_counted(given, self.rules)), self.rules)

    @property
    def topics(self) -> frozenset[str]:
        return frozenset(topic for split in self.splits for topic in split.topics)

    @property
    def queue_nums(self) -> dict[str, int]:
        """The number of queues that each target topic had when the input was scanned."""
        return {topic: self.rules.queue_nums.of(topic) for topic in self.topics}

    def is_counted_for(self, topics: PutTopics) -> bool:
        """Return whether each target topic still has as many write queues as when the input was scanned."""
        return all(
            topic not in topics.existing or topics.existing[topic].write_queue_nums == queues
            for topic, queues in self.queue_nums.items()
        )

    def agrees_with(self, parts: Mapping[tuple[int, int], int]) -> bool:
        """Return whether this input's valid row counts match what an earlier run of the same put appended.

        `parts` maps each half-open range of input rows to the number of messages that the earlier run appended from it.
        """
        firsts = [0, *accumulate(split.rows for split in self.splits)]
        good = [0, *accumulate(split.good_rows for split in self.splits)]
        before = dict(zip(firsts, good, strict=True))
        return all(
            first in before and to in before and before[to] - before[first] == rows
            for (first, to), rows in parts.items()
        )

    def is_aligned_with(self, parts: Iterable[tuple[int, int]]) -> bool:
        """Return whether each of these half-open ranges of input rows consists of whole splits."""
        boundaries = {0, *accumulate(split.rows for split in self.splits)}
        return all(first in boundaries and to in boundaries for first, to in parts)

    def splits_in(self, first: int, to: int) -> list[CountedSplit]:
        """Return the splits that end within a half-open range of input rows."""
        ends = accumulate(split.rows for split in self.splits)
        return [split for split, end in zip(self.splits, ends, strict=True) if first < end <= to]

    @property
    def is_out_of_order(self) -> bool:
        """Whether the valid rows are not sorted by `arrival`. Raises BadInput if only some of them have a value."""
        arrivals = [split.arrival for split in self.splits if split.arrival is not None]
        missing = sum(split.without_arrival for split in self.splits)
        if arrivals and missing:
            raise BadInput(
                f"arrival is missing in {missing} rows but set in others; set it in all rows or in none.",
                code="ARRIVAL_INCOMPLETE",
            )
        return any(not in_order for _, _, in_order in arrivals) or any(
            before[1] > after[0] for before, after in pairwise(arrivals)
        )

    def appends(self) -> Iterator[tuple[int, list[CountedSplit]]]:
        """Divide the input into commits of bounded size. Yield each one's first row number and file splits."""
        bytes_of_file, rows_of_file = Counter[int](), Counter[int]()
        for split in self.splits:
            bytes_of_file[split.id[0]] += split.size_bytes
            rows_of_file[split.id[0]] += split.rows
        cores = max(self.given.spark.sparkContext.defaultParallelism, FEW_CORES)
        max_bytes = max(
            APPEND_BYTES * cores // FEW_CORES, max(bytes_of_file.values(), default=0) // MAX_APPENDS_PER_FILE
        )
        max_rows = max(APPEND_ROWS, max(rows_of_file.values(), default=0) // MAX_APPENDS_PER_FILE)
        part: list[CountedSplit] = []
        first = next_row = part_bytes = 0
        for split in self.splits:
            if part and (
                part_bytes + split.size_bytes > max_bytes or next_row + split.rows - first > max_rows
            ):
                yield first, part
                first, part, part_bytes = next_row, [], 0
            part.append(split)
            part_bytes += split.size_bytes
            next_row += split.rows
        if part:
            yield first, part

    def with_sizes(self, splits: Sequence[CountedSplit]) -> list[CountedSplit]:
        """Return the file splits with each record's size, scanning those again of which the first pass kept only totals."""
        missing = [split for split in splits if split.sizes is None]
        if not missing:
            return list(splits)
        rules = replace(self.rules, max_array_bytes=LONG_MAX, max_carried_bytes=0)
        again = {
            split.id: split for split in _counted(self.given, rules, not self.has_only_good_rows, missing)
        }
        return [again.get(split.id, split) for split in splits]

    def expect_unchanged(self, splits: Sequence[CountedSplit]) -> None:
        """Raise StoreError if a file of these splits has changed since it was listed."""
        self.source.expect_unchanged(self.given.spark, _files_of(self.source, splits))

    def place(
        self, splits: Sequence[CountedSplit], first_row: int, log_offsets: LogOffsets, store_timestamp: int
    ) -> Placement:
        """Reserve offsets at the end of the log for these file splits, which begin at input row `first_row`."""
        segment_bytes = self.given.rules.settings.segment_bytes
        return place(splits, first_row, log_offsets, segment_bytes, self.queue_nums, store_timestamp)

    def numbered_rows(self) -> DataFrame:
        """Read the input rows that have no `reason`, with their number in the whole input as `row`."""
        if (local := self.given.local_messages) is not None:  # saves analyzing the validation again
            rows = self.given.spark.createDataFrame(with_values(local, row=np.arange(local.num_rows)))
        else:
            rows = self.given.messages().withColumn("row", input_row(self.splits))
        # Without the filter, Spark does not validate the rows again.
        return rows if self.has_only_good_rows else rows.where(F.col("reason").isNull())

    def placed(self, placement: Placement) -> DataFrame:
        """Read the input rows of one append and add their offsets. Invalid and skipped rows get a null `physical_offset`."""
        files = {self.source.hashes[file_hash] for file_hash, _ in placement.splits}
        messages = self.given.messages(sorted(files))
        if self.has_only_good_rows:
            messages = messages.drop("reason")  # avoids validating the rows again
        counted = {split.id for split in self.splits if self.source.hashes[split.id[0]] in files}
        if counted - set(placement.splits):
            messages = messages.where(is_placed(placement))
        return with_offsets(messages, placement)


def count_input(given: AcceptedInput, topics: PutTopics, split_batches: bool) -> CountedInput:
    """Validate an input and count its rows and bytes. Rows for unwritable topics or nonexistent queues are invalid."""
    counted = count_for(given, topics, split_batches)
    violations = topics.input_violations(counted.topics)
    overrun = overrun_queues(counted, topics)
    if not violations and not overrun:
        return counted
    # A second pass identifies the affected rows.
    rules = replace(given.rules, topic_violations=violations, queues_by_topic=overrun)
    return count_for(replace(counted.given, rules=rules), topics, split_batches)


def count_for(given: AcceptedInput, topics: PutTopics, split_batches: bool) -> CountedInput:
    """Validate an input and count its rows per queue, without checking topic permissions or that the queues exist."""
    settings = given.rules.settings
    rules = CountRules(
        topics.queue_nums,
        settings.max_message_bytes,
        _array_bytes_per_task(given),
        split_batches=split_batches,
        max_unit_bytes=settings.segment_bytes - BLANK_BYTES,
    )
    splits = _counted(given, rules)
    if any(split.has_batches for split in splits) and not given.whole_files:
        # Read whole files, because a split boundary could fall inside a message batch.
        given = replace(given, whole_files=True)
        rules = replace(rules, max_array_bytes=_array_bytes_per_task(given))
        # A Parquet file's only row group belongs to the split that has its middle, which need not be the first.
        if any(block_start for _, block_start in (split.id for split in splits)):
            splits = _counted(given, rules)
    return CountedInput(given, tuple(splits), rules)


def _array_bytes_per_task(given: AcceptedInput) -> int:
    return COUNT_AT_ONCE_BYTES // given.source.expected_tasks(given.spark, given.whole_files)


def _files_of(source: MessageInput, splits: Sequence[CountedSplit]) -> list[int]:
    return sorted({source.hashes[split.id[0]] for split in splits})


def overrun_queues(counted: CountedInput, topics: PutTopics) -> dict[str, int]:
    """Return the queue count of each topic for which some row's `queue_id` is out of range."""
    return topics.overrun(
        queue for split in counted.splits for queue in (*split.rows_by_queue, *split.parked_for)
    )


def _counted(
    given: AcceptedInput,
    rules: CountRules,
    with_reasons: bool = True,
    only: Sequence[CountedSplit] | None = None,
) -> list[CountedSplit]:
    if (local := given.local_messages) is not None:
        return list(count_batches(local.select(given.counted_columns(with_reasons)).to_batches(), rules))
    with reporting_read_errors(given.source):
        if only is None:
            messages = given.messages()
        else:
            messages = given.messages(_files_of(given.source, only)).where(
                is_in_splits(split.id for split in only)
            )
        projected = messages.select(*given.counted_columns(with_reasons))
        # An inbox bounds its own batches.
        if only is None and given.unique.windows and not given.unique.are_sends:
            counted = _counted_with_limited_keys(projected, given, rules)
        else:
            counted = counted_splits(projected, rules, given.source.is_short)
    return sorted(counted, key=lambda split: (given.source.hashes[split.id[0]], split.id[1]))


def _counted_with_limited_keys(
    projected: DataFrame, given: AcceptedInput, rules: CountRules
) -> list[CountedSplit]:
    """Until their total size is known, each split returns its keys only if they fit its share of the limit."""
    for share in (MAX_KEY_BYTES // given.key_shares(), MAX_KEY_BYTES):
        counted = counted_splits(projected, replace(rules, max_carried_bytes=share), given.source.is_short)
        sizes = [split.carried_bytes for split in counted]
        if max(sizes, default=0) <= share or sum(sizes) > MAX_KEY_BYTES:
            break
    return counted
