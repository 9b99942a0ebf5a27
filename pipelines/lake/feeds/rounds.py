"""Apply one range of the log to a feed's tables.

A round commits its end to the feed, then each changed table, then the feed's new position. A table records the round
that it has applied, so a run that continues an interrupted or concurrent round skips it.
"""

import re
from collections.abc import Callable, Mapping
from dataclasses import replace
from functools import partial

from pyspark.sql import DataFrame, SparkSession

from commitlake.pipelines.engine.runtime.query_size import small_session
from commitlake.pipelines.errors import CommitConflictError, StoreError, describe_failure
from commitlake.pipelines.lake.feeds.feed_log import FeedLog, can_resume, replay_plan
from commitlake.pipelines.lake.feeds.late_changes import Search, plan_search, searched
from commitlake.pipelines.lake.feeds.loaded_messages import LoadedMessages, is_small_load, loaded_messages
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.events import RowEvent, StatementEvent, UnreadableEvent
from commitlake.pipelines.lake.feeds.model.feed_state import (
    ROUND,
    FeedState,
    Problem,
    Round,
    TableEntry,
    is_selected,
)
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.source_table import SourceTable
from commitlake.pipelines.lake.feeds.model.traits import TRAITS
from commitlake.pipelines.lake.feeds.model.units import LOG_START, Offset
from commitlake.pipelines.lake.feeds.planning.names import linked, resolved
from commitlake.pipelines.lake.feeds.planning.round_plan import plan_round, write_order
from commitlake.pipelines.lake.feeds.survey import Survey
from commitlake.pipelines.lake.feeds.writing.tables import (
    TableOutcome,
    before_round,
    stored_plan,
    stored_state,
    write_table,
)
from commitlake.pipelines.lake.targets.feed_directory import TableName, table_uri
from commitlake.pipelines.lake.targets.target import Target, TargetChange
from commitlake.pipelines.storage.store.old_files import data_files
from commitlake.pipelines.storage.store.threads import spark_thread_pool, table_threads

_OF_ROW_ORDER = (problems.DISORDER, problems.TOAST)


class FeedRound:
    """The planning and writing of one round.

    Attributes:
        state: The feed's state, which the round updates.
        outcomes: The tables that this run has written.
        failures: The exceptions that stopped tables. Their texts may quote rows, so the feed does not store them.
        needs_waiting: Whether a statement, a load or a message out of order concerns a waiting table. Other tables may
            depend on its outcome, so the round must be planned again, without deferring any.
    """

    def __init__(
        self,
        spark: SparkSession,
        uri: str,
        log: FeedLog,
        state: FeedState,
        position: Offset,
        this: Round,
        survey: Survey,
    ) -> None:
        self.state, self.outcomes = state, dict[TableName, TableOutcome]()
        self.failures: dict[TableName, Exception] = {}
        self._spark, self._uri, self._log, self._position = spark, uri, log, position
        self._this, self._survey = this, survey
        self._events = resolved(survey.events, state.tables, state.exact_names)
        self._observed = {name: table_status.observed_problems(state, name) for name in state.observed}
        self._changes: dict[TableName, TargetChange] = {}
        self._bases: dict[TableName, Target] = {}
        self._plans: dict[TableName, TablePlan] = {}
        self._replayed: set[TableName] = set()
        self._searches: dict[TableName, Search] = {}
        urgent = (each for each in self._events if isinstance(each, StatementEvent) or each.load)
        self.needs_waiting = any(
            name in log.waiting for each in urgent if each.span.last_offset >= position for name in each.names
        )

    def plan(self) -> bool:
        """Open the tables that the round concerns, list new ones in the state, and return whether there are any."""
        names = self._concerned()
        self._note_feed_events()
        stops = self._deferrals(names)
        stops |= self._open(names - stops.keys())
        before = {name: self._initial_plan(name) for name in self._changes.keys() - stops.keys()}
        self._plans = plan_round(self._events, before, self._log.definition.changes, self._template)
        for name, plan in list(self._plans.items()):
            if (stop := self._planned_stop(plan)) is not None:
                stops[name] = stop
            elif not (plan.state.columns or plan.state.problems or name in self.state.tables):
                del self._plans[name]  # only statements name it, such as DROP TABLE IF EXISTS
            elif not plan.state.extent.topics and self._log.definition.source:
                plan.state.is_dropped = True  # its messages now belong to a table with a prefix
        self._stop_linked(stops, names)
        for name in self._plans:
            self.state.tables.setdefault(name, TableEntry())
        self._plan_searches()
        self._defer_disordered()
        return bool(self._plans)

    def _concerned(self) -> set[TableName]:
        """Return the selected tables that have messages to apply, and note those that are derived again."""
        state, events = self.state, self._events
        marked = {name for name, entry in state.tables.items() if entry.must_replay and self._is_due(name)}
        named = {name for event in events for name in event.names}
        self._replayed = {*state.tables, *named} if state.must_replay else linked(events, marked)
        changed = {
            name for each in events for name in each.names if each.span.last_offset >= self._start_of(name)
        }
        resumed = {name for name, entry in state.tables.items() if entry.stop and self._is_due(name)}
        return {
            name
            for name in changed | self._replayed | resumed
            if is_selected(name, self._log.definition.tables)
        }

    def _deferrals(self, names: set[TableName]) -> dict[TableName, Problem]:
        """Stop the tables that must wait, unless they are stopped already or derived again."""
        return {
            name: Problem(problems.DEFERRED, LOG_START)
            for name in names.intersection(self._log.waiting) - self._replayed
            if self.state.tables[name].stop is None
        }

    def _open(self, names: set[TableName]) -> dict[TableName, Problem]:
        """Begin a change of each table, and return why some cannot be updated."""
        stops = {
            name: stop for name in names if not self._is_due(name) and (stop := self.state.tables[name].stop)
        }
        # Code generation and adaptive planning would take most of the time of a table that gets only a small load.
        others = {name for each in self._events if not is_small_load(each) for name in each.names}
        small = {name for each in self._events for name in each.names} - others
        for name in sorted(names - stops.keys()):
            spark = small_session(self._spark) if name in small else self._spark
            self._changes[name] = TargetChange(spark, table_uri(self._uri, name))
            if (stop := self._obstacle(name)) is not None:
                stops[name] = stop
        return stops

    def _planned_stop(self, plan: TablePlan) -> Problem | None:
        if plan.rival is not None:
            return Problem(problems.RIVAL, LOG_START, f"{plan.state.source} and {plan.rival}")
        if not TRAITS[self._log.definition.changes].needs_time_zone or self._log.definition.time_zone:
            return None
        fields = (each for event in plan.rows if event.shape for each in event.shape.fields)
        return next(
            (
                Problem(problems.NO_ZONE, LOG_START, each.name)
                for each in fields
                if each.type.family == "instant"
            ),
            None,
        )

    def _stop_linked(self, stops: Mapping[TableName, Problem], names: set[TableName]) -> None:
        current = [
            each
            for each in self._events
            if each.span.last_offset >= min(map(self._start_of, each.names), default=0)
        ]
        for name, stop in stops.items():
            for other in linked(current, [name]) & names:
                self._stop(other, stop)

    def _is_due(self, name: TableName) -> bool:
        entry = self.state.tables.get(name, TableEntry())
        return entry.stop is None or self.state.must_replay or can_resume(name, entry, self._log)

    def _start_of(self, name: TableName) -> Offset:
        stop = self.state.tables.get(name, TableEntry()).stop
        if name in self._replayed:
            return LOG_START
        return stop.offset if stop and self._is_due(name) else self._position

    def _note_feed_events(self) -> None:
        state = self.state
        if state.must_replay:
            state.unreadable, state.skipped = (
                {topic: offset for topic, offset in each.items() if offset < self._log.complete_from([topic])}
                for each in (state.unreadable, state.skipped)
            )
            start = (
                self._log.complete_from(self._log.definition.topics) if state.doubts or state.unplaced else 0
            )
            state.doubts = {kind: last for kind, last in state.doubts.items() if last[0] < start}
            state.unplaced = {name: last for name, last in state.unplaced.items() if last[0] < start}
        for each in (each for each in self._events if isinstance(each, StatementEvent)):
            state.note_unplaced(each.unplaced, each.span.last_offset, each.span.last_stamp)
        for event in sorted(self._survey.events, key=lambda each: each.span.last_offset):
            if isinstance(event, UnreadableEvent) and event.kind == problems.UNREADABLE:
                state.note_unreadable(event.topic, event.span.last_offset, event.count)
            elif isinstance(event, UnreadableEvent):
                state.note_doubt(event.kind, event.span.last_offset, event.span.last_stamp)
            elif isinstance(event, RowEvent) and event.is_read:
                state.has_snapshot = True

    def _obstacle(self, name: TableName) -> Problem | None:
        table, entry = self._changes[name].target, self.state.tables.get(name)
        if table.version.transaction_version(ROUND) > self._this.number:
            raise CommitConflictError(f"Another run has advanced {table.uri}.")
        if entry is None:
            overlaps = any(
                other[: len(name)] == name or name[: len(other)] == other for other in self.state.tables
            )
            is_taken = overlaps or table.version.exists or data_files(self._spark, table.uri)
            # A concurrent run lists a table before it creates it, so this round's own commit to the feed will conflict.
            return Problem(problems.FOREIGN, LOG_START) if is_taken else None
        if table.version.exists and (table.definition is None or not table.definition.changes):
            return Problem(problems.FOREIGN, LOG_START)
        if table.version.exists and not table.belongs_to(self._log.snapshot.store.uri):
            raise StoreError(
                f"{table.uri} belongs to the store at {table.owner}.", code="TARGET_OF_ANOTHER_STORE"
            )
        if self.state.must_replay:
            return None
        if entry.is_written and not table.version.exists:
            return Problem(problems.MODIFIED, LOG_START, "it was deleted")
        operations = table.foreign_changes() if table.version.exists else []
        return Problem(problems.MODIFIED, LOG_START, operations[-1]) if operations else None

    def _is_applied(self, name: TableName) -> bool:
        return self._changes[name].target.version.transaction_version(ROUND) == self._this.number

    def _before(self, name: TableName) -> Target | None:
        """Return a table as it was when the round began."""
        table = self._changes[name].target
        return before_round(table) if self._is_applied(name) else table

    def _initial_plan(self, name: TableName) -> TablePlan:
        table = self._before(name)
        if table is None:
            return TablePlan(start=self._start_of(name))
        self._bases[name] = table
        if name not in self._replayed:
            return stored_plan(name, table, max(self._start_of(name), Offset(table.position.offset)))
        entry = self.state.tables.get(name, TableEntry())
        related = (self._before(each) for each in linked(self._events, [name]) & self._changes.keys())
        states = (stored_state(each) for each in related if each is not None)
        if stored_state(table) is None or all(
            self._log.has_all_of(each) for each in states if each is not None
        ):
            plan = TablePlan()
            is_deleted = entry.is_written and not table.version.exists
            if is_deleted and self._log.complete_from(entry.topics) > max(0, entry.start_offset):
                plan.state.report(Problem(problems.LOST_MESSAGES, LOG_START))
            return plan if table.version.exists else self._with_gap(plan, entry)
        plan = replay_plan(stored_plan(name, table, LOG_START), table, self._log, entry.lost_from)
        if entry.has_new_zone and any(each.type.family == "instant" for each in plan.state.columns):
            plan.state.report(Problem(problems.NEW_ZONE, LOG_START))
        return self._with_gap(plan, entry)

    def _with_gap(self, plan: TablePlan, entry: TableEntry) -> TablePlan:
        """Report a table whose messages may have expired while it was not selected."""
        topics = entry.topics or self._log.definition.topics
        if entry.left_out_at is not None and self._log.complete_from(topics) > entry.left_out_at:
            plan.state.report(Problem(problems.LOST_MESSAGES, entry.left_out_at))
        return plan

    def _template(self, name: TableName) -> SourceTable | None:
        is_listed = name in self.state.tables
        return stored_state(Target(self._spark, table_uri(self._uri, name))) if is_listed else None

    def _stop(self, name: TableName, cause: Problem) -> None:
        """Leave a table as it is. It needs the log from where this round would have started it."""
        start = max(self._start_of(name), Offset(self._log.offsets.min_offset))
        entry = self.state.tables.setdefault(name, TableEntry())
        entry.stop = replace(cause, offset=min(start, entry.stop.offset) if entry.stop else start)
        entry.must_replay = entry.must_replay or name in self._replayed
        self._plans.pop(name, None)

    def _plan_searches(self) -> None:
        for name, plan in self._plans.items():
            base = plan.base or name
            if base in self._bases and (search := plan_search(base, self._bases[base], plan, self._log)):
                self._searches[name] = search

    def _defer_disordered(self) -> None:
        """Leave the tables that a replay can put in order to the next round."""
        states = {name: plan.state for name, plan in self._plans.items()}
        for name in [name for name, plan in self._plans.items() if plan.is_disordered]:
            group = linked(self._events, [name]) & states.keys()
            # The messages may belong to the table that had this name before a rename.
            heirs = {states[name].history.heir or name} & self.state.tables.keys() - states.keys()
            related = [*(states[each] for each in group), *filter(None, map(self._template, heirs))]
            if name not in self._replayed and all(map(self._log.has_all_of, related)):
                for each in group:
                    self.state.tables[each].must_replay = True
                    self._plans.pop(each, None)
            else:
                self._doubt_heir(states[name])

    def _doubt_heir(self, state: SourceTable) -> None:
        name, found = state.history.heir, [each for each in state.problems if each.kind == problems.DISORDER]
        if (
            name is None
            or name not in self.state.tables
            or not is_selected(name, self._log.definition.tables)
        ):
            return
        self.needs_waiting |= name in self._log.waiting
        if name not in self._changes and not self._open({name}):
            self._plans[name] = self._initial_plan(name)
        plan = self._plans.get(name)
        if found and plan is not None and not plan.state.is_dropped:
            plan.state.report(found[0])

    def write(self, is_interruption: Callable[[BaseException], bool]) -> None:
        """Commit the planned tables concurrently. One that fails is stopped, and tried again by the next refresh."""
        for name in [name for name in self._plans if self._is_applied(name)]:
            planned = self._plans[name].state
            state = stored_state(self._changes[name].target) or planned
            self._note_table(name, state)
            # The run that wrote it has found these, but could not record that a replay may resolve them.
            if any(each.kind in _OF_ROW_ORDER and each not in planned.problems for each in state.problems):
                self._request_replay(name, state)
            del self._plans[name]
        searches = {name: each for name, each in self._searches.items() if name in self._plans}
        events = (each for plan in self._plans.values() for each in plan.rows)
        with (
            searched(self._spark, self._log, searches) as earlier,
            loaded_messages(self._survey.snapshot, self._spark, events) as loaded,
        ):
            write_one = partial(self._write_table, self._log.has_erasures, earlier, loaded)
            for names in write_order(self._plans):
                with spark_thread_pool(self._spark, table_threads(self._spark)) as pool:
                    results = dict(zip(names, pool.map(write_one, names), strict=True))
                self._note_results(results, is_interruption)

    def _write_table(
        self, has_erasures: bool, earlier: DataFrame | None, loaded: LoadedMessages, name: TableName
    ) -> TableOutcome | Exception:
        plan, change, log = self._plans[name], self._changes[name], self._log
        base, owner = None if plan.base is None else self._bases[plan.base], log.snapshot.store.uri
        if self.state.tables[name].lost_from is not None:
            change.mark_diverged()
        try:
            parsed = self._survey.messages_for(plan.rows, change.spark, loaded)
            return write_table(
                change, plan, base, parsed, log.definition, owner, self._this, has_erasures, earlier
            )
        except Exception as failure:
            return failure

    @property
    def committed(self) -> list[TargetChange]:
        """The changes of the tables that this run has written."""
        return [self._changes[name] for name in self.outcomes]

    def _note_results(
        self,
        results: Mapping[TableName, TableOutcome | Exception],
        is_interruption: Callable[[BaseException], bool],
    ) -> None:
        outcomes = {name: each for name, each in results.items() if isinstance(each, TableOutcome)}
        self.outcomes |= outcomes
        for name, outcome in outcomes.items():
            state = self._plans[name].state
            self._note_table(name, state)
            if outcome.needs_replay:
                self._request_replay(name, state)
        for name, failure in results.items():
            if isinstance(failure, Exception):
                # Tables that exchange rows must finish this round together.
                is_shared = len(linked(self._events, [name])) > 1
                if is_shared or isinstance(failure, CommitConflictError) or is_interruption(failure):
                    raise failure
                self.failures[name] = failure
                self._stop(name, Problem(problems.FAILED, LOG_START, _kind_of(failure)))

    def _request_replay(self, name: TableName, state: SourceTable) -> None:
        if name not in self._replayed and self._log.has_all_of(state):
            self.state.tables[name].must_replay = True

    def _note_table(self, name: TableName, state: SourceTable) -> None:
        if (base := self._plans[name].base) not in (None, name):  # the rows have taken their problems along
            for problem in self._observed.get(base or name, ()):
                self.state.observe(name, problem)
        self.state.tables[name] = TableEntry(
            state.extent.topics,
            True,
            state.is_dropped,
            state.extent.has_start,
            state.extent.start_offset,
            list(state.problems),
            source=state.source,
            rows_from=state.canal.rows_from,
            loaded=state.extent.loaded,
        )


def _kind_of(failure: Exception) -> str:
    """Name the class of the deepest cause. Unlike its text, that cannot quote a row."""
    found = re.search(r"(?:.*caused by |)(\w+(?:Exception|Error))\b", describe_failure(failure))
    return found[1] if found and found.start() == 0 else type(failure).__name__
