"""Do to a local Delta table what Trino's Delta connector does, as far as it differs from Spark.

Its data files have no suffix, and statistics of every column. It logs a row-level DELETE or UPDATE as MERGE, and writes no
checksum files. Its VACUUM spares only `_delta_log`. It does not list that directory to find a checkpoint. It
identifies a file by its path alone, and its checkpoints keep the highest transaction version of each application.
"""

import json
import time
import uuid
from itertools import count
from pathlib import Path
from urllib.parse import unquote

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import DeltaTable
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.delta_transaction import DataFiles

QUERY_ID = "20260131_120000_00001_abcde"
_TEXT, _LONG, _INT = pa.string(), pa.int64(), pa.int32()
_MAP, _LIST = pa.map_(_TEXT, _TEXT), pa.list_(_TEXT)
_VECTOR = pa.struct(
    {"storageType": _TEXT, "pathOrInlineDv": _TEXT, "offset": _INT, "sizeInBytes": _INT, "cardinality": _LONG}
)
_CHECKPOINT = pa.schema({
    "txn": pa.struct({"appId": _TEXT, "version": _LONG, "lastUpdated": _LONG}),
    "add": pa.struct({
        "path": _TEXT, "partitionValues": _MAP, "size": _LONG, "modificationTime": _LONG, "dataChange": pa.bool_(),
        "stats": _TEXT, "tags": _MAP, "deletionVector": _VECTOR,
    }),
    "metaData": pa.struct({
        "id": _TEXT, "format": pa.struct({"provider": _TEXT, "options": _MAP}), "schemaString": _TEXT,
        "partitionColumns": _LIST, "configuration": _MAP, "createdTime": _LONG,
    }),
    "protocol": pa.struct({
        "minReaderVersion": _INT, "minWriterVersion": _INT, "readerFeatures": _LIST, "writerFeatures": _LIST,
    }),
})  # fmt: skip


def latest_version(table):
    """Open the table, or raise."""
    log = Path(table, "_delta_log")
    hint = json.loads((log / "_last_checkpoint").read_text()) if (log / "_last_checkpoint").exists() else None
    if hint is None:
        assert (log / f"{0:020}.json").exists(), "Metadata not found in transaction log"
    else:
        name = hint.get("v2Checkpoint", {}).get("path", f"{hint['version']:020}.checkpoint.parquet")
        assert (log / name).exists(), "The hint mentions a non-existent checkpoint file"
        assert hint["size"] > 0
    first = 0 if hint is None else hint["version"]
    return next(version for version in count(first) if not (log / f"{version + 1:020}.json").exists())


def delete(table, matches):
    merge(table, lambda rows: [row for row in rows if not matches(row)])


def merge(table, change):
    """Rewrite each file whose rows `change` alters."""
    actions = []
    for name in _files(table):
        stored = _read(table, name)
        if (rows := change(stored.to_pylist())) != stored.to_pylist():
            actions.append(_remove(name, True))
            actions += [_add(table, pa.Table.from_pylist(rows, stored.schema), True)] if rows else []
    _commit(table, "MERGE", actions)


def optimize(table):
    names = _files(table)
    rows = pa.concat_tables(_read(table, name) for name in names)
    _commit(table, "OPTIMIZE", [*(_remove(name, False) for name in names), _add(table, rows, False)])


def optimize_marked(table, version, files):
    """Compact some files of a snapshot. Its `remove` actions omit their deletion vectors."""
    spark = SparkSession.getActiveSession()
    rows = DataFiles(spark, version).read(spark, files).toArrow().replace_schema_metadata()
    _commit(table, "OPTIMIZE", [*(_remove(file.name, False) for file in files), _add(table, rows, False)])


def checkpoint(table):
    """Commit nothing, and write a checkpoint of that version."""
    _commit(table, "OPTIMIZE", [])
    log, version, state = Path(table, "_delta_log"), latest_version(table), {}
    lines = (line for n in range(version + 1) for line in (log / f"{n:020}.json").read_text().splitlines())
    for action in map(json.loads, lines):
        ((kind, fields),) = action.items()
        if kind == "remove":
            state.pop(("add", fields["path"]), None)
        elif kind in _CHECKPOINT.names:
            key = (kind, fields.get("path") or fields.get("appId"))
            if kind != "txn" or key not in state or state[key][kind]["version"] <= fields["version"]:
                state[key] = action
    pq.write_table(
        pa.Table.from_pylist([*state.values()], _CHECKPOINT), log / f"{version:020}.checkpoint.parquet"
    )
    (log / "._last_checkpoint.crc").unlink(missing_ok=True)
    (log / "_last_checkpoint").write_text(json.dumps({"version": version, "size": len(state)}))


def vacuum(table):
    """As when every file is older than the retention."""
    kept = set(_files(table))
    for path in list(Path(table).rglob("*")):
        name = path.relative_to(table)
        if path.is_file() and name.parts[0] != "_delta_log" and str(name) not in kept:
            path.unlink()


def _files(table):
    return [unquote(path) for path in pa.table(DeltaTable(table).get_add_actions())["path"].to_pylist()]


def _read(table, name):
    return pq.ParquetFile(Path(table, name)).read().replace_schema_metadata()


def _remove(name, changes_rows):
    return {"remove": {"path": name, "deletionTimestamp": _now_ms(), "dataChange": changes_rows}}


def _add(table, rows, changes_rows):
    path = Path(table, f"{QUERY_ID}_{uuid.uuid4()}")
    pq.write_table(rows, path, store_schema=False)
    simple = (each.name for each in rows.schema if each.type in (pa.string(), pa.int32(), pa.int64()))
    values = {name: found for name in simple if (found := rows[name].drop_null().to_pylist())}
    stats = {
        "numRecords": len(rows),
        "minValues": {name: min(found) for name, found in values.items()},
        "maxValues": {name: max(found) for name, found in values.items()},
        "nullCount": {name: rows[name].null_count for name in values},
    }
    fields = {
        "path": path.name,
        "partitionValues": {},
        "size": path.stat().st_size,
        "stats": json.dumps(stats),
    }
    return {"add": {**fields, "modificationTime": _now_ms(), "dataChange": changes_rows}}


def _commit(table, operation, actions):
    version = latest_version(table) + 1
    info = {"version": version, "timestamp": _now_ms(), "operation": operation, "readVersion": version - 1}
    lines = [{"commitInfo": {**info, "operationParameters": {"queryId": QUERY_ID}}}, *actions]
    with Path(table, "_delta_log", f"{version:020}.json").open("x") as file:
        file.writelines(f"{json.dumps(line)}\n" for line in lines)


def _now_ms():
    return time.time_ns() // 1_000_000
