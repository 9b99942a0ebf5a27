"""Decide for how long a store's table keeps its old Delta versions, and record that in the table's properties.

By default they stay for a week. With the setting `historyReservedTime`, maintain/history.py deletes them sooner. A table on
which a user has set one of Delta's own retention properties is exempt.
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


def history_seconds(settings: Settings, properties: Mapping[str, str]) -> int | None:
    """Return the length of a table's history. None if the setting is unset, or the table has a retention of its own.

    >>> settings = Settings.of({"historyReservedTime": "0.25"})
    >>> history_seconds(settings, {}), history_seconds(settings, {TOMBSTONE_RETENTION: "interval 2 days"})
    (900, None)
    """
    is_users = TOMBSTONE_RETENTION in properties and not _has_own_retention(properties)
    if HISTORY_SETTING not in settings.given or is_users or has_users_log_retention(properties):
        return None
    return round(float(settings[HISTORY_SETTING]) * 3_600)


def property_changes(settings: Settings, properties: Mapping[str, str]) -> dict[str, str | None]:
    """Return the properties to change, so that a table's agree with the setting. None removes a property."""
    wanted: dict[str, str | None] = {HISTORY_PROPERTY: None}
    if (seconds := history_seconds(settings, properties)) is not None:
        wanted = {HISTORY_PROPERTY: str(seconds), TOMBSTONE_RETENTION: _interval(seconds)}
    elif _has_own_retention(properties):
        wanted[TOMBSTONE_RETENTION] = None
    return {name: value for name, value in wanted.items() if properties.get(name) != value}


def record_history(store: StoreTables, table: Table, settings: Settings) -> None:
    """Make a table's properties agree with the setting. Idempotent."""

    def changes(version: DeltaSnapshot) -> dict[str, str | None]:
        return property_changes(settings, version.properties)

    if wanted := changes(store.delta(table).newest()):
        store.expect_writable()
        path = store.path(table)
        set_properties(store.spark, store.uri, path, wanted, lambda newest: changes(newest) == wanted)


def update_recorded_histories(store: StoreTables, settings: Settings) -> None:
    """Apply a changed setting to the tables that record an earlier one. The others record it at their first cut."""
    for table in filter(store.has_table, TABLES):
        if HISTORY_PROPERTY in store.delta(table).newest().properties:
            record_history(store, table, settings)


def _has_own_retention(properties: Mapping[str, str]) -> bool:
    seconds = properties.get(HISTORY_PROPERTY)
    return seconds is not None and properties.get(TOMBSTONE_RETENTION) == _interval(seconds)


def _interval(seconds: int | str) -> str:
    return f"interval {seconds} seconds"
