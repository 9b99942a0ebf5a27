"""Record in a feed's state what was learned outside its messages. A refresh may run meanwhile."""

from collections.abc import Callable, Mapping, Sequence
from functools import partial

from pyspark.sql import types as t

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, Problem, is_selected
from commitlake.pipelines.lake.feeds.model.notices import (
    new_problem_warnings,
)
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import FEED_PROPERTY, TableName, state_uri
from commitlake.pipelines.lake.targets.position import Position
from commitlake.pipelines.lake.targets.resumption import expect_owner
from commitlake.pipelines.lake.targets.target import TargetChange, change_target
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets

STATE_SCHEMA = t.StructType([t.StructField(OFFSET, t.LongType())])
# Changes a feed's state. It also gets the log's last offset, which only a load that starts later has before its barrier.
StateEdit = Callable[[FeedState, Offset], None]


def commit_state(
    change: TargetChange, definition: Definition, state: FeedState, at: Position | None = None
) -> None:
    feed, text = change.target, state.to_json()
    if (definition, text) != (feed.definition, feed.version.table_property(FEED_PROPERTY)):
        change.define(definition, feed.owner or "", STATE_SCHEMA, {FEED_PROPERTY: text})
    change.commit(at)


def edit_state(context: JobContext, uri: str, edit: StateEdit, warns: bool = True) -> FeedState:
    """Edit the latest state of the feed in a directory, commit it if it has changed, and return it.

    Args:
        warns: Whether to warn of the problems that tables have gained.
    """

    def apply(change: TargetChange) -> tuple[Definition, FeedState, FeedState]:
        feed, snapshot = change.target, context.store.snapshot()
        assert feed.definition is not None
        expect_owner(snapshot, feed, uri, False)
        before, state = FeedState.of(feed), FeedState.of(feed)
        edit(state, Offset(read_log_offsets(snapshot).next_offset - 1))
        if state != before:
            commit_state(change, feed.definition, state)
            context.wrote = True
        return feed.definition, before, state

    definition, before, state = change_target(context.spark, state_uri(uri), apply)
    at = table_status.FeedLocation(context.store.uri, uri)
    for warning in new_problem_warnings(before, state, definition, at) if warns else ():
        context.warn_once(warning)
    return state


def observe(context: JobContext, uri: str, kind: str, subjects: Mapping[TableName, str]) -> FeedState:
    """Give some tables a problem. If its cause is curable, `sync --snapshot` reloads them, and it then lapses."""

    def add(state: FeedState, offset: Offset) -> None:
        for name, subject in subjects.items():
            state.observe(name, Problem(kind, offset, subject))

    return edit_state(context, uri, add)


def apply_requests(
    context: JobContext,
    uri: str,
    definition: Definition,
    reload: Sequence[str] | None,
    cancelled: Sequence[str] | None,
    ignored: int | None,
) -> None:
    """Record the options `--reload`, `--cancel-reload` and `--ignore-unreadable`. The refresh reports their effects."""
    if ignored is not None:
        edit_state(context, uri, partial(ignore_message, ignored), warns=False)
    if cancelled is not None:
        edit_state(context, uri, partial(cancel_reload, cancelled), warns=False)
    if reload is not None:
        edit_state(context, uri, partial(request_reload, definition, reload), warns=False)


def request_reload(definition: Definition, patterns: Sequence[str], state: FeedState, offset: Offset) -> None:
    """Mark the matching tables for a load. Raises BadInput if there are none, or the feed cannot be loaded."""
    if (traits := TRAITS[definition.changes]).sends_snapshots:
        raise BadInput(
            f"--reload is for Canal's tables. Instead, {traits.reload}.", code="CONFLICTING_OPTIONS"
        )
    selected = sorted(name for name in state.tables if is_selected(name, definition.tables))
    for pattern in (each for each in patterns or [""] if not each.startswith("!")):
        if not any(is_selected(name, [pattern]) for name in selected):
            raise BadInput(
                f"--reload has {pattern!r}; expected a pattern for DATABASE.TABLE that matches one of the feed's tables: "
                f"{table_status.labels(selected) or 'it has none'}.",
                code="INVALID_OPTION",
            )
    for name in (each for each in selected if is_selected(each, patterns)):
        # The user may have corrected Canal's filter, which nothing else shows until the table changes.
        state.withdraw(
            name, [each for each in state.observed.get(name, ()) if each.kind == problems.UNCAPTURED]
        )
        state.observe(name, Problem(problems.RELOAD, offset))


def cancel_reload(patterns: Sequence[str], state: FeedState, _: Offset) -> None:
    """Withdraw the requests for the matching tables. Raises BadInput if none of those awaits its reload."""
    waiting = {
        name: requests
        for name in sorted(state.observed)
        if (
            requests := [
                each for each in table_status.observed_problems(state, name) if each.kind == problems.RELOAD
            ]
        )
    }
    if not patterns or not (chosen := [name for name in waiting if is_selected(name, patterns)]):
        raise BadInput(
            f"--cancel-reload is {','.join(patterns)!r}; expected a pattern that matches a table whose reload was "
            f"requested: {table_status.labels([*waiting]) or 'the feed has none'}.",
            code="INVALID_OPTION",
        )
    for name in chosen:
        state.withdraw(name, waiting[name])


def ignore_message(ignored: int, state: FeedState, offset: Offset) -> None:
    """Stop reporting the message at the offset `ignored`. Raises BadInput if there is none."""
    is_known = state.ignore_unreadable(ignored)
    for name, entry in state.tables.items():
        named = [each for each in (*entry.problems, *state.observed.get(name, ())) if each.offset == ignored]
        if any(each.kind == problems.CHARSET for each in named):
            # Canal now has the columns' character set, but the text that it has damaged remains.
            state.withdraw(name, [each for each in state.observed[name] if each.kind == problems.CHARSET])
            state.observe(name, Problem(problems.WAS_AT_RISK, offset))
        elif columns := {each.subject for each in named if each.kind == problems.GARBLED}:
            state.ignored_text[name] = sorted({*state.ignored_text.get(name, ()), *columns})
        is_known |= any(each.kind in (problems.CHARSET, problems.GARBLED) for each in named)
    if not is_known:
        places = (f"{last} in topic {topic}" for topic, last in sorted(state.unreadable.items()))
        reported = ", ".join([*places, *(str(last) for last, _ in state.doubts.values())])
        raise BadInput(
            f"--ignore-unreadable is {ignored!r}; expected the offset that a warning gives, or that of a topic's last "
            f"unreadable message: {reported or 'the feed has none'}.",
            code="INVALID_OPTION",
        )
