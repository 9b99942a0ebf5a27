"""Settings of the store, by their broker.conf names."""

from commitlake.schemas.table import Table, columns

STORE_SETTINGS = Table(
    "store_settings",
    "One row per explicitly configured setting.",
    columns(
        ("name", "string", "name as in broker.conf"),
        ("value", "string", "value as it was given"),
    ),
    key=("name",),
)
