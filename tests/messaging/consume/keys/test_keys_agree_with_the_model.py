"""Random histories of a group with `fair_by`, a plain topic and one with priorities, against tests/model/keys.py.

Runs in Spark tasks and in the group's own processes meet limits, failures, holds and kills. Between them, messages are put
and cancelled, `fair_by` and the filter change, offsets are reset, segments expire, and a copy replaces the store.
"""

import json
import random
import uuid
from contextlib import contextmanager, suppress
from functools import partial
from unittest.mock import patch

import pytest

from commitlake import Store
from commitlake.jobs.launch.run import Run as JobRun
from commitlake.pipelines.maintenance.retention.expire import expire
from commitlake.pipelines.maintenance.retention.policy import Retention
from commitlake.pipelines.messaging.consume.keys import backlog
from commitlake.pipelines.storage.store import commit
from tests.harness import START_MS
from tests.messaging.consume.instances import RunningInstances
from tests.model.keys import (
    BACKOFF_MS,
    BUSY,
    FAILS,
    HOLD_MS,
    MOST_RETRIES,
    PLAIN,
    QUEUES,
    RETRY,
    URGENT,
    KeysModel,
    Record,
    Run,
    Stored,
)
from tests.soak.crashes import JobAborted
from tests.stored import log_records, table_rows

# `_` stands for the messages without a tenant.
TENANTS, WEIGHTS, TAGS = "abcd_", (10, 5, 2, 1, 1), "xyz"
COLUMNS = (
    "topic string, body string, unique_key string, tags string, properties map<string, string>, queue_id int, "
    "priority int, delay_ms long"
)
LISTENER = f"""
import json
from pathlib import Path
from commitlake import ConsumeStatus, RetryLater

HERE = Path(__file__).parent

def listen(message):
    answer = json.loads((HERE / "answers").read_text()).get(message.body.decode(), "succeeds")
    queue = {RETRY} if message.reconsume_times else (message.topic, message.queue_id)
    with open(HERE / "calls", "a") as calls:
        calls.write(json.dumps([*queue, message.queue_offset, answer]) + "\\n")
    if answer == "busy":
        raise RetryLater("{HOLD_MS}ms")
    return ConsumeStatus.RECONSUME_LATER if answer == "fails" else ConsumeStatus.CONSUME_SUCCESS
"""


class History(RunningInstances):
    """A store and its model, which receive the same operations.

    Attributes:
        places: The queue and offset of each physical offset.
        originals: The bodies of the messages whose first record has not expired.
    """

    def __init__(self, store, directory, monkeypatch, seed):
        super().__init__(store, monkeypatch)
        self.directory, self.chance, self.model = directory, random.Random(seed), KeysModel(START_MS)
        module = f"listener_{uuid.uuid4().hex}"
        (directory / f"{module}.py").write_text(LISTENER)
        monkeypatch.syspath_prepend(directory)
        self.listener, self.fair_by, self.topic = f"{module}:listen", "tenant", PLAIN
        self.bodies, self.places, self.skips, self.originals = [], {}, set(), set()
        self.changes, self.runs = [], []
        store.create_topic(PLAIN, queues=2, now_ms=START_MS)
        store.create_topic(URGENT, priorities=3, now_ms=START_MS)
        for topic in (PLAIN, URGENT):
            store.subscribe(group="g", topic=topic, now_ms=START_MS)
        print(f"seed {seed}")
        self.put(PLAIN, URGENT)
        for topic in self.chance.sample([PLAIN, URGENT], 2):
            self.topic = topic
            self.consume(self.chance.random() < 0.5, "limit")

    @property
    def now(self):
        return {"now_ms": self.model.now_ms}

    def step(self):
        """Change two things, and run the group. Every five steps have each kind of change and of run."""
        chance, model = self.chance, self.model
        if not self.changes:
            self.changes = [self.cancel, self.change_filter, self.expire, self.replace_store, self.put]
            self.changes += [partial(self.reset, is_forward=each) for each in (False, True)]
            self.changes += [partial(setattr, self, "fair_by", each) for each in (None, "TAGS")]
            self.changes.append(self.change_topic)
            self.runs = ["limit", "limit", "hold", "hold", "kill"]
            chance.shuffle(self.changes)
            chance.shuffle(self.runs)
        if chance.random() < 0.8:
            self.fair_by = "tenant"
        self.changes.pop()()
        self.changes.pop()()
        model.now_ms += chance.choice([0, 30_000, 60_000, HOLD_MS])
        if sum(model.at(each).home[0] == self.topic for each in model.unfinished) < 15:
            self.put()
        elif any(each.body not in model.cancelled for each in model.due):
            self.cycle()
        self.consume(chance.random() < 0.5, self.runs.pop())
        self.expect_progress()

    def finish(self):
        """After the holds, the group calls all that is left, and keeps no state."""
        self.model.now_ms += HOLD_MS
        self.cycle()
        for topic in (PLAIN, URGENT):
            self.topic = topic
            self.consume(self.chance.random() < 0.5, "healthy")
        self.expect_progress()
        assert (self.model.unfinished, table_rows(self.store, "key_positions")) == (set(), [])

    def put(self, *topics):
        rows = []
        for topic in topics or [self.topic]:
            for tenant in self.chance.choices(TENANTS, WEIGHTS, k=self.chance.randint(40, 70)):
                home, tag = (
                    self.chance.choice([each for each in QUEUES if each[0] == topic]),
                    self.chance.choice(TAGS),
                )
                self.bodies.append(body := f"{tenant}{tag}{len(self.bodies)}")
                delay_ms = self.chance.choices([None, BACKOFF_MS], [9, 1])[0]
                self.model.put(Record(body, home, tenant.strip("_") or None, tag), delay_ms or 0)
                properties = {"other" if tenant == "_" else "tenant": tenant}
                route = (
                    (home[1], None) if topic == PLAIN else (None, home[1] or self.chance.choice([0, None]))
                )
                rows.append((topic, body, body, tag, properties, *route, delay_ms))
        print(f"put {len(rows)}")
        self.cycle(self.store.spark.createDataFrame(rows, COLUMNS))

    def cycle(self, *rows):
        self.store.run_cycle(*rows, maintain=False, **self.now)
        appended = [(self.places[each.physical_offset], each) for each in self.new_records()]
        self.model.arrive(
            (place, each.body.decode(), each.reconsume_times)
            for place, each in appended
            if place[0] in self.model.queues
        )

    def cancel(self):
        """Cancel a tenant's messages of one topic, except those with one tag."""
        tenant, tag = self.chance.choice("ab"), self.chance.choice(TAGS)
        known = {body for body, state in self.model.states().items() if state and body in self.originals}
        bodies = sorted(body for body in known if body[0] == tenant and body[1] != tag)
        print(f"cancel the tenant {tenant}, except for the tag {tag}")
        where = f"unique_key IN ({', '.join(map(repr, ['none', *bodies]))})"
        assert self.store.cancel(where=where, all_groups=True, **self.now).cancelled == self.model.cancel(
            bodies
        )

    def change_filter(self):
        tags = self.chance.choice(
            [each for each in (None, "xy", "yz") if each != self.model.tags[self.topic]]
        )
        print(f"filter {self.topic} by {tags}")
        self.store.subscribe(group="g", topic=self.topic, filter=" || ".join(tags or "*"), **self.now)
        self.model.subscribe(self.topic, tags)

    def change_topic(self):
        self.topic = URGENT if self.topic == PLAIN else PLAIN

    def reset(self, is_forward):
        """Reset the queue in which most messages are left behind."""
        queue = max(QUEUES, key=lambda queue: sum(each[0] == queue for each in self.model.behind))
        end = len(self.model.queues[queue])
        first = min((offset for each, offset in self.retained() if each == queue), default=end)
        at = max(self.stored().offsets.get(queue, 0), first)
        offset = self.chance.randint(at, end) if is_forward else self.chance.randint(max(first, at - 15), at)
        self.reset_to(queue, offset)

    def reset_to(self, queue, offset):
        print(f"reset {queue} to {offset}")
        self.store.reset_offsets(group="g", topic=queue[0], queue_id=queue[1], to_offset=offset, **self.now)
        self.model.reset(queue, offset)

    def expire(self, waits=None):
        """Expire all but the segments of a new put, with or without waiting for the group."""
        waits, hours = self.chance.random() < 0.6 if waits is None else waits, 1
        self.model.now_ms += 2 * hours * 3_600_000
        self.put()
        job = JobRun("maintain", self.store.uri, self.model.now_ms, quiet=True)
        with job.at_end:
            expire(job, Retention(hours, None if waits else hours))
        print(f"expire, {waits=}: {len(self.retained())} of {len(self.places)} records are left")
        self.model.expire(self.retained(), waits)
        self.new_records()  # the delayed messages are appended again

    def replace_store(self):
        """Continue with a backup or a promoted slave."""
        copy, is_backup = (
            Store(self.store.spark, self.directory / uuid.uuid4().hex),
            self.chance.random() < 0.5,
        )
        print("restore" if is_backup else "fail over")
        if is_backup:
            self.store.backup(copy.uri, **self.now)
        else:
            copy.replicate(master=self.store.uri, **self.now)
            copy.promote(**self.now)
        self.store = Store(copy.spark, copy.uri)

    def consume(self, in_tasks, kind):
        chance = self.chance
        run = Run(
            self.topic,
            self.fair_by,
            in_tasks,
            chance.randint(4, 20) if kind == "limit" or (kind == "kill" and chance.random() < 0.5) else None,
            chance.choice([1, 1, 3]) if self.fair_by else 1,
            kind == "kill",
        )
        options = {
            "fair_by": run.fair_by,
            "max_messages": run.limit,
            "consume_threads": run.threads,
            "max_reconsume_times": MOST_RETRIES,
            "retry_delays": f"{BACKOFF_MS}ms",
        }
        self.choose_answers(kind)
        print(f"at {(self.model.now_ms - START_MS) // 1000} s: {run}")
        if in_tasks:
            self.process = uuid.uuid4().hex
            with self.killed_before(
                chance.choice(["consumer_offsets", "key_positions"]) if run.is_killed else None
            ):
                self.store.consume(group="g", topic=run.topic, listener=self.listener, **options, **self.now)
            is_complete = self.follow(run)
        else:
            instance = self.start(self.listener, run.topic, **options, **self.now)
            instance.poll()
            if kind == "hold" and chance.random() < 0.6:  # a second poll, with the buffers of the first
                self.follow(run)
                self.model.now_ms += chance.choice([60_000, HOLD_MS])
                instance.run.fixed_now_ms = self.model.now_ms
                self.put()
                instance.poll()
            instance.kill() if run.is_killed else instance.stop()
            is_complete = self.follow(run)
        self.model.end(run, is_complete, self.stored())

    def choose_answers(self, kind):
        """Some messages fail, the last digit 0 always. During an outage, most calls for one tenant raise RetryLater."""
        chance, answers = self.chance, {}
        if kind != "healthy":
            answers = {body: FAILS for body in self.bodies if body[-1] == "0" or chance.random() < 0.15}
        if kind == "hold" or (kind != "healthy" and chance.random() < 0.3):
            tenant = chance.choice("aab_")
            answers |= {body: BUSY for body in self.bodies if body[0] == tenant and chance.random() < 0.6}
        (self.directory / "answers").write_text(json.dumps(answers))
        (self.directory / "calls").write_text("")

    @contextmanager
    def killed_before(self, table):
        """Abort a run at its first write to a table after a call, and at every later write."""
        write = commit._write

        def write_unless_killed(store, writes, committed):
            if (self.directory / "calls").stat().st_size and any(each.table.name == table for each in writes):
                self.killed.add(self.process)
            if self.process in self.killed:
                raise JobAborted
            write(store, writes, committed)

        with patch.object(commit, "_write", write_unless_killed), suppress(JobAborted):
            yield

    def follow(self, run):
        lines = (self.directory / "calls").read_text().splitlines()
        (self.directory / "calls").write_text("")
        calls = [
            (((topic, queue), offset), answer) for topic, queue, offset, answer in map(json.loads, lines)
        ]
        print(
            "   ",
            *(
                f"{self.model.at(place).body}:{place[0][0][0]}{place[0][1]}:{answer[0]}"
                for place, answer in calls
            ),
        )
        sent_back = [self.places[each.source_offset] for each in self.new_records() if each.reconsume_times]
        assert len(sent_back) == len(set(sent_back))
        return self.model.poll(run, calls, set(sent_back))

    def new_records(self):
        log = log_records(self.store)
        self.originals = {each.body.decode() for each in log if each.source_offset is None}
        new = [each for each in log if each.physical_offset not in self.places]
        self.places |= {
            each.physical_offset: ((each.topic, each.queue_id), each.queue_offset) for each in new
        }
        return new

    def retained(self):
        return {((each.topic, each.queue_id), each.queue_offset) for each in log_records(self.store)}

    def stored(self):
        rows = [each for each in table_rows(self.store, "consumer_offsets") if not each.client_id]
        offsets = {(each.topic, each.queue_id): each.next_offset for each in rows}
        generations = {(each.topic, each.queue_id): each.generation or 0 for each in rows}
        fronts = {queue: offsets.get(queue, 0) for queue in QUEUES}
        for each in table_rows(self.store, "key_positions"):
            if (queue := (each.topic, each.queue_id)) in fronts and each.generation == generations[queue]:
                fronts[queue] = max(fronts[queue], each.front)
        skips = {
            (each.source_offset, each.generation, each.reason) for each in table_rows(self.store, "skips")
        }
        new, self.skips = skips - self.skips, skips
        return Stored(
            offsets, fronts, {self.places[at]: reason for at, _, reason in new if reason != "passed"}
        )

    def expect_progress(self):
        self.model.expect_offsets(self.stored().offsets)
        lags = {(each.topic, each.queue_id): each.lag for each in self.store.consumer_progress.collect()}
        expected = {queue: self.model.lag(queue) for queue in self.model.queues}
        print("    lag", lags, "with", len(self.model.behind), "left behind")
        assert {
            queue: (lags.get(queue), each)
            for queue, each in expected.items()
            if lags.get(queue, 0) not in each
        } == {}

    def expect_states(self):
        self.new_records()
        rows = Store(self.store.spark, self.store.uri).message_states.select("unique_key", "state").collect()
        expected = {
            body: state for body, state in self.model.states().items() if state and body in self.originals
        }
        found = [tuple(each) for each in rows if each.unique_key in expected]
        assert (sorted({*found} ^ expected.items()), len(found)) == ([], len(expected))


@pytest.fixture
def new_history(spark, new_store, tmp_path, monkeypatch):
    """A key lags from its fifth message on, and a segment has about 20 messages."""
    for name, value in {"_SHARE": 4, "_FEWEST_CALLS": 1, "_FIRST_ENTRIES": 20, "_COUNTED_FROM": 10}.items():
        monkeypatch.setattr(backlog, name, value)
    (directory := tmp_path / "history").mkdir()
    histories = []

    def create(seed):
        store = Store(spark, new_store(mappedFileSizeCommitLog="4096").uri)
        histories.append(History(store, directory, monkeypatch, seed))
        return histories[-1]

    yield create
    for each in histories:
        each.stop_all()


@pytest.mark.slow
def test_replay_and_losses_match_the_model(new_history):
    history = new_history(3)
    history.topic = PLAIN
    history.consume(in_tasks=False, kind="healthy")
    history.reset_to(QUEUES[0], 0)
    history.consume(in_tasks=True, kind="kill")
    history.consume(in_tasks=True, kind="limit")
    history.reset_to(QUEUES[0], len(history.model.queues[QUEUES[0]]))
    history.expect_states()
    history.topic = URGENT
    history.expire(waits=False)
    history.consume(in_tasks=False, kind="hold")
    history.expect_progress()


@pytest.mark.slow
@pytest.mark.nightly
def test_random_keys_match_the_model(new_history, seed_and_steps):
    seed, steps = seed_and_steps
    history = new_history(seed)
    for step in range(1, steps // 2 + 1):
        history.step()
        if step % 5 == 0:
            history.expect_states()
    history.finish()
