"""The import operation: copy a RocketMQ store directory into a store."""

from collections.abc import Iterable, Mapping
from dataclasses import dataclass, field

from commitlake.pipelines.brokers.broker_files import losses
from commitlake.pipelines.brokers.broker_files.broker_config import BrokerConfig
from commitlake.pipelines.brokers.broker_files.broker_log import BrokerLog
from commitlake.pipelines.brokers.broker_files.directory import BrokerDirectory
from commitlake.pipelines.brokers.broker_files.export_note import SETTINGS_FILE, read_export_note
from commitlake.pipelines.brokers.broker_files.import_log import (
    APPEND_BYTES,
    BrokerStore,
    checked_log_offsets,
    import_next,
    plan_broker_state,
)
from commitlake.pipelines.brokers.broker_files.left_behind import Omission, left_behind
from commitlake.pipelines.brokers.broker_files.store_settings import (
    read_conf_file,
    recovery_settings,
    settings_of,
    with_recorded_address,
)
from commitlake.pipelines.brokers.import_store.deletions import plan_record_deletions, plan_reset_queues
from commitlake.pipelines.brokers.import_store.gaps import plan_gap
from commitlake.pipelines.brokers.import_store.role import MIRROR_OF, expect_not_promoted, plan_mirror_of
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.maintenance.erase.incoming import record_imported
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.metadata.group_offsets import plan_advance_offsets
from commitlake.pipelines.storage.metadata.ignored import describe_ignored
from commitlake.pipelines.storage.metadata.topic_warnings import change_warnings
from commitlake.pipelines.storage.metadata.topics import Topics, read_topics
from commitlake.pipelines.storage.provisioning.change_settings import setting_text
from commitlake.pipelines.storage.provisioning.create import make_store, make_table
from commitlake.pipelines.storage.rocketmq.broker_conf import usable_settings
from commitlake.pipelines.storage.rocketmq.imported import deleted_topics
from commitlake.pipelines.storage.rocketmq.settings import RECOVERY_SETTINGS, Settings
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, SUMMED, OperationResult
from commitlake.pipelines.storage.store.role import SLAVE, expect_master, is_mirror, without_role
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space
from commitlake.schemas import HOLES

RETENTION = "fileReservedTime"


@dataclass(frozen=True)
class ImportStoreResult(OperationResult):
    """The outcome of an import.

    Attributes:
        messages: Records appended to the commit log.
        segments: Commit log files that contributed records.
        truncated_at: Physical offset at which recovery truncated the broker's log, or None.
        lag_bytes: With `follow`, how far the broker's log was ahead of the store when the import finished.
    """

    messages: int = field(metadata=SUMMED)
    segments: int = field(metadata=SUMMED)
    truncated_at: int | None
    lag_bytes: int | None = field(default=None, metadata=OMIT_IF_NONE)


def import_store(
    context: JobContext,
    source: str,
    *,
    broker_conf: str | None = None,
    settings: Mapping[str, str | int | float | bool] | None = None,
    follow: bool = False,
) -> ImportStoreResult:
    """Import a RocketMQ store directory, creating the store if necessary.

    Idempotent: a later call imports only the records that the broker has appended since. That works until the first local
    append, such as a put or a delivery. Use `follow` to prevent those.

    Args:
        source: Path or URI of the broker's `storePathRootDir`.
        broker_conf: Path or URI of its broker.conf. Unknown names are warnings. Its `fileReservedTime` is not adopted, so
            the store keeps all messages.
        settings: Settings for a new store, such as `{"fileReservedTime": 720}`. They override `broker_conf`.
        follow: Mark the store as a mirror, which accepts no local appends until `promote`. Also dispatch and report lag.

    Raises:
        BadInput: If a setting is invalid, or the directory is unreadable or does not continue the store's log.
    """
    return BrokerImport(context, source, broker_conf=broker_conf, settings=settings, follow=follow).run()


class BrokerImport:
    """An import that can run repeatedly, as with `--every`. It does not log a warning that its previous run logged.

    Attributes:
        imported: The records appended by all runs, including one that failed partway.
        left_behind: The broker's state that the last run could not import.
    """

    def __init__(
        self,
        context: JobContext,
        source: str,
        *,
        broker_conf: str | None = None,
        settings: Mapping[str, str | int | float | bool] | None = None,
        follow: bool = False,
    ) -> None:
        self._overrides = {name: setting_text(name, value) for name, value in (settings or {}).items()}
        if Settings.of(self._overrides)["brokerRole"] == SLAVE or MIRROR_OF in self._overrides:
            raise BadInput(
                f"An import cannot set brokerRole=SLAVE or {MIRROR_OF}. Use --follow to mirror the broker.",
                code="INVALID_SETTING",
            )
        self.directory = BrokerDirectory.of(context.spark, str(source))
        self._context, self._broker_conf, self._follow = context, broker_conf, follow
        self._notices: set[str] = set()
        self._previous_notices: set[str] = set()
        self._needs_dispatch = follow
        self.imported = 0
        self.left_behind: list[Omission] = []

    def run(self, *, is_final: bool = False) -> ImportStoreResult:
        """Import everything that the broker has written so far.

        Args:
            is_final: The mirror is about to be promoted, so it also takes records that replicas have not confirmed.
        """
        self._previous_notices, self._notices = self._notices, set()
        context, store = self._context, self._existing_store()
        conf = self._read_conf(store)
        settings = Settings.of(settings_of(self.directory, conf))
        # Read the config first, so that a running broker's offsets are never ahead of the imported rows.
        config = BrokerConfig.read(self.directory)
        is_mirroring = self._follow or (store is not None and is_mirror(store.snapshot()))
        mirrored_to = None
        if is_mirroring and not is_final:
            mirrored_to = read_log_offsets(store.snapshot()).next_offset if store else 0
        log = BrokerLog.read(
            context.spark,
            self.directory,
            conf,
            deleted=deleted_topics(store.snapshot()) if store else {},
            may_be_live=is_mirroring,
            mirrored_to=mirrored_to,
        )
        self._report_log(log)
        config.expect_queue_counts_allowed(store.settings if store else settings)
        if store is None:
            self._create_store(settings)
        elif self._broker_conf is not None:
            self._report_differences(store.settings, settings)
        valid, invalid_names = config.with_valid_names(context.store.settings)
        broker = BrokerStore(log, valid)
        if self._follow:
            # Raises if the store cannot continue this broker's log, before it is marked as a mirror.
            checked_log_offsets(context.store.snapshot(), broker)
            context.commit(lambda snapshot: plan_mirror_of(snapshot, self.directory.uri))
        self._warn(losses.skipped_config(config, invalid_names))
        self._report_ignored(valid)
        self.left_behind = list(left_behind(self.directory, conf))
        if not is_mirroring:
            self._warn(losses.unclean_stop(self.directory, valid))
        topics = read_topics(context.store.snapshot())
        messages, segments = self._import(broker)
        record_imported(context)
        self.left_behind += [Omission(each, is_loss=True) for each in losses.untracked_transactions(log)]
        self._warn(each.warning for each in self.left_behind)
        self._warn(losses.log_warnings(broker, context.store.settings, invalid_names))
        self._warn(change_warnings(context.store.snapshot(), topics))
        self._report_assumed_order(valid, topics)
        if self._needs_dispatch:
            dispatch(context)
        return ImportStoreResult(
            messages, segments, log.end.truncated_at, log.lag_bytes(conf) if self._follow else None
        )

    def _existing_store(self) -> StoreTables | None:
        """Return the store if it exists, after checking that its role and settings allow this import."""
        if not StoreTables(self._context.spark, self._context.store_uri).exists():
            return None
        store = self._context.store
        store.read_settings_again()
        expect_master(store.snapshot())
        if self._follow:
            expect_not_promoted(store.snapshot())
        stored = {name: text for name, text in self._overrides.items() if name not in RECOVERY_SETTINGS}
        differences = store.settings.differences(Settings.of({**store.settings.given, **stored}))
        if RETENTION in stored and RETENTION not in store.settings.given:
            differences = [f"{RETENTION} is not set, requested {stored[RETENTION]}"]
        if differences:
            raise BadInput(
                f"--set applies only to a new store, and {store.uri} has different settings: {'; '.join(differences)}. "
                "Change them with `commitlake settings`.",
                code="STORE_SETTINGS_DIFFER",
            )
        return store

    def _read_conf(self, store: StoreTables | None) -> dict[str, str]:
        """Return the broker's usable settings, with the overrides applied."""
        is_export = bool(read_export_note(self.directory)) and self.directory.exists(SETTINGS_FILE)
        if self._broker_conf is None and store is not None:
            return recovery_settings(store.settings) | self._overrides
        if self._broker_conf is None and not is_export:
            return dict(self._overrides)
        path = self._broker_conf or f"{self.directory.uri.rstrip('/')}/{SETTINGS_FILE}"
        written = read_conf_file(self._context.spark, str(path))
        if not is_export:  # restoring an export restores the store's own retention
            written.pop(RETENTION, None)
        conf, warnings = usable_settings(with_recorded_address(self.directory, written | self._overrides))
        self._warn(warnings)
        if Settings.of(conf)["brokerRole"] == SLAVE:
            self._info("The broker was a slave (brokerRole SLAVE), but the imported store is a master.")
            conf = without_role(conf)
        for line in Settings.of(conf).ignored_setting_notices:
            self._info(line)
        return conf

    def _create_store(self, settings: Settings) -> None:
        role = {MIRROR_OF: self.directory.uri} if self._follow else {}
        warn_of_stray_space(self._context, self._context.store_uri)
        make_store(StoreTables(self._context.spark, self._context.store_uri), {**settings.given, **role})
        self._context.wrote = True
        if RETENTION in settings.given:
            self._info(f"`maintain` deletes messages older than {settings[RETENTION]} hours ({RETENTION}).")
        else:
            self._info(
                f"The store keeps all messages, whatever the broker's {RETENTION}. To enable retention, run "
                f"`commitlake settings set {RETENTION}=HOURS`."
            )

    def _import(self, broker: BrokerStore) -> tuple[int, int]:
        """Import all remaining records. Return their count and the number of segment files that contained them."""
        context, log = self._context, broker.log
        before, segments, imported_to = self.imported, set[int](), None
        with context.progress("importing", log.end.offset - log.start_offset, "bytes") as advance:
            while imported_to is None or imported_to < log.end.offset:
                if self._apply_deletions(broker) or imported_to is None:
                    self._import_state(broker)
                appended = import_next(context.commit, broker, APPEND_BYTES)
                self.imported += appended.counts.get("commitlog", 0)
                segments |= appended.result["segments"]
                advance(appended.result["to_offset"] - (imported_to or log.start_offset))
                imported_to = appended.result["to_offset"]
        return self.imported - before, len(segments)

    def _apply_deletions(self, broker: BrokerStore) -> bool:
        """Check the next batch of records for topics that the broker deleted, and return whether any were newly recorded."""
        context, log = self._context, broker.log
        log_offsets = checked_log_offsets(context.store.snapshot(), broker)
        log.next_rows(log_offsets.next_offset, APPEND_BYTES)  # scans the batch's segments
        log.detect_deleted_topics(broker.config.topics, log_offsets)
        if not log.deleted:
            return False
        recorded = context.commit(lambda snapshot: plan_record_deletions(snapshot, log.deleted))
        self._warn(losses.topics_deleted(recorded.result["topics"], broker.gone_topics))
        self._needs_dispatch |= context.commit(
            lambda snapshot: plan_reset_queues(snapshot, broker, context.now_ms)
        ).wrote
        return recorded.wrote

    def _import_state(self, broker: BrokerStore) -> None:
        """Commit the broker's config, delivery progress and consumer offsets, and any log gap, ahead of its messages."""
        context = self._context
        if checked_log_offsets(context.store.snapshot(), broker).next_offset < broker.log.start_offset:
            make_table(context.store, HOLES)
            if gap := context.commit(lambda snapshot: plan_gap(snapshot, broker, context.now_ms)).result:
                context.warn(
                    f"The broker deleted bytes {gap['from_offset']} to {gap['to_offset']} of its log before they were "
                    f"imported, so at least {gap['messages']:,} messages are missing. The gap is recorded in the table "
                    "`holes`. Import more often than the broker's retention period."
                )
        context.commit(lambda snapshot: plan_broker_state(snapshot, broker))
        context.commit(
            lambda snapshot: plan_advance_offsets(snapshot, broker.consumer_offsets, context.now_ms)
        )

    def _report_log(self, log: BrokerLog) -> None:
        if not log.segments:
            self._info("The broker's log has no segments, so only its config is imported.")
            return
        self._info(
            f"The broker's log has {plural(len(log.segments), 'segment')} of {log.segment_bytes:,} bytes, "
            f"from {log.start_offset} to {log.end.offset}. "
            f"Recovery starts at segment {log.segments[log.recovered_from].start_offset}."
        )
        if log.end.left_out is not None:
            self._info(
                f"Data from offset {log.end.offset} on is left for a later import: {log.end.left_out}."
            )
        if log.end.truncation_reason is not None:
            self._warn(
                [
                    f"The log is truncated at {log.end.offset}, as in the broker's recovery: {log.end.truncation_reason}."
                ]
            )

    def _report_differences(self, current: Settings, requested: Settings) -> None:
        own = {name: current.given[name] for name in (RETENTION, MIRROR_OF) if name in current.given}
        if differences := current.differences(Settings.of({**own, **requested.given})):
            self._info(f"the store keeps its own settings: {'; '.join(differences)}")

    def _report_ignored(self, config: BrokerConfig) -> None:
        """List the topic and group attributes that are stored but have no effect."""
        for file, configs in (("topics.json", config.topics), ("subscriptionGroup.json", config.groups)):
            line = describe_ignored({name: one.without_effect for name, one in (configs or {}).items()})
            if line is not None:
                self._info(f"{file}: {line}")

    def _report_assumed_order(self, config: BrokerConfig, before: Topics) -> None:
        """Warn of new topics with priorities, unless it is known which of their levels goes first."""
        known = {name for name, topic in before.items() if topic.has_priorities}
        added = sorted(
            {name for name, topic in (config.topics or {}).items() if topic.has_priorities} - known
        )
        is_known = self._broker_conf is not None or "priorityOrderAsc" in self._context.store.settings.given
        if added and not is_known and not read_export_note(self.directory):
            self._context.warn(
                f"Without --broker-conf, consumers of {listed(added)} take the highest priority number first, as brokers "
                "do by default. If this broker has priorityOrderAsc=false, run "
                "`commitlake settings set priorityOrderAsc=false`."
            )

    def _info(self, text: str) -> None:
        if self._is_new(text):
            self._context.info(text)

    def _warn(self, warnings: Iterable[str]) -> None:
        for text in filter(self._is_new, warnings):
            self._context.warn(text)

    def _is_new(self, notice: str) -> bool:
        self._notices.add(notice)
        return notice not in self._previous_notices
