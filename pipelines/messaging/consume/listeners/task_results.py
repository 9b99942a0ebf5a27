"""Bring the outcome of a batch from its Spark tasks to the driver, without a row per message.

Each task returns one pickled summary. In a large batch, a task with many failures emits them as rows instead, which the
same job writes to `_staging`. Spark keeps the file and the summary of one attempt per task, so a retried task adds nothing.
"""

import pickle
import uuid
import zlib
from collections import deque
from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from functools import partial
from typing import Self

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc
from pyspark import TaskContext
from pyspark.sql import DataFrame, Observation
from pyspark.sql import functions as F

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.batch_outcome import (
    FAILED,
    NO_TIMES,
    BatchOutcome,
    StagedFailures,
)
from commitlake.pipelines.messaging.consume.fetching.batches import POSITIONS, FetchBatch
from commitlake.pipelines.storage.log.backlog import FEW_COPIES
from commitlake.pipelines.storage.store.scratch import in_bulk, new_copies_folder
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import literal_path

# The failures that the tasks of a large batch may return, per wave of tasks.
RETURNED_FAILURES_BYTES = 1024**2
# The columns of FAILED that a send-back and a trace need.
STAGED_COLUMNS = {
    "queue": "int",
    "source_offset": "long",
    "segment": "long",
    "reconsume_times": "int",
    "delay_level": "int",
    "return_type": "string",
    "error": "string",
    "failed_ms": "long",
}
# The files are read at once and then deleted, so favour speed. Most errors are equal, which a dictionary exploits.
_WRITE_OPTIONS = {"compression": "snappy", "parquet.enable.dictionary#source_offset": "false"}

# A task's work: it takes the task's rows, and yields the outcome of one part after another.
TaskWork = Callable[[Iterable[pa.RecordBatch]], Iterable[BatchOutcome]]


def is_large(batch: FetchBatch) -> bool:
    """Return whether a batch may have more failures than should pass through the driver."""
    return batch.entries > FEW_COPIES


class BatchStaging:
    """The temporary files of one batch, which are deleted when the `with` block ends."""

    def __init__(self, store: StoreTables) -> None:
        self._store = store
        self._directory: str | None = None

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        if self._directory is not None:
            self._store.remove(self._directory)

    def stage(self, rows: DataFrame) -> DataFrame:
        """Compute rows once, in their own session, and return a query that reads them from files."""
        self._directory = self._directory or new_copies_folder(self._store)
        folder = f"{self._directory}/{uuid.uuid4().hex}"
        rows.write.options(**_WRITE_OPTIONS).parquet(folder)
        reader = self._store.spark.read.schema(rows.schema).option("ignoreMissingFiles", False)
        return in_bulk(reader.parquet(literal_path(folder)))


def run_tasks(rows: DataFrame, work: TaskWork, staging: BatchStaging | None) -> BatchOutcome:
    """Run one Spark job over some rows, and combine the outcomes of its tasks.

    Args:
        staging: None for a small batch, whose tasks return all failures.

    Raises:
        StoreError: If a task has raised it, or staged files are missing.
    """
    if staging is None:
        results = rows.mapInArrow(partial(_run_task, work, None), "result binary").collect()
        return _combined([row.result for row in results])
    allowance = RETURNED_FAILURES_BYTES // rows.sparkSession.sparkContext.defaultParallelism
    schema = ", ".join(f"{name} {kind}" for name, kind in {**STAGED_COLUMNS, "result": "binary"}.items())
    emitted, is_failure = rows.mapInArrow(partial(_run_task, work, allowance), schema), F.isnull("result")
    observation = Observation()
    observed = emitted.observe(observation, F.collect_list("result").alias("results"))
    failures = staging.stage(observed.where(is_failure).drop("result"))
    outcome = _combined(observation.get["results"])
    if not outcome.staged.count:
        return outcome
    # Offsets pass the failed messages, so one that is missing here would be lost.
    if (found := failures.count()) != outcome.staged.count:
        raise StoreError(
            f"The listener failed on {outcome.staged.count:,} messages, but the files in _staging have {found:,}. The "
            "current batch was not committed; it is safe to retry.",
            code="STAGED_FAILURES_LOST",
        )
    return replace(outcome, staged=replace(outcome.staged, rows=failures))


@dataclass(frozen=True)
class _PackedOutcome:
    """A task's outcome, whose positions and times are compressed differences. A range of positions takes a few bytes."""

    outcome: BatchOutcome
    positions: Sequence[bytes]
    times: bytes

    @classmethod
    def of(cls, outcome: BatchOutcome) -> _PackedOutcome:
        steps = (np.ediff1d(np.insert(column.to_numpy(), 0, 0)) for column in outcome.delivered.columns)
        times = zlib.compress(np.diff(outcome.times, axis=0, prepend=0).tobytes())
        return cls(
            replace(outcome, delivered=POSITIONS.empty_table(), times=NO_TIMES),
            [*map(zlib.compress, steps)],
            times,
        )

    def unpacked(self) -> BatchOutcome:
        columns: list[np.ndarray] = [
            np.cumsum(np.frombuffer(zlib.decompress(packed), kind), dtype=kind)
            for packed, kind in zip(self.positions, (np.int32, np.int64), strict=True)
        ]
        times = np.frombuffer(zlib.decompress(self.times), np.int64).reshape(-1, 2).cumsum(axis=0)
        return replace(self.outcome, delivered=pa.table(columns, schema=POSITIONS), times=times)


def _combined(pickled: Sequence[bytes]) -> BatchOutcome:
    results = [pickle.loads(each) for each in pickled]
    for result in results:
        if isinstance(result, StoreError):
            raise result
    return BatchOutcome.combine([result.unpacked() for result in results])


def _run_task(
    work: TaskWork, allowance_bytes: int | None, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Adapt a task's work to `mapInArrow`. Emit its failures once they exceed the allowance, and its result last.

    A StoreError is returned as the result. Raising it would make Spark retry the task and repeat its listener calls.
    """
    parts: list[BatchOutcome] = []
    waiting, staged = FAILED.empty_table(), StagedFailures()
    result: _PackedOutcome | StoreError
    try:
        for part in work(batches):
            if not (unsent := part.unsuspended).num_rows:
                parts.append(part)
                continue
            parts.append(replace(part, failed=part.failed.filter(pc.field("is_suspended"))))
            waiting = pa.concat_tables([waiting, unsent])
            if allowance_bytes is None:
                continue
            output = _as_output(waiting, pa.nulls(waiting.num_rows, pa.binary()))
            if staged.count or output.nbytes > allowance_bytes:
                yield from output.to_batches()
                waiting, staged = FAILED.empty_table(), staged + StagedFailures.of(waiting)
        result = _PackedOutcome.of(_total(parts, waiting, staged))
    except StoreError as failure:
        result = failure
        deque(batches, maxlen=0)
    pickled = pa.array([pickle.dumps(result)])
    if allowance_bytes is None:
        yield pa.record_batch({"result": pickled})
    else:
        yield from _as_output(pa.Table.from_pylist([{}], FAILED), pickled).to_batches()


def _as_output(failed: pa.Table, results: pa.Array) -> pa.Table:
    return failed.select(list(STAGED_COLUMNS)).append_column("result", results)


def _total(parts: Sequence[BatchOutcome], returned: pa.Table, staged: StagedFailures) -> BatchOutcome:
    total, task = BatchOutcome.combine(parts), TaskContext.get()
    return replace(
        total,
        failed=pa.concat_tables([total.failed, returned]).combine_chunks(),
        task_seconds=[sum(total.task_seconds)] if parts else [],
        repeated_tasks=int(task is not None and task.attemptNumber() > 0),
        staged=staged,
    )
