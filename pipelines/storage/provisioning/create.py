"""Create a store, or add missing tables to one.

The settings are written after all tables exist, so their presence shows that the store is complete.
"""

import shlex
from collections.abc import Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from pathlib import Path

from pyspark.errors import IllegalArgumentException
from pyspark.sql import SparkSession

from commitlake.pipelines.engine.spark_internals.sessions import cloned
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.metadata.groups import plan_first_groups
from commitlake.pipelines.storage.metadata.topics import plan_first_topics
from commitlake.pipelines.storage.provisioning.change_settings import setting_text
from commitlake.pipelines.storage.rocketmq.broker_conf import read_broker_conf, usable_settings
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space
from commitlake.pipelines.storage.store.table_commit import set_properties
from commitlake.pipelines.storage.store.tables import (
    GENERATION,
    NEWEST_GENERATION,
    create_missing,
    missing_tables,
    with_creation_lock,
)
from commitlake.schemas import DERIVED, PROGRESS, STORE_SETTINGS, TABLES, Table


@dataclass(frozen=True)
class CreateStoreResult(OperationResult):
    """The outcome of creating a store.

    Attributes:
        settings: Number of settings that were given explicitly.
    """

    settings: int


def create_store(
    context: JobContext,
    *,
    settings: Mapping[str, str | int | float | bool] | None = None,
    broker_conf: str | Path | None = None,
) -> CreateStoreResult:
    """Create an empty store with RocketMQ's system topics and groups.

    Idempotent: an interrupted creation resumes, and an existing store with the same settings is kept.

    Args:
        settings: Store settings by name, such as `{"fileReservedTime": 168}`. They override `broker_conf`.
        broker_conf: Local path of a RocketMQ broker.conf to read settings from.

    Raises:
        BadInput: If a setting is invalid, or a store with different settings exists at the location.
    """
    from_file = {} if broker_conf is None else _read_settings(context, Path(broker_conf))
    explicit = {name: setting_text(name, value) for name, value in (settings or {}).items()}
    requested = Settings.of(from_file | explicit)
    for line in requested.ignored_setting_notices:
        context.info(line)
    for warning in requested.history_warnings:
        context.warn(warning)
    warn_of_stray_space(context, context.store_uri)
    store = make_store(StoreTables(context.spark, context.store_uri), requested.given)
    # A new store is checked too, because a concurrent run may have created it with different settings.
    differences = store.settings.differences(requested)
    if differences:
        raise BadInput(
            f"A store with different settings already exists at {store.uri}: {'; '.join(differences)}. Nothing was "
            "changed. Pass the same settings, choose another location, or change them with `commitlake settings`.",
            code="STORE_SETTINGS_DIFFER",
        )
    if not is_slave(store.snapshot()):  # a slave replicates its master's topics and groups
        context.commit(partial(_plan_system_metadata, settings=requested))
    return CreateStoreResult(settings=len(requested.given))


def create_if_missing(context: JobContext) -> None:
    """Create a store with the default settings, or complete an interrupted creation. An existing store keeps its own."""
    store = StoreTables(context.spark, context.store_uri)
    if not store.exists():
        warn_of_stray_space(context, context.store_uri)
        make_store(store)
        context.info(f"created the store at {store.uri}")
    if not is_slave(store.snapshot()):
        context.commit(partial(_plan_system_metadata, settings=store.settings))


def _read_settings(context: JobContext, broker_conf: Path) -> dict[str, str]:
    try:
        content = broker_conf.read_bytes()
    except OSError as failure:
        raise BadInput(
            f"{broker_conf} cannot be read ({failure.strerror}); expected a broker.conf.",
            code="INVALID_BROKER_CONF",
        ) from None
    settings, warnings = usable_settings(read_broker_conf(context.spark, content, str(broker_conf)))
    for warning in warnings:
        context.warn(warning)
    return settings


def _plan_system_metadata(snapshot: Snapshot, settings: Settings) -> Plan:
    """Compute the writes that add RocketMQ's system topics and groups, unless an earlier run has added them."""
    writes = (*plan_first_topics(snapshot, settings).writes, *plan_first_groups(snapshot).writes)
    return Plan(writes, concurrent_writes=len(writes))


def make_store(store: StoreTables, settings: Mapping[str, str] | None = None) -> StoreTables:
    """Create the tables and record the settings, resuming an interrupted creation. Adds no topics or groups.

    Raises:
        BadInput: If a setting is invalid, or the directory holds an incomplete backup.
    """
    checked = Settings.of(settings or {})
    if "timeZone" in checked.given:
        _expect_java_time_zone(store.spark, checked["timeZone"])
    if store.exists():
        make_tables(store)
        return store
    store.expect_no_backup()
    store.expect_no_messages()
    if "`" in store.uri:
        raise BadInput(
            f"The store path {store.uri} contains a backtick, and Delta cannot create tables in such a path. Choose "
            "another path, or create the store elsewhere and move its directory.",
            code="INVALID_PATH",
        )
    recreate_tables(store, TABLES)
    commit(store, partial(_plan_settings, given=checked.given))  # `given` has passwords redacted
    return store


def _expect_java_time_zone(spark: SparkSession, zone: str) -> None:
    """Reject a time zone that is in Python's database but not in the JVM's, because puts would fail."""
    try:
        cloned(spark).conf.set("spark.sql.session.timeZone", zone)
    except IllegalArgumentException:
        raise BadInput(
            f'The setting timeZone is "{zone}", which this Java version does not know. Update Java, or use an equivalent '
            "zone in a form such as Europe/Berlin, UTC or +02:00.",
            code="INVALID_SETTING",
        ) from None


def _plan_settings(snapshot: Snapshot, given: Mapping[str, str]) -> Plan:
    """Compute the write that saves a new store's settings, unless a concurrent run has saved them."""
    if snapshot.transaction_version(STORE_SETTINGS) >= 0:
        return Plan()
    return Plan((snapshot.replace(STORE_SETTINGS, sorted(given.items())),))


def make_tables(store: StoreTables) -> None:
    """Create the missing tables that can be rebuilt from the log, or that a later release introduced.

    Raises:
        StoreError: If any other table was deleted. An empty replacement would reuse offsets or repeat deliveries.
    """
    _make_tables(store, TABLES)


def make_table(store: StoreTables, table: Table) -> None:
    """Upgrade a store from an older release by creating this table, and any tables introduced no later than it."""
    if not store.has_table(table):
        _make_tables(store, [each for each in TABLES if each.generation <= table.generation])


def recreate_tables(store: StoreTables, tables: Sequence[Table]) -> None:
    """Create the given tables if they are missing, even if they were deleted and their rows are lost."""
    with_creation_lock(store, lambda: create_missing(store, tables))


def deleted_tables(missing: Sequence[Table], recorded: int) -> list[Table]:
    """Return the missing tables that must have been deleted, as opposed to introduced by a later release.

    Tables are introduced in numbered generations. A table once existed if the store has recorded that generation or has a
    table of a later one. Optional tables and those that can be rebuilt from the log are never returned.

    Args:
        missing: Every table that the store lacks.
        recorded: The result of `recorded_generation`.

    >>> from commitlake.schemas import CLAIMS, FLOORS, HOLES
    >>> [table.name for table in deleted_tables([FLOORS, CLAIMS, HOLES], recorded=0)], deleted_tables([HOLES], recorded=0)
    (['floors'], [])
    >>> [table.name for table in deleted_tables([HOLES], recorded=HOLES.generation)]
    ['holes']
    """
    present = [table for table in TABLES if table not in missing and not table.optional]
    complete = max(max((table.generation for table in present), default=0) - 1, recorded)
    return [
        table
        for table in missing
        if table.generation <= complete and not table.optional and table not in (*DERIVED, PROGRESS)
    ]


def recorded_generation(store: StoreTables) -> int:
    """Return the schema version recorded in the store, which determines the tables it should have; 0 if none is."""
    if not store.has_table(STORE_SETTINGS):
        return 0
    return int(store.snapshot().table_property(STORE_SETTINGS, GENERATION) or 0)


def _make_tables(store: StoreTables, tables: Sequence[Table]) -> None:
    def create() -> None:
        missing = missing_tables(store, TABLES)
        lost = ", ".join(table.name for table in deleted_tables(missing, recorded_generation(store)))
        if lost:
            raise StoreError(
                f"The store at {store.uri} has lost its table {lost}, which cannot be rebuilt automatically. Run "
                f"`commitlake validate --store {shlex.quote(store.uri)}` for recovery steps.",
                code="TABLE_LOST",
            )
        create_missing(store, [table for table in missing if table in tables])
        if missing and all(table in tables for table in missing):
            _record_generation(store)

    with_creation_lock(store, create)


def _record_generation(store: StoreTables) -> None:
    """Record that the store now has all tables of this release, so that a later deletion can be detected."""
    set_properties(
        store.spark,
        store.uri,
        store.path(STORE_SETTINGS),
        {GENERATION: str(NEWEST_GENERATION)},
        lambda newest: int(newest.table_property(GENERATION) or 0) < NEWEST_GENERATION,
    )
