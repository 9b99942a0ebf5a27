"""Record the source table of each erased Canal message, which nothing else shows once its body is gone.

`verify` must not heal a table that may lack erased rows. The record lets it heal the other tables of the same topic.
"""

from collections.abc import Collection

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import ERASURES, MATERIALIZED_TABLES

# No other link has a prefix, so these never lead to a copy.
_PREFIX, _LINK = "table:", "_commitlake_table_link"


def with_table_links(found: RowSet, messages: DataFrame, topics: Collection[str]) -> RowSet:
    """Add a hash of their table's name to the `links` of the found rows that are Canal's messages in these topics."""
    if not topics or not found.count:
        return found
    header = F.from_json("body_text", "database string, table string")
    own = found.among(messages, IDENTITY).where(F.col("topic").isin(*topics))
    links = own.groupBy(*IDENTITY).agg(F.max(_link(header["database"], header["table"])).alias(_LINK))
    rows = found.rows.join(found.joinable(links), list(IDENTITY), "left")
    return RowSet.of(
        rows.withColumn("links", F.array_compact(F.array_append("links", F.col(_LINK)))).drop(_LINK)
    )


def has_erased_messages(
    snapshot: Snapshot, name: TableName, topics: Collection[str], start: int, renamed_at: int = 0
) -> bool:
    """Return whether an erased message of these topics may have been a table's, from the offset `start` on.

    A message counts for every table if its erasure has not recorded one, as in release 0.6.0.

    Args:
        renamed_at: Before this offset, the table's messages may have had another name.
    """
    if snapshot.is_empty(ERASURES):
        return False
    offset = F.col("physical_offset")
    # Those of MATERIALIZED_TABLES had expired, and each table notes whether it has lost rows of them.
    erased = snapshot.read(ERASURES).where(
        F.col("topic").isin(*topics) & (offset >= start) & (F.col("found_in") != MATERIALIZED_TABLES.name)
    )
    # A later erasure of the same message's other rows no longer sees its body.
    link = F.array_max(F.filter("links", lambda each: each.startswith(_PREFIX)))
    links = erased.groupBy(*IDENTITY).agg(F.max(link).alias(_LINK))
    is_own = F.col(_LINK).isNull() | (F.col(_LINK) == _link(F.lit(name[0]), F.lit(name[-1])))
    return not links.where(is_own | (offset < renamed_at)).isEmpty()


def _link(database: Column, table: Column) -> Column:
    """Null if either name is."""
    digest = F.sha2(F.concat(database, F.lit("\x02"), table), 256)
    return F.concat(F.lit(_PREFIX), F.substring(digest, 1, 32))
