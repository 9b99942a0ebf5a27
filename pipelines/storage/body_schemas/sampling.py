"""Read a topic's newest bodies, and summarize bodies on the executors."""

import pickle
from collections import Counter
from collections.abc import Iterable, Iterator
from functools import partial

import pyarrow as pa
from pyspark.sql import DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.storage.body_schemas.json_function import known_body_sql
from commitlake.pipelines.storage.body_schemas.shapes import Sample, summarize
from commitlake.pipelines.storage.body_schemas.widening import unknown_parts
from commitlake.pipelines.storage.rocketmq.redaction import has_content
from commitlake.pipelines.storage.store.row_filter import equal_to
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import with_payload
from commitlake.schemas import COMMITLOG

# The number of bodies that are taken to be typical of their topic.
SAMPLE_SIZE = 1000


def newest_bodies(snapshot: Snapshot, topic: str, count: int = SAMPLE_SIZE) -> tuple[DataFrame, int]:
    """Return a topic's newest log rows, with each uncompressed body as `payload`, and their number."""
    offset = F.col("physical_offset")
    rows = snapshot.read(COMMITLOG, equal_to(topic=topic)).where(has_content())
    # Find where the sample starts first, so that no bodies are sorted.
    newest = rows.select(offset).orderBy(offset.desc()).limit(count)
    ((first_offset, found),) = newest.agg(F.min(offset), F.count("*")).collect()
    bodies = with_payload(
        rows.where(offset >= (first_offset or 0)), snapshot.store.settings["maxUnpackedBytes"]
    )
    return bodies.select("topic", "physical_offset", "store_timestamp", "payload"), found


def summarize_rows(rows: DataFrame, charset: str | None, known: StructType | None = None) -> Sample:
    """Summarize the column `payload`. With `known`, leave out the values that this schema certainly holds."""
    is_utf8 = charset in (None, "utf-8")
    matched = known_body_sql(rows.sparkSession, known, "payload") if known and is_utf8 else None
    # Python only counts the bodies that the JVM has recognized, which are usually all.
    bodies = rows.selectExpr("physical_offset", "payload", f"{matched or 'boolean(NULL)'} AS matched")
    parts = bodies.withColumn("payload", F.expr("IF(matched IS NULL, payload, NULL)")).mapInArrow(
        partial(_summarize_partition, charset, known), "first_offset BIGINT, summary BINARY"
    )
    summary = Sample()
    for _, part in sorted(parts.collect()):
        summary.merge(pickle.loads(part))  # trusted: pickled by _summarize_partition
    return summary


def _summarize_partition(
    charset: str | None, known: StructType | None, batches: Iterable[pa.RecordBatch]
) -> Iterator[pa.RecordBatch]:
    """Yield the first offset of a partition that has rows, and their summary."""
    summary, offsets = Sample(), []
    reduce = None if known is None else unknown_parts(known)
    for batch in batches:
        offsets += batch["physical_offset"][:1].to_pylist()
        summary.merge(summarize(batch["payload"].drop_null().to_pylist(), charset, reduce))
        matched = batch["matched"].drop_null().to_numpy(zero_copy_only=False)
        summary.root.kinds += Counter(object=len(matched))
        if charset is None and matched.any():
            summary.needs["charset", "utf-8"] += int(matched.sum())
    if offsets:
        yield pa.record_batch([offsets[:1], [pickle.dumps(summary)]], ["first_offset", "summary"])
