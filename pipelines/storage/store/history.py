"""Record in a table's properties for how long it keeps its old Delta versions.

A table without that record keeps them for a week. maintain/history_length.py chooses another length, and maintain/history.py
applies it. A table on which a user has set one of Delta's own retention properties is exempt.
"""

from collections.abc import Mapping

from commitlake.pipelines.engine.spark_internals.delta_log import HISTORY_PROPERTY
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.schemas import TABLES, Table

HISTORY_SETTING = "historyReservedTime"
# Up to this length, a history's checkpoints list so few replaced files that frequent ones are cheap.
SHORT_HISTORY_SECONDS = 6 * 3_600
# For how long Delta's checkpoints list a removed file.
TOMBSTONE_RETENTION = "delta.deletedFileRetentionDuration"
# Set by Delta's DROP FEATURE. Readers without that feature depend on particular checkpoints.
CHECKPOINT_PROTECTION = "delta.requireCheckpointProtectionBeforeVersion"


def has_users_log_retention(properties: Mapping[str, str]) -> bool:
    """Return whether a user has decided how long a table's commit files stay."""
    is_off = properties.get("delta.enableExpiredLogCleanup", "").lower() == "false"
    return is_off or "delta.logRetentionDuration" in properties


def has_users_retention(properties: Mapping[str, str]) -> bool:
    """Return whether a user has decided how long a table's commit files or replaced data files stay."""
    is_users = TOMBSTONE_RETENTION in properties and not _has_own_retention(properties)
    return is_users or has_users_log_retention(properties)


def requested_seconds(settings: Settings) -> int | None:
    """Return `historyReservedTime` in seconds, or None if it is unset.

    >>> requested_seconds(Settings.of({"historyReservedTime": "0.25"})), requested_seconds(Settings.of({}))
    (900, None)
    """
    return round(float(settings[HISTORY_SETTING]) * 3_600) if HISTORY_SETTING in settings.given else None


def recorded_seconds(properties: Mapping[str, str]) -> int | None:
    """Return the length of history that a table records, if it does."""
    return int(properties[HISTORY_PROPERTY]) if HISTORY_PROPERTY in properties else None


def kept_seconds(store: StoreTables) -> int | None:
    """Return the length of a store's history as it is set, or as its tables record it. None for the default week."""
    if (requested := requested_seconds(store.settings)) is not None:
        return requested
    recorded = (
        recorded_seconds(store.delta(table).newest().properties) for table in TABLES if store.has_table(table)
    )
    return min((each for each in recorded if each is not None), default=None)


def table_seconds(store_seconds: int | None, properties: Mapping[str, str]) -> int | None:
    """Return the length of a table's history, given its store's. None for the default week, or a user's retention.

    >>> table_seconds(900, {}), table_seconds(900, {TOMBSTONE_RETENTION: "interval 2 days"})
    (900, None)
    """
    return None if has_users_retention(properties) else store_seconds


def property_changes(store_seconds: int | None, properties: Mapping[str, str]) -> dict[str, str | None]:
    """Return the properties to change, so that a table records its store's history. None removes a property."""
    wanted: dict[str, str | None] = {HISTORY_PROPERTY: None}
    if (seconds := table_seconds(store_seconds, properties)) is not None:
        wanted = {HISTORY_PROPERTY: str(seconds), TOMBSTONE_RETENTION: _interval(seconds)}
    elif _has_own_retention(properties):
        wanted[TOMBSTONE_RETENTION] = None
    return {name: value for name, value in wanted.items() if properties.get(name) != value}


def record_history(store: StoreTables, table: Table, store_seconds: int | None) -> None:
    """Make a table record its store's history. Idempotent."""

    def changes(version: DeltaSnapshot) -> dict[str, str | None]:
        return property_changes(store_seconds, version.properties)

    if wanted := changes(store.delta(table).newest()):
        store.expect_writable()
        path = store.path(table)
        set_properties(store.spark, store.uri, path, wanted, lambda newest: changes(newest) == wanted)


def update_recorded_histories(store: StoreTables, store_seconds: int | None) -> None:
    """Apply a new length to the tables that record an earlier one. The others record it at their first cut."""
    for table in filter(store.has_table, TABLES):
        if HISTORY_PROPERTY in store.delta(table).newest().properties:
            record_history(store, table, store_seconds)


def _has_own_retention(properties: Mapping[str, str]) -> bool:
    seconds = properties.get(HISTORY_PROPERTY)
    return seconds is not None and properties.get(TOMBSTONE_RETENTION) == _interval(seconds)


def _interval(seconds: int | str) -> str:
    return f"interval {seconds} seconds"
