"""Overwrite small tables, such as topics or settings, with up to a few thousand rows held on the driver."""

from collections.abc import Mapping, Sequence
from dataclasses import asdict
from typing import Any

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.storage.store.plan import Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import Table


def write_if_changed(
    snapshot: Snapshot, table: Table, before: Mapping[Any, Any], after: Mapping[Any, Any]
) -> tuple[Write, ...]:
    """Plan to replace the table with `after`, unless it equals `before`.

    Both map keys to rows, which are dataclasses or mappings. Rows are written in key order.
    """
    if after == before:
        return ()
    rows = [after[key] for key in sorted(after)]
    return (
        whole_table_write(
            snapshot, table, [row if isinstance(row, Mapping) else asdict(row) for row in rows]
        ),
    )


def whole_table_write(snapshot: Snapshot, table: Table, rows: Sequence[Any], may_lose: bool = False) -> Write:
    """Plan to replace the table with one file of `rows`, which are mappings or tuples in column order."""
    frame = frame_of(snapshot.store.spark, rows, table.columns)
    return snapshot.replace(table, frame.coalesce(1), may_lose=may_lose)
