"""The layout of compacted commit log files: sorted by topic into small row groups, so that readers skip other topics."""

from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.storage.rocketmq.settings import INT_MAX
from commitlake.pipelines.storage.store.store import StoreTables

# Uncompressed bytes per row group. A topic query reads about one row group of other topics per file.
ROW_GROUP_BYTES = 4 * 1024**2
# Caps the page size, whatever the largest record that the store accepts.
MAX_RECORD_BYTES = 64 * 1024**2

SORT_COLUMNS = ("topic", "physical_offset")
# Marks compacted files in the Delta log, so that later runs skip them.
SORTED_TAG = "commitlake.sortedBy"


def sorted_file_session(store: StoreTables, row_group_bytes: int = ROW_GROUP_BYTES) -> SparkSession:
    """Return a copy of the store's session with the Parquet settings for compacted files."""
    settings = {
        # Parquet counts finished pages at their compressed size. If no page fills up before its row group does, the row
        # group limit applies to uncompressed bytes.
        "parquet.block.size": row_group_bytes,
        "parquet.page.size": 2 * (row_group_bytes + min(store.settings.max_record_bytes, MAX_RECORD_BYTES)),
        "parquet.page.row.count.limit": INT_MAX,
        "parquet.page.size.row.check.min": 1,
        "parquet.page.size.row.check.max": 1,
        # The topics' offset ranges overlap, so a lookup by offset needs a Bloom filter to find its row group.
        "parquet.bloom.filter.enabled#physical_offset": "true",
        "parquet.bloom.filter.fpp#physical_offset": 0.001,
        "parquet.bloom.filter.adaptive.enabled": "true",
        "parquet.bloom.filter.max.bytes": 64 * 1024,
        **{
            f"parquet.enable.dictionary#{name}": "false" for name in ("physical_offset", "body", "properties")
        },
        # Every query reads the footer, and these long values would dominate it.
        **{f"parquet.column.statistics.enabled#{name}": "false" for name in ("body", "properties")},
        # With 0, Delta would sort the rows again, by segment only.
        "spark.sql.maxConcurrentOutputFileWriters": 2,
        "spark.sql.files.maxRecordsPerFile": 0,
    }
    session = cloned(store.spark)
    for name, value in settings.items():
        session.conf.set(name, str(value))
    return session
