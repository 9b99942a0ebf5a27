"""Every recording is planned correctly in many deliveries. This runs no Spark, so it can afford what replays cannot."""

import json
from collections import Counter
from functools import cache

import pytest

from commitlake.pipelines.lake.feeds.known_formats import FORMATS
from commitlake.pipelines.lake.feeds.model import table_json
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.planning.names import resolved
from commitlake.pipelines.lake.feeds.planning.round_plan import plan_round
from commitlake.pipelines.lake.feeds.writing.overtaken import late_rank
from tests.databases.delivery import Outage, cut_into_rounds, queue_count, stored_order
from tests.databases.doubts import doubtful_tables, unprovable_tables
from tests.databases.recording import Recording, recorded_names
from tests.lake.feeds.summaries import events_from, group_of

SEEDS, ROUNDS = range(1, 4), 6
# A statement in place of rows is a problem of the whole feed, which plans do not see.
NAMES = [name for name in recorded_names() if not name.startswith("statement-binlog")]
load = cache(Recording.load)


class Lake:
    """Applies plans as `write_table` does, keeping each value as its text and each row once."""

    def __init__(self, changes, has_outage):
        self.changes, self.has_outage = changes, has_outage
        self.events, self.messages, self.tables = [], {}, {}

    def archive(self, messages):
        """Within a round, `archive` appends one topic after the other. Each message comes with its broker and queue."""
        groups = []
        for each, (broker, queue) in sorted(messages, key=lambda each: each[0].topic):
            offset = 1000 * (len(self.messages) + 1)
            self.messages[offset] = each
            groups.append(group_of(offset, json.loads(each.body), each.key, each.topic, f"{queue} {broker}"))
        self.events += (events := events_from(groups, self.changes))
        if not self.apply(events):
            self.tables = {}
            self.apply(self.events, is_replay=True)

    def apply(self, events, is_replay=False):
        events = resolved(events, self.tables)
        before = {name: self.tables.get(name, (TablePlan(),))[0] for each in events for name in each.names}
        plans = plan_round(
            events, before, self.changes, lambda name: name in self.tables and self.tables[name][0].state
        )
        if not is_replay and any(map(self.needs_replay, plans.values())):
            return False
        self.tables |= {name: self.written(name, plan) for name, plan in plans.items()}
        return True

    def needs_replay(self, plan):
        """Spark skips the changes that earlier rounds have overtaken, which gives the rows of a replay."""
        order = FORMATS[self.changes].event_order
        return plan.is_disordered or (self.has_outage and late_rank(plan, order, plan.applied) is not None)

    def written(self, name, plan):
        columns = plan.state.columns
        stored = self.tables[plan.base][1] if plan.base else []
        rows = [{each.name: row.get(each.stored_as, each.fill) for each in columns} for row in stored]
        for event in sorted(plan.rows, key=self.binlog_order):
            for before, after in changes_in(self.messages[event.span.first_offset].payload):
                images = [each and read(each, columns, event.span.first_position) for each in (before, after)]
                identity = plan.state.key or [each.name for each in columns]
                gone = [[str(each[name]) for name in identity] for each in images if each]
                rows = [row for row in rows if [str(row[name]) for name in identity] not in gone] + [
                    images[1]
                ] * bool(after)
        for column in columns:
            column.stored_as = column.name
        state = table_json.from_json(table_json.to_json(plan.state), "lake")
        return TablePlan(state, name, applied=plan.watermark, watermark=plan.watermark), rows

    def binlog_order(self, event):
        """Spark orders the changes of a key among themselves, so they are taken as they were sent."""
        message = self.messages[event.span.first_offset]
        return message.batch, event.floor or 0, message.number


def changes_in(payload):
    if "isDdl" not in payload:
        return [(payload["before"], payload["after"])]
    if payload["type"] == "DELETE":
        return [(row, None) for row in payload["data"]]
    olds = payload["old"] or [None] * len(payload["data"])
    return [(old and row | old, row) for row, old in zip(payload["data"], olds, strict=True)]


def read(image, columns, position):
    def value(column):
        name = next((name for until, name in column.former_names if position <= until), column.name)
        return column.fill if position <= column.since else image.get(name)

    return {each.name: value(each) for each in columns}


def delivered(recording, routing, seed, has_outage):
    sent = recording.routings[routing]
    lake = Lake(recording.tool, has_outage)
    rounds = cut_into_rounds(stored_order(sent, seed), seed, ROUNDS)
    numbers = {(each.batch, each.body): number for number, each in enumerate(sent)}
    outage, stored = Outage.during(rounds, seed) if has_outage else Outage(), []
    for number, messages in enumerate(rounds):
        for each in messages:
            vars(each)["number"] = numbers[each.batch, each.body]
        stored += [(each, outage.place(each, queue_count(routing))) for each in messages if each.body]
        down = outage.broker if number in outage.rounds else None
        lake.archive([each for each in stored if each[1][0] != down])
        stored = [each for each in stored if each[1][0] == down]
    return {".".join(name): table for name, table in lake.tables.items()}


def keys_of(rows, key):
    return Counter(tuple(str(row[name]) for name in key) for row in rows)


@pytest.mark.parametrize("has_outage", [False, True], ids=["steady", "outage"])
@pytest.mark.parametrize("name", NAMES)
def test_plans_give_the_keys_of_the_database(name, has_outage):
    recording, wrong = load(name), []
    for routing in recording.routings:
        unprovable = unprovable_tables(recording, routing)
        rolled_back = {table for table, reason in unprovable.items() if "XA ROLLBACK" in reason}  # so is this
        may_lack_start = {*unprovable, *doubtful_tables(recording, routing)}
        for seed in SEEDS:
            for table, (plan, rows) in delivered(recording, routing, seed, has_outage).items():
                source, state = recording.tables.get(table), plan.state
                if table in {*recording.invisible, *rolled_back} or (
                    state.problems and (table in unprovable or not source)
                ):
                    continue
                expected = (
                    [dict(zip(source["columns"], row, strict=True)) for row in source["rows"]]
                    if source
                    else []
                )
                has_columns = not source or {each.name for each in state.columns} == {*source["columns"]}
                is_equal = has_columns and (
                    not state.key or keys_of(rows, state.key) == keys_of(expected, state.key)
                )
                needs_start = source and recording.tool.startswith("canal") and table not in may_lack_start
                if (
                    state.problems
                    or (needs_start and not state.extent.has_start)
                    or not is_equal
                    or (source and state.key and nulls(rows) != nulls(expected))
                ):
                    wrong.append(
                        (routing, seed, table, [(each.kind, each.offset) for each in state.problems])
                    )
    assert wrong == []


def nulls(rows):
    """A value that was read on the wrong side of a statement is missing."""
    return Counter(name for row in rows for name, value in row.items() if value is None)
