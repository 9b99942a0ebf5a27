"""Explain a table that its source has dropped or renamed. Its Delta table is empty, which would pass for an answer."""

from pyspark.sql import SparkSession

from commitlake.pipelines.lake.feeds.model.feed_state import is_selected
from commitlake.pipelines.lake.feeds.writing.stored_rows import stored_state
from commitlake.pipelines.lake.names import FoundTable
from commitlake.pipelines.lake.targets.feed_directory import open_for_status


def is_dropped(table: FoundTable) -> bool:
    return table.feed is not None and table.feed.state.tables[table.source].is_dropped


def drop_advice(spark: SparkSession, table: FoundTable) -> str:
    """Say what has become of a dropped table's rows, and how to read them."""
    assert table.feed is not None
    assert table.feed.target.definition is not None
    target, source = open_for_status(spark, table.uri), ".".join(table.source)
    state = stored_state(target) if target.definition is not None else None
    if state is None or state.history.heir is None:
        return f"The database has dropped {source}. Until they are cleaned up, VERSION AS OF reads its earlier rows."
    renamed = f"The database has renamed {source} to {'.'.join(state.history.heir)}."
    if not is_selected(state.history.heir, table.feed.target.definition.tables):
        return f"{renamed} Add that name to --tables, and query the new table."
    return f"{renamed} Query that table instead; `commitlake tables` lists its name."
