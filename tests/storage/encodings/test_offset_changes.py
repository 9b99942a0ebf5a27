"""The rows of `offset_history`, and the SQL that reads them, against a model that remembers each offset."""

import random
from dataclasses import asdict, dataclass, field

import pytest

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.storage.encodings.offset_changes import (
    RESTARTS,
    Cause,
    Cursor,
    OffsetChange,
    history_after,
)
from commitlake.pipelines.storage.views import offset_ranges
from commitlake.schemas import CONSUMER_OFFSETS, OFFSET_HISTORY

END = 12
FILTERS = [("TAG", name) for name in "abc"]


@dataclass
class Client:
    """A group's only client in one queue. Its jobs may be killed after they have written the history.

    Attributes:
        read: The generation and filter with which each offset was last read.
        passed: The cause for which each offset was last passed over.
    """

    chance: random.Random
    subscribed: tuple | None = FILTERS[0]
    offset: int | None = None
    generation: int = 0
    rows: list = field(default_factory=list)
    read: dict = field(default_factory=dict)
    passed: dict = field(default_factory=dict)

    def record(self, *changes):
        """Write the history, and return whether the job lives to make the change."""
        for change in changes:
            self.rows = history_after(
                self.rows, Cursor(self.offset, self.generation), change, self.subscribed, 0
            )
        return self.chance.random() > 0.25

    def jump(self, cause, to):
        self.passed |= dict.fromkeys(range(self.offset or 0, to), cause)
        self.offset = to

    def consume(self):
        """Commit with the stored filter, or with one that was replaced during the run."""
        used = self.subscribed if self.chance.random() < 0.7 else self.chance.choice(FILTERS)
        start = self.offset or 0
        end = min(start + self.chance.randint(1, 3), END)
        if self.subscribed and self.record(OffsetChange(filter=used)):
            self.read |= dict.fromkeys(range(start, end), (self.generation, used))
            self.offset = end

    def start_late(self):
        to = self.chance.randint(1, END)
        is_ahead = self.subscribed and to > (self.offset or 0)
        if is_ahead and self.record(OffsetChange(Cause.START, to, self.subscribed)):
            self.jump("start", to)

    def reset(self):
        if self.record(OffsetChange(Cause.RESET, to := self.chance.randint(0, END))):
            self.jump("reset", to)
            self.generation += 1

    def subscribe(self):
        if self.subscribed is None or self.record(OffsetChange(replaces_filter=True)):
            self.subscribed = self.chance.choice(FILTERS)

    def unsubscribe(self):
        replaced = [OffsetChange(replaces_filter=True)] if self.subscribed else []
        if self.offset is not None and self.record(*replaced, OffsetChange(Cause.UNSUBSCRIBE, 0)):
            self.subscribed = None
            if self.chance.random() > 0.25:
                self.offset, self.generation = None, self.generation + 1

    def expected(self):
        return [self.read.get(offset) or self.passed[offset] for offset in range(self.offset or 0)]

    def found(self):
        rows = [row for row in self.rows if row.cause not in RESTARTS or row.generation < self.generation]
        ranges = [(row.read_from, row.read_to, row.generation, row.filter) for row in rows]
        last = rows[-1] if rows else None
        ranges.append((last.next_offset if last else 0, END, self.generation, last and last.next_filter))
        past = {at: row.cause for row in rows for at in range(row.read_from, row.next_offset)}
        for start, end, generation, used in ranges:
            past |= dict.fromkeys(range(start, end), (generation, used or self.subscribed))
        return [past[offset] for offset in range(self.offset or 0)]


def steps_of(seed):
    client = Client(random.Random(seed))
    actions = [client.consume] * 4 + [
        client.start_late,
        client.reset,
        client.subscribe,
        client.subscribe,
        client.unsubscribe,
    ]
    for _ in range(client.chance.randint(1, 25)):
        client.chance.choice(actions)()
        yield client


def test_history_agrees_with_the_model_after_every_step():
    for seed in range(2_000):
        for client in steps_of(seed):
            assert client.found() == client.expected(), seed


def test_reading_with_the_stored_filter_needs_no_row():
    for cursor in (Cursor(None), Cursor(5)):
        assert history_after([], cursor, OffsetChange(filter=FILTERS[0]), FILTERS[0], 0) == []


def test_recreated_group_has_no_past():
    rows = history_after([], Cursor(5), OffsetChange(Cause.UNSUBSCRIBE, 0), FILTERS[0], 0)
    assert history_after(rows, Cursor(None, generation=1), OffsetChange(), FILTERS[0], 0) == rows
    assert history_after(rows, Cursor(None, generation=0), OffsetChange(), FILTERS[0], 0) == []


@pytest.mark.slow
def test_sql_agrees_with_the_model(spark):
    clients = [[*steps_of(seed)][-1] for seed in range(200)]
    offsets, history = [], []
    for number, client in enumerate(clients):
        key = {"group": "g", "topic": "T", "queue_id": number, "client_id": ""}
        if client.offset is not None:
            offsets.append(key | {"next_offset": client.offset, "generation": client.generation})
        for row in client.rows:
            filters = {
                "expression": row.filter and row.filter[1],
                "next_expression": row.next_filter and row.next_filter[1],
            }
            history.append(key | asdict(row) | filters | {"cause": str(row.cause)})
    with_ranges = offset_ranges.offsets_with_ranges_sql(lambda prefix: f"{prefix}expression")
    rows = spark.sql(
        f"""SELECT queue_id, {offset_ranges.last_read_sql("at", "'T'")} AS read,
            {offset_ranges.last_passed_sql("at")} AS passed
        FROM (SELECT queue_id, min(next_offset) AS position, {offset_ranges.RANGES_SQL} AS ranges
            FROM ({with_ranges}) GROUP BY 1)
        LATERAL VIEW explode(sequence(0, {END})) AS at WHERE at < position ORDER BY queue_id, at""",
        consumer_offsets=frame_of(spark, offsets, CONSUMER_OFFSETS.columns),
        offset_history=frame_of(spark, history, OFFSET_HISTORY.columns),
    ).collect()
    found = [[] for _ in clients]
    for number, read, passed in rows:
        used = ("TAG", read.selection) if read and read.selection else clients[number].subscribed
        found[number].append((read.generation, used) if read else passed.cause)
    assert found == [client.expected() for client in clients]
