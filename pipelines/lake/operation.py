"""The materialize operation: create, refresh and unregister targets."""

from collections.abc import Iterable, Sequence
from dataclasses import replace

from commitlake.pipelines.engine.runtime.file_modes import create_top_directory
from commitlake.pipelines.errors import BadInput, StoreError, as_store_error
from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.acceptance import accept_known_gaps
from commitlake.pipelines.lake.catalog import LakeCatalog, feed_sources
from commitlake.pipelines.lake.feeds.operation import materialize_feed
from commitlake.pipelines.lake.feeds.request import split_list
from commitlake.pipelines.lake.names import keeping_names, record_names, unregister_target
from commitlake.pipelines.lake.targets.compaction import set_deletion_vectors
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import open_feed
from commitlake.pipelines.lake.targets.locations import (
    add_to_catalog,
    expect_vacant,
    is_table_name,
    make_directory,
    resolve,
)
from commitlake.pipelines.lake.targets.ownership import take_over_advice, take_over_command
from commitlake.pipelines.lake.targets.registry import (
    Registration,
    all_registrations,
    own_names,
    own_registrations,
    plan_register,
)
from commitlake.pipelines.lake.targets.result import MaterializeResult as MaterializeResult
from commitlake.pipelines.lake.targets.result import describe_rows
from commitlake.pipelines.lake.targets.resumption import decide, find_membership
from commitlake.pipelines.lake.targets.spacing import RewriteSpacing
from commitlake.pipelines.lake.targets.target import Target, TargetChange, change_target
from commitlake.pipelines.lake.topics.planning import RefreshRequest, requested_definition
from commitlake.pipelines.lake.topics.refresh import RefreshCounts, refresh
from commitlake.pipelines.lake.topics.rows import target_rows, topic_messages
from commitlake.pipelines.lake.topics.upsert import as_changes
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.stray_spaces import warn_of_stray_space


def materialize(
    context: JobContext,
    topic: str | Sequence[str] | None = None,
    *,
    to: str | None = None,
    select: str | None = None,
    upsert_key: str | Sequence[str] | None = None,
    delete_where: str | None = None,
    order_by: str | Sequence[str] | None = None,
    partition_by: str | Sequence[str] | None = None,
    changes: str | None = None,
    time_zone: str | None = None,
    tables: str | Sequence[str] | None = None,
    rebuild: bool = False,
    take_over: bool = False,
    unregister: bool = False,
    ignore_unreadable: int | None = None,
    source: str | Sequence[str] | None = None,
    deletion_vectors: bool | None = None,
    database: str | None = None,
    reload: str | Sequence[str] | None = None,
    omit_bodies: bool | None = None,
    cancel_reload: str | Sequence[str] | None = None,
    accept_gaps: bool = False,
) -> MaterializeResult:
    """Write a topic's new messages to a plain Delta table with typed columns, creating and registering it if needed.

    Each message is applied exactly once, even if runs are interrupted or concurrent. A target remembers its options, so
    later runs need only `to`. Without `to`, all registered targets, or those of `topic`, are refreshed.

    Args:
        topic: The topic. Required for a new target. A change feed takes several, or patterns with `*`, and adds them
            to those that it has.
        to: The target: a path, a URI or `DATABASE.TABLE`. For a change feed, the directory of its tables.
        select: Expressions such as `id, amount * 100 AS cents`, or a query of the topic's view that transforms each
            message on its own. Default: the columns of the typed view.
        upsert_key: Columns of the target. Only the newest row per key is kept.
        delete_where: A condition on the target's columns. A row that matches deletes its key.
        order_by: Columns of the target, such as a version. The greatest values decide which change to a key is the newest,
            even if an older one arrives later. Default: the order of the log.
        partition_by: Columns of the target, or `none`. Default: `message_date`, or none with `upsert_key`.
        changes: `canal` or `debezium`: read a change feed, and keep one table per source table at
            `DATABASE/[SCHEMA/]TABLE` in `to`. The feed gives their columns and keys, so the options above do not apply.
        time_zone: The time zone of Canal's JVM, which its TIMESTAMP values need.
        tables: Patterns such as `shop.order*` that select a feed's tables. One that starts with `!` excludes.
        rebuild: Derive the rows of all retained messages again. Required to change an option other than `tables`.
        take_over: Make this store the owner of a target that another store has written, for example after a failover.
            The store's earlier erasures are then applied to it.
        unregister: Remove the target from the store's registry instead of refreshing it. Its files remain.
        ignore_unreadable: The offset of a feed's unreadable message, from its warning. That message and the earlier
            ones of its topic are harmless, so they no longer make tables `inexact`. It also settles a warning about
            damaged text that names this offset.
        source: Rules such as `west=cdc_west*` for a feed from several servers. The databases of the Debezium connectors
            or Canal topics that match get the prefix `west_`. The name `default` declares them to be the feed's main
            server instead. Adding a rule needs `rebuild`.
        deletion_vectors: Mark the replaced rows of an upsert target or feed instead of rewriting their files. Some Delta
            readers then refuse the tables. Changing it needs no rebuild. Default: as before, or off for a new target.
        database: Register the tables of the change feed, or without `to` of all feeds, in this database of the session's
            catalog. It is not remembered, so give it to every run.
        reload: Patterns such as `shop.order*` for the tables of a Canal feed that `sync` with `snapshot` is to read from
            MySQL again. They are `inexact` until it has. That `sync` may already be running.
        omit_bodies: Set `message.body` and `message.body_text` to NULL in new rows whose columns hold the whole JSON
            body. Changing it needs no rebuild. Default: as before, or off for a new target.
        cancel_reload: Patterns for the tables whose requested reload is withdrawn.
        accept_gaps: Accept what `tables` has reported so far about a topic's lost messages, skipped and
            reordered changes, or rows that predate a feed. A table is then `ok` until it has a new gap.

    Raises:
        BadInput: If an option is invalid, or `to` holds other data or belongs to another store.
        StoreError: If a target no longer matches the log and must be rebuilt, or a feed's table cannot be updated.
            The feed's other tables are updated first.
    """
    options = {
        "select": select,
        "upsert_key": upsert_key,
        "delete_where": delete_where,
        "order_by": order_by,
        "partition_by": partition_by,
        "omit_bodies": omit_bodies,
    }
    feed_options = (changes, time_zone, tables, ignore_unreadable, source, reload, cancel_reload)
    has_options, has_feed_options = _has_any(options.values()), _has_any(feed_options)
    has_any = has_options or has_feed_options or deletion_vectors is not None
    _expect_location(to, unregister, changes_target=rebuild or take_over or has_any or accept_gaps)
    if to is not None and accept_gaps:
        accept_known_gaps(context, to, take_over)
    catalog = None if database is None else LakeCatalog(context, database)
    if catalog is not None:
        expect_feed(context, to, changes)
    if to is not None and not unregister and (changes is not None or is_feed_location(context, to)):
        if has_options:
            raise BadInput(
                "A change feed takes its columns and keys from its messages, so --select, --upsert-key, --delete-where, "
                "--order-by, --partition-by and --omit-bodies do not apply.",
                code="CONFLICTING_OPTIONS",
            )
        with keeping_names(context, to, take_over):
            result = materialize_feed(
                context,
                to,
                split_list(topic or ()),
                changes=changes,
                time_zone=time_zone,
                tables=tables,
                rebuild=rebuild,
                take_over=take_over,
                ignore_unreadable=ignore_unreadable,
                reload=reload,
                cancel_reload=cancel_reload,
                source=source,
                deletion_vectors=deletion_vectors,
            )
        return _finished(context, result, catalog, to)
    topic = _single_topic(topic, has_feed_options)
    if to is None:
        return _finished(context, _refresh_all(context, topic), catalog, to)
    if unregister:
        return _unregister(context, to)
    return materialize_topic(
        context,
        to,
        RefreshRequest(topic, {**options, "deletion_vectors": deletion_vectors}, rebuild, take_over),
    )


def _has_any(options: Iterable[object]) -> bool:
    return any(value is not None for value in options)


def _expect_location(to: str | None, unregister: bool, changes_target: bool) -> None:
    if to is None and (changes_target or unregister):
        raise BadInput("These options apply to one target; name it with --to.", code="MISSING_OPTION")
    if unregister and changes_target:
        raise BadInput("--unregister takes only --to.", code="CONFLICTING_OPTIONS")


def _single_topic(topic: str | Sequence[str] | None, has_feed_options: bool) -> str | None:
    """Return the topic of a run that does not name a change feed."""
    if topic is not None and not isinstance(topic, str):
        if len({*topic}) > 1:
            raise BadInput(
                f"--topic is given for {listed([*dict.fromkeys(topic)])}, but only a change feed has several topics. "
                "Run `materialize` once per topic, each with its own --to, or create a feed with --changes.",
                code="CONFLICTING_OPTIONS",
            )
        topic = topic[0] if topic else None
    if has_feed_options or len(split_list(topic or ())) > 1:
        raise BadInput(
            "--time-zone, --tables, --source, --reload, --cancel-reload, --ignore-unreadable and several topics are for "
            "change feeds. Give --to the directory of a feed, such as lake/canal, or create one with --changes.",
            code="MISSING_OPTION",
        )
    return topic


def _refresh_all(context: JobContext, topic: str | None) -> MaterializeResult:
    result = refresh_registered(context, topic)
    if topic is not None and not result.targets and not result.errors:
        raise BadInput(f"Topic {topic!r} has no target yet; name one with --to.", code="MISSING_OPTION")
    return result


def _finished(
    context: JobContext, result: MaterializeResult, catalog: LakeCatalog | None, to: str | None
) -> MaterializeResult:
    """Name the tables, even if one has failed."""
    try:
        if catalog is not None:
            register_feeds(context, catalog, to)
    finally:
        result.expect_no_failure()
    return result


def expect_feed(context: JobContext, to: str | None, changes: str | None) -> None:
    """Raise BadInput if --database comes with the target of a topic."""
    if to is not None and changes is None and not is_feed_location(context, to):
        raise BadInput(
            "--database names the tables of change feeds. To name a topic's table, use --to DATABASE.TABLE.",
            code="CONFLICTING_OPTIONS",
        )


def register_feeds(context: JobContext, catalog: LakeCatalog, to: str | None) -> None:
    """Add the tables of one feed, or of all, to the catalog."""
    snapshot = context.store.snapshot()
    uris = [each.uri for each in own_registrations(snapshot)] if to is None else [resolve(snapshot, to).uri]
    feeds = list(filter(None, (open_feed(context.spark, uri) for uri in uris)))
    catalog.register(
        {uri: name for feed in feeds for uri, name in feed_sources(feed).items()},
        {uri: name for feed in feeds for uri, name in feed_sources(feed, dropped=True).items()},
    )


def is_feed_location(context: JobContext, to: str) -> bool:
    """Return whether `to` is the directory of a change feed."""
    return (
        not is_table_name(to)
        and open_feed(context.spark, resolve(context.store.snapshot(), to).uri) is not None
    )


def refresh_registered(
    context: JobContext, topic: str | None = None, spacing: RewriteSpacing | None = None
) -> MaterializeResult:
    """Refresh the store's targets, or those of one topic. One that fails is in the result, and does not stop the others."""
    snapshot = context.store.snapshot()
    own, refreshed, errors = own_registrations(snapshot), [], {}
    feeds: list[MaterializeResult] = []
    for inherited in all_registrations(snapshot).values():
        if inherited not in own:
            context.warn_once(
                f"skipped {inherited.uri}, which the store at {inherited.store_uri} registered. Run "
                f"{take_over_command(context.store.uri, inherited.uri)}, or the same with --unregister instead"
            )
    # With targets of its own, the store may have left the others to the former master on purpose.
    if not own and (advice := take_over_advice(snapshot)):
        context.warn_once(advice)
    for registration in own:
        if topic not in (None, *registration.topics):
            continue
        try:
            if open_feed(context.spark, registration.uri) is not None:
                with keeping_names(context, registration.uri):
                    feeds.append(materialize_feed(context, registration.uri, spacing=spacing))
            else:
                refreshed.append(
                    _refresh(context, registration.uri, RefreshRequest(registration.topic, spacing=spacing))
                )
        except Exception as failure:
            if context.is_interruption(failure):
                raise
            errors[registration.uri] = as_store_error(failure, code="TARGET_REFRESH_FAILED")
    refreshed += [RefreshCounts(each.next_offset or 0, each.written, each.deleted) for each in feeds]
    result = _result(refreshed, [*errors.values(), *(error for each in feeds for error in each.errors)])
    tables = tuple(table for each in feeds for table in each.tables or ())
    return replace(result, tables=tables if feeds else None, target_errors=errors)


def materialize_topic(context: JobContext, to: str, request: RefreshRequest) -> MaterializeResult:
    """Create, register and refresh the target of one topic. `to` must not be the directory of a change feed."""
    store = context.store
    store.expect_writable()
    location = resolve(store.snapshot(), to)
    target = Target(context.spark, location.uri)
    if target.definition is not None and target.definition.changes:
        raise BadInput(
            f"{location.uri} is a table of a change feed; name the feed's directory with --to.",
            code="TARGET_OVERLAPS",
        )
    if not (is_named := location.uri in own_names(store.snapshot())):
        record_names(context, take_over=request.take_over)  # those of the older tables
    if target.definition is None and request.topic is not None:
        expect_vacant(store.snapshot(), target)
        warn_of_stray_space(context, location.uri)
        definition = Definition(request.topic).with_options(**request.options)  # type: ignore[arg-type]
        change_target(
            context.spark, location.uri, lambda change: _create(context, change, definition, request.lake)
        )
        target = Target(context.spark, location.uri)
    elif target.definition is None and location.uri not in (known := all_registrations(store.snapshot())):
        raise BadInput(
            f"There is no materialized table at {location.uri!r}; the store's targets are: {', '.join(known) or 'none'}. "
            "To create one, add --topic.",
            code="TARGET_NOT_FOUND",
        )
    definition = requested_definition(target, store, request)
    topic, stored = definition.topic, target.definition
    if (
        target.is_keyed
        and target.belongs_to(store.uri)
        and stored
        and stored.deletion_vectors != definition.deletion_vectors
    ):
        set_deletion_vectors(context.spark, location.uri, definition.deletion_vectors)
    decision = decide(find_membership(store.snapshot(), target, location.uri), take_over=request.take_over)
    if decision.may_lack_erasures and decision.findings.is_own:  # a take-over is marked by its refresh
        change_target(context.spark, location.uri, _mark_unchecked)
    # Registered before it has rows, so that retention and erasure cannot overlook it.
    registration = Registration(location.uri, topic, location.table_name, store.uri)
    if all_registrations(store.snapshot()).get(location.uri) != registration:
        context.commit(lambda snapshot: plan_register(snapshot, registration))
    if not is_named:
        record_names(context)
    counts = _refresh(context, location.uri, request)
    if to.lower() == location.table_name:
        add_to_catalog(context.spark, location)
    return _result([counts], [])


def _mark_unchecked(change: TargetChange) -> None:
    """Record that a target was out of the reach of erasures while it was unregistered."""
    change.mark_unchecked()
    change.commit()


def _create(context: JobContext, change: TargetChange, definition: Definition, lake: str | None) -> None:
    """Check the definition and create an empty target, unless a concurrent run has created a table."""
    if change.target.version.exists:
        return
    snapshot = context.store.snapshot()
    expect_topic(snapshot, definition.topic)
    messages = topic_messages(snapshot, change.spark, definition.topic, 0, 0)
    rows, schema = target_rows(snapshot, messages, definition, None)
    if definition.upsert_key:
        as_changes(rows, definition, 0)
    create_top_directory(context.spark, lake or change.target.uri)
    make_directory(change.target.uri)
    change.define(definition, context.store.uri, schema)
    change.commit()
    context.wrote = True


def _refresh(context: JobContext, uri: str, request: RefreshRequest) -> RefreshCounts:
    counts = refresh(context, uri, request)
    if counts.written or counts.deleted:
        context.info(f"{uri}: {describe_rows(counts.written, counts.deleted)}")
    return counts


def _unregister(context: JobContext, to: str) -> MaterializeResult:
    snapshot = context.store.snapshot()
    uri, known = resolve(snapshot, to, use_catalog=False).uri, all_registrations(snapshot)
    if uri not in known:
        raise BadInput(
            f"{to!r} is not registered; the store's targets are: {', '.join(known) or 'none'}.",
            code="TARGET_NOT_FOUND",
        )
    unregister_target(context, uri)
    context.info(f"unregistered {uri}; its files remain, and the store no longer changes them")
    return MaterializeResult(targets=1)


def _result(refreshed: Sequence[RefreshCounts], errors: Sequence[StoreError]) -> MaterializeResult:
    return MaterializeResult(
        targets=len(refreshed),
        written=sum(counts.written for counts in refreshed),
        deleted=sum(counts.deleted for counts in refreshed),
        body_errors=sum(counts.body_errors for counts in refreshed),
        skipped=sum(counts.skipped for counts in refreshed),
        next_offset=min((counts.next_offset for counts in refreshed), default=None),
        failed_targets=len(errors),
        errors=tuple(errors),
        total_body_errors=sum(counts.total_body_errors for counts in refreshed),
    )
