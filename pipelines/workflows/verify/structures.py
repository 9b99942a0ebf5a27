"""Read a table's structure on both sides, and decide whether the two differ."""

from collections.abc import Collection, Mapping
from dataclasses import dataclass, field

from commitlake.pipelines.engine.spark_internals.jdbc import JdbcConnection
from commitlake.pipelines.lake.feeds.formats import sources
from commitlake.pipelines.lake.feeds.formats.loads import LoadedTable
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.writing.tables import stored_state
from commitlake.pipelines.lake.targets.feed_directory import TableName, table_uri
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.workflows.mysql.catalog import dated_changes, describe, is_hidden, is_listed
from commitlake.pipelines.workflows.verify.columns import structure_differences


@dataclass(frozen=True)
class Structures:
    """A table as MySQL and the lake describe it. Either may lack it.

    Attributes:
        is_converted: Whether the connector maps MySQL's types to its own. Other types are then no difference.
        differences: By column, how the structures differ.
    """

    table: LoadedTable | None
    state: SourceTable | None
    is_converted: bool
    differences: Mapping[str, str] = field(default_factory=dict)
    is_only_in_lake: bool = False

    @property
    def differs(self) -> bool:
        return self.is_only_in_lake or bool(self.differences)


def read_structures(connection: JdbcConnection, feed: Target, name: TableName) -> Structures:
    """The lake is read first, so that it is not ahead of MySQL."""
    assert feed.definition is not None
    state = stored_state(Target(feed.spark, table_uri(feed.uri.rpartition("/")[0], name)))
    table = describe(connection, name) if is_listed(connection, name) else None
    is_converted = feed.definition.changes != "canal"
    if state is None or (table is None and state.is_dropped) or (table is not None and is_converted):
        return Structures(table, state, is_converted)
    if table is not None:
        return Structures(
            table, state, False, structure_differences(table, state, is_hidden(connection, name))
        )
    existing = dated_changes(connection, name[0])
    is_gone = is_of_server(FeedState.of(feed), name, existing) and not is_hidden(connection, name)
    return Structures(None, state, is_converted, is_only_in_lake=is_gone)


def is_of_server(feed: FeedState, name: TableName, existing: Collection[TableName]) -> bool:
    """Return whether a table has come from the server with the `existing` ones, rather than from another shard's."""
    if (entry := feed.tables.get(name)) is None:
        return False
    others = [feed.tables[each] for each in existing if each in feed.tables]
    own, theirs = (
        {*entry.topics} - {LOADS_TOPIC},
        {topic for each in others for topic in each.topics} - {LOADS_TOPIC},
    )
    if own & theirs:
        return True
    # A load or a proof may have used another shard's URL.
    may_be_a_shard = own and theirs and all(each.source != entry.source for each in others)
    return not may_be_a_shard and (entry.loaded is not None or name in feed.proved_ms)


def has_several_servers(feed: Target) -> bool:
    """Nothing tells which of them a URL names."""
    rules = feed.definition.source if feed.definition else ()
    return any(not rule.startswith(f"{sources.DEFAULT}=") for rule in rules)
