"""Invariants of the store's materialized tables. They are always checked against the whole retained log."""

from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.sessions import moved
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.comparison import compare_feed
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.resumption import rebuild_command
from commitlake.pipelines.lake.topics.comparison import row_counts
from commitlake.pipelines.maintenance.validate.invariant import Invariant, InvariantCheck, check, violation
from commitlake.pipelines.storage.store.snapshot import Snapshot

COMPARABLE = Invariant("comparable", "each materialized table exists and continues this log", "warning")
MATCHES = Invariant("matches", "materialized tables have the rows of each message once", "warning")


def target_rows_match(snapshot: Snapshot) -> InvariantCheck:
    """Check that each target has exactly the rows that its messages yield. Column values are not compared."""
    spark = snapshot.store.spark
    schema = f"{OFFSET} long, expected long, found long, uri string, problem string"
    problems, compared = [], []
    for status in {each.uri: each for each in reversed(target_statuses(snapshot))}.values():
        problems += [(0, 0, 0, status.uri, f"{status.uri}: {each.text}") for each in status.table_problems]
        if status.problem is not None:
            problems.append((0, 0, 0, status.uri, f"{status.uri}: {status.problem}"))
            continue
        remedy = F.lit(str(rebuild_command(snapshot.store.uri, status.uri)))
        try:
            if status.is_feed:
                for table in compare_feed(snapshot.store, status.uri):
                    if table.counts is None:
                        problems.append((0, 0, 0, table.uri, str(table.problem)))
                    else:
                        compared.append(
                            moved(table.counts, spark).withColumns(
                                {"uri": F.lit(table.uri), "remedy": remedy}
                            )
                        )
                continue
            compared.append(
                moved(row_counts(snapshot.store, status.uri), spark).withColumns(
                    {"uri": F.lit(status.uri), "remedy": remedy}
                )
            )
        except StoreError as failure:
            problems.append((0, 0, 0, status.uri, str(failure)))
    rows = spark.createDataFrame(problems, schema).withColumn("remedy", F.lit(""))
    for counts in compared:
        rows = rows.unionByName(counts, allowMissingColumns=True)
    mismatch = F.format_string(
        "%s has %d rows of the message at byte %d; expected %d. Run %s",
        "uri",
        "found",
        OFFSET,
        "expected",
        "remedy",
    )
    return check(
        "targets",
        rows,
        F.col(OFFSET),
        {COMPARABLE: F.col("problem"), MATCHES: violation(F.col("found") == F.col("expected"), mismatch)},
    )
