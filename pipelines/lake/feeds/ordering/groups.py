"""Find the tables whose events have to be ordered together."""

from collections.abc import Iterable, Iterator, Mapping

from commitlake.pipelines.lake.feeds.model.events import StatementEvent, TableEvent
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.statements import CreateTable
from commitlake.pipelines.lake.targets.feed_directory import TableName


def with_plans(
    events: Iterable[TableEvent], plans: Mapping[TableName, TablePlan]
) -> Iterator[tuple[list[TableEvent], dict[TableName, TablePlan]]]:
    """Yield each group of `connected` events, and the plans of the tables that it names."""
    for group in connected(events):
        yield group, {name: plans[name] for each in group for name in each.names if name in plans}


def connected(events: Iterable[TableEvent]) -> list[list[TableEvent]]:
    """Group the events so that no table, nor a template that CREATE TABLE LIKE copies, is in two groups."""
    named = [each for each in events if each.names]
    parents: dict[TableName, TableName] = {}

    def root(name: TableName) -> TableName:
        while (parent := parents.get(name, name)) != name:
            name = parent
        return name

    for event in named:
        statements = event.statements if isinstance(event, StatementEvent) else ()
        templates = (each.like for each in statements if isinstance(each, CreateTable) and each.like)
        for name in (*event.names, *templates):
            parents[root(name)] = root(event.names[0])
    groups: dict[TableName, list[TableEvent]] = {}
    for event in named:
        groups.setdefault(root(event.names[0]), []).append(event)
    return list(groups.values())
