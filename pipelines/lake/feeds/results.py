"""Describe what a refresh of a feed has done, and warn of the problems that it has found."""

from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field, replace

from commitlake.pipelines.errors import StoreError, describe_failure
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Problem, is_selected
from commitlake.pipelines.lake.feeds.model.notices import (
    awaits_load,
    load_notices,
    new_problem_warnings,
    unattributed_warnings,
)
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName, table_uri
from commitlake.pipelines.lake.targets.result import FeedTable, MaterializeResult, describe_rows
from commitlake.pipelines.storage.store.context import JobContext


@dataclass
class RefreshTotals:
    """By table, the rows that a refresh has written and deleted, and the exception that stopped it."""

    written: Counter[TableName] = field(default_factory=Counter)
    deleted: Counter[TableName] = field(default_factory=Counter)
    failures: dict[TableName, Exception] = field(default_factory=dict)


def feed_result(
    context: JobContext,
    uri: str,
    definition: Definition,
    before: FeedState,
    state: FeedState,
    totals: RefreshTotals,
    offset: int,
) -> MaterializeResult:
    """List each table with its status, and warn about the problems that are new."""
    tables, errors, at = [], [], table_status.FeedLocation(context.store.uri, uri)
    for warning in new_problem_warnings(before, state, definition, at):
        # A check of the server may have recorded and announced it during the refresh.
        context.warn_once(warning)
    for warning in unattributed_warnings(before, state, definition, at):
        context.warn(warning)
    if definition.tables and not any(is_selected(name, definition.tables) for name in state.tables):
        context.warn_once(f"no table of {uri} matches --tables {','.join(definition.tables)!r} yet")
    affected = table_status.problems_by_table(state, definition)
    for name in table_status.listed_tables(state, definition):
        entry, found = state.tables[name], affected.get(name, [])
        table = FeedTable(".".join(name), table_uri(uri, name), table_status.status_of(entry, found))
        table = replace(table, written=totals.written[name], deleted=totals.deleted[name])
        if found:
            text = table_status.describe(found, definition.changes, at, [name])
            table = replace(table, code=problems.CAUSES[found[0].kind].code, problem=text)
        if entry.stop and table_status.is_stopped(entry):
            errors.append(_stop_error(context, name, table, entry.stop, at, totals.failures.get(name)))
        tables.append(table)
    for notice in _notices(uri, definition, before, state, totals):
        context.info(notice)
    return MaterializeResult(
        1,
        totals.written.total(),
        totals.deleted.total(),
        next_offset=offset,
        failed_targets=len(errors),
        errors=tuple(errors),
        tables=tuple(tables),
        changed_uris=frozenset(table_uri(uri, name) for name in totals.written),
    )


def _stop_error(
    context: JobContext,
    name: TableName,
    table: FeedTable,
    stop: Problem,
    at: table_status.FeedLocation,
    failure: Exception | None,
) -> StoreError:
    text = table_status.summary([name], True, table.problem or "")
    error = StoreError(text, code=table.code, remedy=table_status.remedy_of(stop, at, [name]))
    if failure is not None:
        error.__cause__ = failure
        # Only this has the exception's text, which can differ in each attempt.
        context.warn_once(f"{table.uri}: {describe_failure(failure)}", key=f"{table.uri} {stop}")
    return error


def _notices(
    uri: str, definition: Definition, before: FeedState, state: FeedState, totals: RefreshTotals
) -> Iterator[str]:
    earlier, affected = (table_status.problems_by_table(each, definition) for each in (before, state))
    if solved := [name for name in earlier if not (name in affected or awaits_load(earlier[name]))]:
        yield f"no problems remain in {table_status.labels(solved)}"
    if totals.written:
        rows = describe_rows(totals.written.total(), totals.deleted.total())
        yield f"{uri}: {rows} in {plural(len(totals.written), 'table')}"
    yield from load_notices(before, state, definition)
