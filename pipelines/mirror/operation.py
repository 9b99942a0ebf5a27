"""The import operation: copy a RocketMQ store directory into a store."""

from collections.abc import Iterable
from dataclasses import dataclass
from functools import partial

from commitlake.pipelines.admin.create import make_store
from commitlake.pipelines.broker_files.broker_config import BrokerConfig
from commitlake.pipelines.broker_files.broker_log import BrokerLog
from commitlake.pipelines.broker_files.directory import BrokerDirectory
from commitlake.pipelines.broker_files.export_note import SETTINGS_FILE, read_export_note
from commitlake.pipelines.broker_files.import_log import (
    BrokerStore,
    groups_further_on,
    import_next,
    plan_broker_state,
)
from commitlake.pipelines.broker_files.left_behind import left_behind
from commitlake.pipelines.broker_files.losses import (
    damage_stepped_over,
    light_queues,
    names_refused,
    offsets_set_back,
    popped,
    queues_begun_again,
    topic_violations,
)
from commitlake.pipelines.broker_files.store_settings import recovery_settings, settings_of
from commitlake.pipelines.consume.offsets import plan_import_offsets
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.rocketmq.broker_conf import read_broker_conf
from commitlake.pipelines.rocketmq.settings import Settings
from commitlake.pipelines.store.context import JobContext
from commitlake.pipelines.store.result import OperationResult
from commitlake.pipelines.store.role import SLAVE, expect_master, without_role
from commitlake.pipelines.store.store import Store


@dataclass(frozen=True)
class ImportStoreResult(OperationResult):
    """The outcome of an import.

    Attributes:
        messages: Records appended to the commit log.
        segments: Commit log files that contributed records.
        truncated_at: Physical offset at which recovery truncated the broker's log, or None.
    """

    messages: int
    segments: int
    truncated_at: int | None


def import_store(context: JobContext, source: str, *, broker_conf: str | None = None) -> ImportStoreResult:
    """Import a RocketMQ store directory, creating the store if necessary.

    Idempotent: a later call imports only the records that the broker has appended since.

    Args:
        source: Path or URI of the broker's `storePathRootDir`.
        broker_conf: Path or URI of its broker.conf.

    Raises:
        BadInput: If the directory is unreadable or does not continue the store's log.
    """
    directory = BrokerDirectory(source)
    store = Store(context.spark, context.store_uri)
    conf = read_conf(context, broker_conf or _conf_of_export(directory, store))
    if conf.get("brokerRole") == SLAVE:
        context.info(
            "the broker was a slave (brokerRole SLAVE); the store that is made of its files is a master"
        )
        conf = without_role(conf)
    for line in Settings.of(conf).not_acting_told:
        context.info(line)
    if store.exists():
        expect_master(store.snapshot())
    if broker_conf is None and store.exists():
        conf = recovery_settings(store.settings)
    settings = settings_of(directory, conf)
    # Read before the log: the offsets of a running broker must not be ahead of the imported rows.
    config = BrokerConfig.read(directory)
    log = BrokerLog.read(context.spark, directory, conf)
    tell_end(context, log)
    config.expect_few_queues(store.settings if store.exists() else Settings.of(settings))
    if not store.exists():
        make_store(store, settings)
        context.wrote = True
    elif broker_conf is not None and (differences := store.settings.differences(Settings.of(settings))):
        context.info(f"the store keeps its own settings: {'; '.join(differences)}")
    warn(
        context,
        names_refused(config.refused_subscriptions(), "it is left out; `commitlake subscribe` records one"),
    )
    config, refused = config.with_valid_names(context.store.settings)
    left_out = "it is left out of the store's topics and groups, and so is what groups had read of it"
    warn(context, names_refused(refused, left_out))
    tell_without_effect(context, config)
    warn(context, left_behind(directory, conf))
    broker = BrokerStore(log, config)
    warn(context, offsets_set_back(broker))
    warn(context, popped(broker))
    warn(context, light_queues(log))
    context.commit(lambda snapshot: plan_broker_state(snapshot, broker))
    # A commit a group, as a consumer makes it: the two may run at the same time.
    for group, offsets in groups_further_on(context.store.snapshot(), broker.consumer_offsets).items():
        context.commit(partial(plan_import_offsets, group=group, offsets=offsets, now_ms=context.now_ms))
    messages, segments = import_rows(context, broker)
    warn(context, damage_stepped_over(log))
    warn(context, queues_begun_again(log))
    complaints = topic_violations(log, context.store.settings, refused)
    warn(context, names_refused(complaints, "its messages are imported, and no topic is made of it"))
    return ImportStoreResult(messages, segments, log.end.truncated_at)


def warn(context: JobContext, losses: Iterable[str]) -> None:
    for loss in losses:
        context.warn(loss)


def import_rows(context: JobContext, broker: BrokerStore) -> tuple[int, int]:
    """Append until the log's end; returns the numbers of rows and of segments with rows."""
    messages, segments, reached = 0, set[int](), None
    log = broker.log
    with context.progress("importing", log.end.offset - log.start_offset, "bytes") as advance:
        while reached is None or reached < log.end.offset:
            appended = import_next(context.commit, broker)
            messages += appended.counts.get("commitlog", 0)
            segments |= appended.result["segments"]
            advance(appended.result["to_offset"] - (reached or log.start_offset))
            reached = appended.result["to_offset"]
    return messages, len(segments)


def read_conf(context: JobContext, path: str | None) -> dict[str, str]:
    """The settings of a broker.conf, here or at a URI; none without a path."""
    if path is None:
        return {}
    directory, _, name = path.rpartition("/")
    content = BrokerDirectory(directory or (path[:1] if path.startswith("/") else ".")).read(name)
    if content is None:
        raise BadInput(f"there is no file {path}; expected the broker's settings, broker.conf")
    return read_broker_conf(context.spark, content.decode("utf-8", "replace"), path)


def _conf_of_export(directory: BrokerDirectory, store: Store) -> str | None:
    """The file with the settings of the store of which a directory is the export, for a new store."""
    if store.exists() or not read_export_note(directory) or not directory.exists(SETTINGS_FILE):
        return None
    return f"{directory.uri.rstrip('/')}/{SETTINGS_FILE}"


def tell_without_effect(context: JobContext, config: BrokerConfig) -> None:
    """Say what the broker's topics and groups have that is kept here and that no job reads."""
    for file, configs in (("topics.json", config.topics), ("subscriptionGroup.json", config.groups)):
        unused = {setting for one in (configs or {}).values() for setting in one.without_effect}
        if unused:
            context.info(f"{file}: kept, but without effect here: {', '.join(sorted(unused))}")


def tell_end(context: JobContext, log: BrokerLog) -> None:
    if not log.segments:
        context.info("the broker's log has no segments: only its config is imported")
        return
    context.info(
        f"the broker's log: {len(log.segments)} segments of {log.segment_bytes:,} bytes, from {log.start_offset} to "
        f"{log.end.offset}; recovered from segment {log.segments[log.recovered_from].start_offset} on"
    )
    if log.end.left_out is not None:
        context.info(
            f"{log.end.left_out}; import again when it has, and what follows {log.end.offset} comes too"
        )
    if log.end.cut_reason is not None:
        context.warn(
            f"the log is cut at {log.end.offset}, as the broker's own recovery would: {log.end.cut_reason}"
        )
