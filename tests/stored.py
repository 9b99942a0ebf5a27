"""Read a store's tables with delta-rs. Spark would first replay the table's log, which takes a second per version."""

import re
from operator import itemgetter
from pathlib import Path

import pyarrow as pa
from deltalake import DeltaTable
from pyspark.sql import Row

# delta-rs takes a path for a URL, and does not have the session's credentials.
PLAIN_LOCAL_PATH = re.compile(r"/[\w/.-]+", re.ASCII)


def table_rows(store, name):
    """Return the rows of a table's latest version, in any order."""
    path = f"{store.uri}/{name}"
    if (
        store.as_of_ms is not None
        or not PLAIN_LOCAL_PATH.fullmatch(path)
        or not Path(path, "_delta_log").exists()
    ):
        return getattr(store, name).collect()
    table = DeltaTable(path)
    rows = pa.table(table.scan()).select([field.name for field in table.schema().fields])
    return [Row(**row) for row in rows.to_pylist(maps_as_pydicts="strict")]


def log_records(store):
    """Return the commit log's rows in order."""
    return sorted(table_rows(store, "commitlog"), key=itemgetter("physical_offset"))
