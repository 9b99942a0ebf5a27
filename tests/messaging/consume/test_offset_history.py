"""How starts, resets and filters appear in `message_states`, also if their jobs are killed or race with others."""

from dataclasses import replace
from functools import partial

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import CommitConflictError
from commitlake.pipelines.messaging.consume.fetching import pacing
from commitlake.pipelines.messaging.consume.offsets.committed import (
    OffsetAdvance,
    plan_commit,
    plan_copy,
    plan_reset,
    plan_retry_positions,
)
from commitlake.pipelines.messaging.consume.offsets.position import ClientQueues
from commitlake.pipelines.messaging.consume.offsets.shared import SharedCommits
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import From, StartOptions
from commitlake.pipelines.messaging.consume.subscriptions.stored import Selection, Subscription
from commitlake.pipelines.storage.encodings.retry_positions import RetryPositions
from commitlake.pipelines.storage.store.commit import commit
from tests.harness import START_MS, raw
from tests.messaging.consume.listeners import Listeners
from tests.stored import table_rows

pytestmark = pytest.mark.slow

QUEUE, RETRIES = ("T", 0), ("%RETRY%g", 0)
LETTERS = {"before the group's start": "s", "passed by a reset": "r"}


def states(store):
    """Return a letter per message and group: the initial of its state, or of the cause for which it was skipped."""
    found = {}
    for row in sorted(store.store.message_states.collect(), key=lambda row: row.physical_offset):
        found[row.group] = found.get(row.group, "") + LETTERS.get(row.detail, row.state[0])
    return found


def job(store, name, group, *arguments):
    store.job(name, START_MS, "--group", group, "--topic", "T", *arguments)


def tracker_of(store, group, start=From.first, tags="*", client_id="", shared=None):
    selection = Selection(Subscription(group, "T", expression=tags))
    client = ClientQueues(selection, [QUEUE], StartOptions(start), store.store, False, client_id)
    tracker = OffsetTracker(Run("job", store.store.uri), client, shared=shared)
    tracker.start([QUEUE])
    return tracker


def read_to(tracker, offset, may_defer=False):
    generation = tracker.start([QUEUE]).committed.get(QUEUE)
    tracker.commit(
        [tracker.advance(QUEUE, offset, generation.generation if generation else 0, True)], may_defer
    )


def killed_before_its_last_write(store, planner):
    commit(store.store, lambda at: replace(plan := planner(at), writes=plan.writes[:-1]))


@pytest.fixture
def store(harness):
    store = harness()
    store.fill(START_MS, *({"topic": "T", "queue_id": 0, "tags": tag} for tag in "ababab"))
    return store


def test_states_keep_what_each_group_has_read_and_passed(store, monkeypatch):
    for group in ("plain", "late", "reset", "again", "clients"):
        job(store, "subscribe", group)
    read_to(tracker_of(store, "plain"), 6)
    assert table_rows(store.store, "offset_history") == []

    tracker_of(store, "late", From.last)
    read_to(tracker_of(store, "reset"), 2)
    job(store, "reset_offsets", "reset", "--queue-id", 0, "--to-offset", 5)
    job(store, "reset_offsets", "reset", "--queue-id", 0, "--to-offset", 4)
    read_to(tracker_of(store, "reset"), 5)

    read_to(tracker_of(store, "again"), 2)
    job(store, "unsubscribe", "again")
    job(store, "subscribe", "again")
    tracker_of(store, "again", From.last)

    tracker_of(store, "clients", From.last, client_id="late")
    read_to(tracker_of(store, "clients", client_id="early"), 3)
    job(store, "reset_offsets", "clients", "--skip-accumulation")

    # A running consumer commits with the old filter after the change, and together with another group.
    monkeypatch.setattr(pacing, "COMMIT_SECONDS", 3600)
    job(store, "subscribe", "filter", "--filter", "a")
    shared = SharedCommits()
    old, other = (
        tracker_of(store, "filter", tags="a", shared=shared),
        tracker_of(store, "reset", shared=shared),
    )
    read_to(old, 2)
    read_to(old, 4, may_defer=True)
    job(store, "subscribe", "filter", "--filter", "b")
    old.commit_deferred()
    new = tracker_of(store, "filter", tags="b", shared=shared)
    shared.add(lambda: [new, other])
    read_to(new, 6, may_defer=True)
    read_to(other, 6, may_defer=True)
    other.commit_deferred()
    new.commit_deferred()

    assert states(store) == {
        "plain": "cccccc", "late": "ssssss", "reset": "ccrrcc", "again": "ccssss", "clients": "cccsss", "filter": "cfcffc",
    }  # fmt: skip


def test_changes_that_never_took_effect_leave_no_trace(store):
    def advance(group, offset, **more):
        return partial(
            plan_commit,
            group=group,
            client_id="",
            reached=[OffsetAdvance(QUEUE, offset, **more)],
            now_ms=START_MS,
        )

    def reset(group, offset):
        return partial(plan_reset, group=group, targets={QUEUE: offset}, now_ms=START_MS)

    killed_before_its_last_write(store, advance("start", 5, is_start=True))
    commit(store.store, advance("start", 6))

    # The second reset finds the row of the first, whose offsets must then conflict.
    first = reset("race", 5)(store.store.snapshot())
    commit(store.store, lambda _: replace(first, writes=first.writes[:-1]))
    killed_before_its_last_write(store, reset("race", 3))
    with pytest.raises(CommitConflictError):
        commit(store.store, lambda _: replace(first, writes=first.writes[-1:]), attempts=1)
    assert commit(store.store, reset("race", 2)).lost_races == 0
    commit(store.store, advance("race", 6, generation=1))

    # A consumer that has not seen the row commits instead of the reset.
    commit(store.store, advance("overtaken", 1))
    consumed = advance("overtaken", 6)(store.store.snapshot())
    killed_before_its_last_write(store, reset("overtaken", 5))
    commit(store.store, lambda _: consumed)

    commit(store.store, lambda at: plan_copy(at, "file", "client", {QUEUE: 1}, START_MS))
    commit(store.store, reset("file", 5))
    commit(store.store, lambda at: plan_copy(at, "file", "client", {QUEUE: 6}, START_MS))
    assert states(store) == {"start": "cccccc", "race": "rrcccc", "overtaken": "cccccc", "file": "cccccc"}


def test_retries_are_passed_from_the_position_of_their_topic(harness):
    store = harness()
    store.append(
        *(
            {"topic": RETRIES[0], "reconsume_times": 1, "properties": raw(RETRY_TOPIC=topic)}
            for topic in "TUTUTU"
        )
    )
    unstarted = RetryPositions(4, {"T": 0, "U": 1})
    started = unstarted.moved("T", 1)
    commit(
        store.store,
        lambda at: plan_retry_positions(at, "g", {RETRIES: started}, START_MS, {RETRIES: unstarted}),
    )
    commit(
        store.store,
        lambda at: plan_retry_positions(at, "g", {RETRIES: RetryPositions(4, {"U": 3})}, START_MS),
    )
    commit(store.store, lambda at: plan_reset(at, "g", {RETRIES: 6}, START_MS))
    assert states(store) == {"g": "sccrrr"}


def test_consumer_s_new_filter_and_late_start_are_recorded(store, tmp_path, monkeypatch):
    accept = ("--listener", Listeners(tmp_path, monkeypatch).name("accept"))
    job(store, "consume", "g", *accept, "--filter", "a")
    job(store, "consume", "late", *accept, "--from", "timestamp", "--timestamp", START_MS + 1)
    store.fill(START_MS + 2, *({"topic": "T", "queue_id": 0, "tags": tag} for tag in "ab"))
    job(store, "consume", "g", *accept, "--filter", "b")
    assert states(store) == {"g": "cfcfcffc", "late": "ssssssww"}
