"""The `cut_rows` table, which preserves messages removed by truncation."""

from pyspark.sql import types as t

from commitlake.schemas.commitlog import COMMITLOG
from commitlake.schemas.table import Table

CUT_ROWS = Table(
    "cut_rows",
    "One row per message truncated from the log, kept unchanged for inspection.",
    t.StructType(
        [
            *COMMITLOG.columns.fields,
            t.StructField(
                "cut_seq", t.LongType(), True, {"comment": "transaction version of the truncation"}
            ),
        ]
    ),
    key=("cut_seq", "physical_offset"),
    statistics=("cut_seq", "physical_offset"),
    generation=3,
    added_columns=COMMITLOG.added_columns,
)
