"""Write and read the table property that holds a source table's state, in any released version."""

from collections.abc import Mapping
from typing import Any

from commitlake.pipelines.lake.feeds.model.column_types import ColumnType
from commitlake.pipelines.lake.feeds.model.feed_state import Loaded, Problem
from commitlake.pipelines.lake.feeds.model.filling import Filling
from commitlake.pipelines.lake.feeds.model.source_table import (
    CanalOrder,
    DebeziumOrder,
    LogExtent,
    Restart,
    SourceColumn,
    SourceTable,
    TableHistory,
    ValueHandling,
)
from commitlake.pipelines.lake.feeds.model.units import NEVER, NO_STAMP
from commitlake.pipelines.lake.targets import stored_json


def to_json(table: SourceTable) -> str:
    return stored_json.dump(
        {
            "columns": list(map(_stored_column, table.columns)),
            "problems": [each.to_stored() for each in table.problems],
            "latent": [(position, each.to_stored()) for position, each in table.history.latent],
            "key": table.key,
            "topics": table.extent.topics,
            "is_dropped": table.is_dropped,
            "has_rows": table.history.has_rows,
            "has_origins": table.values.has_origins,
            "has_start": table.extent.has_start,
            "start_offset": table.extent.start_offset,
            "first_offset": table.extent.first_offset,
            "barrier_offset": table.extent.barrier_offset,
            "rename_offset": table.extent.rename_offset,
            "cleared_at": table.history.cleared_at,
            "changed_at": table.history.changed_at,
            "statement_at": table.history.statement_at,
            "renamed_at": table.history.renamed_at,
            "snapshot_at": table.history.snapshot_at,
            "statements": table.history.statements,
            "restarts": [
                (each.topic, each.offset, each.lane, each.since_ms, each.until_ms, each.stamp)
                for each in table.debezium.restarts
            ],
            "statement_ms": table.history.statement_ms,
            "statement_lane": table.canal.statement_lane,
            "source": table.source,
            "heir": table.history.heir,
            "server": table.debezium.server,
            "has_had_rows": table.history.has_had_rows,
            "rows_from": table.canal.rows_from,
            "lanes": table.canal.lanes,
            "early_move_stamp": table.canal.early_move_stamp,
            "loaded": table.extent.loaded and table.extent.loaded.to_stored(),
            "is_loading": table.canal.is_loading,
            "nulls_from": table.values.nulls_from,
            "filling_offset": table.filling.offset,
            "filling_stamp": table.filling.stamp,
            "incremental_ms": table.filling.incremental_ms,
            "snapshot_markers": table.filling.markers,
        }
    )


def from_json(text: str, uri: str) -> SourceTable:
    """Read the state of the table at `uri`. Raises StoreError if a newer release wrote it."""
    stored = stored_json.load(text, uri)
    if stored["version"] == 1:
        stored |= _added_in_version_2(stored)
    return SourceTable(
        columns=list(map(_column, stored["columns"])),
        key=stored["key"],
        is_dropped=stored["is_dropped"],
        source=stored["source"],
        problems=list(map(Problem.from_stored, stored["problems"])),
        history=TableHistory(
            has_rows=stored["has_rows"],
            has_had_rows=stored["has_had_rows"],
            cleared_at=stored["cleared_at"],
            changed_at=stored["changed_at"],
            snapshot_at=stored["snapshot_at"],
            renamed_at=stored["renamed_at"],
            heir=stored["heir"] and tuple(stored["heir"]),
            statement_at=stored["statement_at"],
            statement_ms=stored["statement_ms"],
            statements=[(digest, stamp) for digest, stamp in stored["statements"]],
            latent=[(position, Problem.from_stored(each)) for position, each in stored["latent"]],
        ),
        extent=LogExtent(
            topics=stored["topics"],
            has_start=stored["has_start"],
            start_offset=stored["start_offset"],
            first_offset=stored["first_offset"],
            barrier_offset=stored["barrier_offset"],
            loaded=Loaded.from_stored(stored.get("loaded")),
            rename_offset=stored.get("rename_offset", NEVER),
        ),
        filling=Filling(
            offset=stored.get("filling_offset", NEVER),
            stamp=stored.get("filling_stamp", NO_STAMP),
            incremental_ms=stored.get("incremental_ms", NEVER),
            markers=stored.get("snapshot_markers", 0),
        ),
        canal=CanalOrder(
            lanes=stored["lanes"],
            statement_lane=stored["statement_lane"],
            rows_from=stored["rows_from"],
            early_move_stamp=stored["early_move_stamp"],
            is_loading=stored["is_loading"],
        ),
        debezium=DebeziumOrder([Restart(*each) for each in stored["restarts"]], stored["server"]),
        values=ValueHandling(stored["has_origins"], stored["nulls_from"]),
    )


def _added_in_version_2(stored: Mapping[str, Any]) -> dict[str, Any]:
    digest = stored["statement_digest"].partition(" ")[0]
    return {
        "statements": [(digest, 0)] if digest else [],
        "restarts": [("", 0, "", time_ms, time_ms - 1) for time_ms in stored["restarts_ms"]],
        "statement_ms": NEVER,
        "statement_lane": "",
        "source": "",
        "heir": None,
        "server": "",
        "has_had_rows": stored["has_rows"],
        "rows_from": 0 if stored["has_rows"] else NEVER,
        "lanes": [],
        "early_move_stamp": NEVER,
        "is_loading": False,
    }


def _stored_column(column: SourceColumn) -> dict[str, Any]:
    return {
        "name": column.name,
        "type": _stored_type(column.type),
        "declared": column.declared and _stored_type(column.declared),
        "is_confirmed": column.is_confirmed,
        "is_unsigned": column.is_unsigned,
        "is_unicode": column.is_unicode,
        "is_retired": column.is_retired,
        "since": column.since,
        "fill": column.fill,
        "former_names": column.former_names,
        "stored_as": column.stored_as,
    }


def _column(stored: Mapping[str, Any]) -> SourceColumn:
    return SourceColumn(
        name=stored["name"],
        type=_type(stored["type"]),
        declared=stored["declared"] and _type(stored["declared"]),
        former_names=[(position, name) for position, name in stored["former_names"]],
        is_confirmed=stored["is_confirmed"],
        is_unsigned=stored["is_unsigned"],
        is_unicode=stored.get("is_unicode", False),
        is_retired=stored["is_retired"],
        since=stored["since"],
        fill=stored["fill"],
        stored_as=stored["stored_as"],
    )


def _stored_type(kind: ColumnType) -> dict[str, Any]:
    return {"sql": kind.sql, "family": kind.family, "scale": kind.scale, "labels": kind.labels}


def _type(stored: Mapping[str, Any]) -> ColumnType:
    return ColumnType(stored["sql"], stored["family"], stored["scale"], tuple(stored["labels"]))
