"""The verify operation: compare the tables of a lake's change feeds with a MySQL database."""

import time
from collections.abc import Collection, Mapping, Sequence
from dataclasses import dataclass, field, replace

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, TableEntry, is_selected
from commitlake.pipelines.lake.feeds.model.table_status import FeedLocation, explain
from commitlake.pipelines.lake.feeds.model.units import NEVER, Offset
from commitlake.pipelines.lake.feeds.observations import StateEdit, edit_state
from commitlake.pipelines.lake.feeds.request import FeedRequest, feed_location
from commitlake.pipelines.lake.targets.feed_directory import TableName, open_feed, state_uri
from commitlake.pipelines.lake.targets.resumption import expect_owner
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.messaging.consume.options import expect_number
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import PYTHON_ONLY, OperationResult
from commitlake.pipelines.times import system_time_ms
from commitlake.pipelines.workflows.mysql.catalog import list_tables
from commitlake.pipelines.workflows.mysql.source import MysqlSource, connected
from commitlake.pipelines.workflows.snapshots.operation import DEFAULT_CONNECTIONS
from commitlake.pipelines.workflows.verify.comparison import Comparer
from commitlake.pipelines.workflows.verify.verdicts import TableVerdict, record
from commitlake.pipelines.workflows.verify.waiting import DEFAULT_WAIT_SECONDS, POLL_SECONDS, FeedWatch


@dataclass(frozen=True)
class VerifyResult(OperationResult):
    """The outcome of a comparison with MySQL.

    Attributes:
        proved: Tables that equal the database.
        differing: Tables that differ from it.
        unproved: Tables in which no difference was found, but of which something could not be compared.
        tables: The verdict on each table.
    """

    proved: int
    differing: int
    unproved: int
    tables: tuple[TableVerdict, ...] = field(default=(), metadata=PYTHON_ONLY, repr=False)


@dataclass(frozen=True)
class Compared:
    """A verdict, with the system time and the table's `rename_offset` when its comparison began."""

    verdict: TableVerdict
    began_ms: int
    rename_offset: Offset = NEVER

    @classmethod
    def by(cls, comparer: Comparer, name: TableName) -> Compared:
        began_ms = system_time_ms()
        state = FeedState.of(Target(comparer.context.spark, state_uri(comparer.uri)))
        return cls(comparer.compare(name), began_ms, state.tables.get(name, TableEntry()).rename_offset)


def verify(
    context: JobContext,
    to: str,
    against: str,
    *,
    tables: str | Sequence[str] | None = None,
    connections: int = DEFAULT_CONNECTIONS,
    wait_seconds: float = DEFAULT_WAIT_SECONDS,
    values: bool = False,
) -> VerifyResult:
    """Compare every row and column of a change feed's tables with MySQL, while both keep changing.

    It only reads from MySQL, and takes no lock. It waits for changes that are on their way, so keep `sync` running. The
    feed records the time of each proof. A table that differs becomes `inexact`, so that `sync --snapshot` reloads it.

    Args:
        to: The directory of `sync`'s tables, or of one change feed.
        against: A URL such as `jdbc:mysql://HOST/DATABASE`. The account is in MYSQL_USER and MYSQL_PASSWORD.
        tables: Patterns such as `shop.order*`. A leading `!` excludes. Default: all that the feed selects.
        connections: How many key ranges of a table are read at once. One more connection finds the ranges.
        wait_seconds: How long to wait for a feed that does not advance.
        values: Add the values of the example rows to the result. They are never stored.

    Raises:
        BadInput: If an option is invalid, `to` has no change feed of this store, or no table matches.
        StoreError: If MySQL cannot be read.
    """
    source = MysqlSource.parse(against, "--against")
    expect_number("--connections", connections, 1)
    expect_number("--wait", wait_seconds, 0.0)
    patterns = FeedRequest.parse((), None, None, tables, rebuild=False, take_over=False).tables or ()
    context.store.expect_writable()
    location = feed_location(context.store.snapshot(), to)
    if not (feeds := open_feeds(context, location)):
        raise BadInput(
            f"{location} has no change feed; expected the directory that `sync` has in --to.",
            code="TARGET_NOT_FOUND",
        )
    for uri, feed in feeds.items():
        expect_owner(context.store.snapshot(), feed, uri)
    with connected(context.spark, source) as (connection, _):
        existing = [*list_tables(connection, source)]
    chosen = {
        uri: [name for name in names if is_selected(name, patterns)]
        for uri, names in tables_by_feed(feeds, existing, source.database).items()
    }
    if not any(chosen.values()):
        raise BadInput(
            f"No table of {source} is selected; check the database's name, and --tables here and in `sync`.",
            code="INVALID_OPTION",
        )
    verdicts = unknown_tables(
        patterns, source.database, {name for names in chosen.values() for name in names}, location
    )
    for uri, names in chosen.items():
        watch = FeedWatch(context, uri, wait_seconds, lambda: time.sleep(POLL_SECONDS))
        comparer = Comparer(context, uri, source, connections, watch, shows_values=values)
        verdicts += _compare_all(comparer, names)
    count = [each.status for each in verdicts].count
    return VerifyResult(count("proved"), count("differs"), count("unproved"), tuple(verdicts))


def unknown_tables(
    patterns: Sequence[str], database: str, chosen: Collection[TableName], uri: str
) -> list[TableVerdict]:
    """Return an `unproved` verdict for each table of a database that is asked for by its name, but cannot be compared."""
    problem = "Neither MySQL nor the lake has such a table, or --tables leaves it out, here or in `sync`."
    named = (
        each
        for each in patterns
        if each.lower().startswith(f"{database.lower()}.") and not {*"*?["} & {*each}
    )
    known = {".".join(name) for name in chosen}
    return [TableVerdict(each, uri, problem=problem) for each in dict.fromkeys(named) if each not in known]


def open_feeds(context: JobContext, uri: str) -> dict[str, Target]:
    """Return the feeds of a lake by their directories, or else the feed that is at `uri`."""
    places = (uri, *(f"{uri}/{changes}" for changes in FORMATS))
    return {place: feed for place in places if (feed := open_feed(context.spark, place)) is not None}


def tables_by_feed(
    feeds: Mapping[str, Target], existing: Sequence[TableName], database: str
) -> dict[str, list[TableName]]:
    """Return each feed's tables of a database. Those that only MySQL has go to the feed that has most of the others."""
    databases, listed = {database, *(name[0] for name in existing)}, dict[str, set[TableName]]()
    for uri, feed in feeds.items():
        entries = FeedState.of(feed).tables.items()
        current = (name for name, entry in entries if not entry.is_dropped or name in existing)
        listed[uri] = {name for name in current if name[0] in databases and len(name) == 2}
    listed[max(listed, key=lambda uri: len(listed[uri]))] |= {*existing}.difference(*listed.values())
    return {
        uri: sorted(name for name in listed[uri] if is_selected(name, feed.definition.tables))
        for uri, feed in feeds.items()
        if feed.definition is not None
    }


def _compare_all(comparer: Comparer, names: Sequence[TableName]) -> list[TableVerdict]:
    """The verdicts are recorded together, because each commit makes a running refresh of the feed start again."""
    context, done = comparer.context, {}
    try:
        for name in names:
            done[name] = Compared.by(comparer, name)
            context.info(f"{'.'.join(name)}: {done[name].verdict.status}")
    finally:
        verdicts = record_all(context, comparer.uri, done) if done else []
    return verdicts


def record_all(
    context: JobContext, uri: str, done: Mapping[TableName, Compared], also: StateEdit = lambda *_: None
) -> list[TableVerdict]:
    """Store the proofs and differences in the feed. Return the verdicts with what the feed then reports.

    Args:
        also: Another edit for the same commit.
    """

    def edit(state: FeedState, offset: Offset) -> None:
        for name, each in done.items():
            record(each.verdict, name, each.began_ms, state, offset, each.rename_offset)
        also(state, offset)

    state, at = edit_state(context, uri, edit, warns=False), FeedLocation(context.store.uri, uri)
    definition = Target(context.spark, state_uri(uri)).definition
    assert definition is not None
    reported = {name: explain(state, name, definition, at) for name in done if name in state.tables}
    return [replace(each.verdict, reported=reported.get(name)) for name, each in done.items()]
