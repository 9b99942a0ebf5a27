"""Overwrite small tables, such as topics or settings, with up to a few thousand rows held on the driver."""

from collections.abc import Mapping
from dataclasses import asdict
from typing import Any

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
    return (snapshot.replace(table, [row if isinstance(row, Mapping) else asdict(row) for row in rows]),)
