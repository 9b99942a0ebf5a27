"""Evaluate a lookup once, so that counting and reading its rows do not each scan the log."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.views.bodies import is_compressed, with_decompressed_text


def materialize(rows: DataFrame, settings: Settings) -> tuple[DataFrame, int]:
    """Evaluate a lookup once with a local checkpoint, and return the checkpointed rows and their count.

    Compressed messages get their `body_text`. If there are none, no Python worker is started.
    """
    rows = rows.localCheckpoint(eager=False)
    needs_python = is_compressed() if "body_text" in rows.columns else F.lit(False)
    ((count, compressed),) = rows.agg(F.count("*"), F.count_if(needs_python)).collect()
    return (with_decompressed_text(rows, settings["maxUnpackedBytes"]) if compressed else rows), count
