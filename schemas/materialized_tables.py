"""The registry of the Delta tables that `materialize` derives from topics."""

from commitlake.schemas.table import Table, columns

MATERIALIZED_TABLES = Table(
    "materialized_tables",
    "One row per target of `materialize`. Its options and position are stored in the target itself.",
    columns(
        ("uri", "string", "location of the target"),
        ("topic", "string", "the topic that it is derived from"),
        ("table_name", "string", "its name in the catalog, if it was created by name; otherwise null"),
        ("store_uri", "string", "the store that registered it; a copy of the store ignores the row"),
    ),
    key=("uri",),
    optional=True,
)
