"""The time through which a table is complete, from marks that the tests make up."""

from dataclasses import replace
from itertools import pairwise

import pytest

from commitlake.pipelines.brokers.archive.completion import Completion, topics_that_need_tables
from commitlake.pipelines.brokers.archive.survey import ArchiveRequest, QueueState, Survey, shows_all_messages
from commitlake.pipelines.brokers.remoting.routes import BrokerRoute, RemoteQueue, Route
from commitlake.pipelines.lake.completeness import (
    FeedSource,
    TimeEvidence,
    complete_through,
    first_obstacle,
    time_limits,
)
from commitlake.pipelines.lake.feeds.model.filling import QUIET_MS, Filling
from commitlake.pipelines.lake.feeds.model.stamps import DIGITS
from commitlake.pipelines.lake.status import UnreadMessages
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.storage.log.archive_positions import ArchivePosition
from commitlake.pipelines.storage.log.inbox_marks import InboxProgress, current_keys
from commitlake.pipelines.storage.log.time_marks import TimeMark, thinned

NOW_MS, LOG_END = 1_000, 900
# Three runs of `archive`, each of which began where the one before ended.
RUNS = [TimeMark(100, 200, 0, 0), TimeMark(500, 400, 0, 200), TimeMark(800, 600, 0, 400)]
EVIDENCE = TimeEvidence(NOW_MS, LOG_END, {("T",): RUNS, ("U",): RUNS}, {}, {"T": 1, "U": 1, "Unread": 1})
CANAL = Definition("T,U", changes="canal")


def through(evidence=EVIDENCE, first_unread=None, topics=("T",), source=None):
    unread = UnreadMessages() if first_unread is None else UnreadMessages(1, 42, first_unread)
    return complete_through(time_limits(evidence, dict.fromkeys(topics, unread), source))


def changes(*times_and_offsets, batches=None):
    batches = batches or range(1, len(times_and_offsets) + 1)
    return [
        TimeMark(time_ms, offset, 0, stamp=time_ms * DIGITS + batch)
        for (time_ms, offset), batch in zip(times_and_offsets, batches, strict=True)
    ]


@pytest.mark.parametrize(
    ("first_unread", "expected"), [(None, 800), (600, 800), (599, 500), (200, 100), (199, None)]
)
def test_table_has_the_time_of_the_last_run_that_it_has_passed(first_unread, expected):
    assert through(first_unread=first_unread) == expected


def test_topic_that_was_never_read_to_its_end_has_no_time():
    assert (through(topics=["Unread"]), through(topics=["T", "Unread"])) == (None, None)


def test_topic_that_is_not_archived_follows_the_store():
    assert (through(topics=["Put"]), through(first_unread=0, topics=["Put"])) == (NOW_MS, 42)
    assert through(replace(EVIDENCE, is_copy=True), topics=["Put"]) is None


def test_time_is_never_in_the_future():
    assert through(replace(EVIDENCE, now_ms=700)) == 700


def test_obstacle_is_the_first_stage_that_is_behind():
    limits = time_limits(EVIDENCE, {"T": UnreadMessages(1, 42, 500)})
    future, archive, refresh = (each.advice for each in limits)
    assert [first_obstacle(limits, until) for until in (500, 501, 801, 1001)] == [
        None,
        refresh,
        archive,
        future,
    ]


def test_feed_table_has_the_time_of_its_own_database_and_topic():
    changed = {
        ("T", "shop"): changes((10, 100), (20, 500), (30, 700)),  # the last arrived during an outage
        ("T", "crm"): changes((700, 550)),
        ("U", "shop"): changes((600, 560)),
    }
    evidence, source = replace(EVIDENCE, changed=changed), FeedSource(CANAL, "T", "shop")
    assert through(evidence, source=source) == 20
    assert through(evidence, first_unread=450, source=source) == 10  # a deferred rewrite
    assert through(evidence, source=replace(source, database="idle")) is None


def test_loaded_table_waits_for_every_connector_of_its_database():
    changed = {("T", "shop"): changes((10, 100), (20, 300)), ("U", "shop"): changes((50, 110), (60, 310))}
    assert (
        through(replace(EVIDENCE, changed=changed), topics="TU", source=FeedSource(CANAL, "", "shop")) == 10
    )


@pytest.mark.parametrize(("rules", "database"), [(("default=*",), "shop"), (("w=T", "w=U"), "w_shop")])
def test_running_sender_does_not_vouch_for_a_dead_one_of_the_same_name(rules, database):
    changed = {("T", "shop"): changes((5, 50), (10, 100)), ("U", "shop"): changes((50, 110), (60, 310))}
    evidence, canal = (
        replace(EVIDENCE, changed=changed),
        FeedSource(replace(CANAL, source=rules), "", database),
    )
    assert [through(evidence, topics=own, source=canal) for own in ("T", "U", "TU")] == [10, 60, 5]
    debezium = replace(canal, definition=replace(canal.definition, changes="debezium"))
    assert through(evidence, source=debezium) == 5


def test_debezium_table_follows_the_connector_that_has_sent_it():
    changed = {("east", "shop"): changes((10, 100)), ("west", "shop"): changes((50, 110))}
    source = FeedSource(Definition("T", changes="debezium"), "west", "shop")
    assert through(replace(EVIDENCE, changed=changed), source=source) == 50


@pytest.mark.parametrize(("read_ms", "expected"), [(15, 15), (25, 20)])
def test_table_that_no_message_has_named_stays_at_its_last_read(read_ms, expected):
    evidence = replace(EVIDENCE, changed={("T", "shop"): changes((20, 300))})
    assert through(evidence, source=FeedSource(CANAL, "", "shop", read_ms)) == expected


@pytest.mark.parametrize(
    ("filling", "queues", "expected"),
    [
        (Filling(offset=299), 1, None),
        (Filling(offset=298), 1, 200),
        (Filling(offset=150), 2, None),  # the change that counts is the first
        (Filling(offset=50), 2, 10),
        (Filling(offset=50, stamp=201 * DIGITS), 1, None),  # a stopped broker has held the change back
        (Filling(offset=400, stamp=199 * DIGITS), 1, 200),  # the change's topic was archived first
        (Filling(offset=50, incremental_ms=200 - QUIET_MS + 1), 1, None),
        (Filling(offset=50, incremental_ms=200 - QUIET_MS), 1, 200),
    ],
)
def test_only_a_change_after_a_snapshot_counts(filling, queues, expected):
    evidence = replace(
        EVIDENCE, changed={("T", "shop"): changes((10, 100), (200, 300))}, used_queues={"T": queues}
    )
    assert through(evidence, source=FeedSource(CANAL, "T", "shop", filling=filling)) == expected


def test_table_has_no_time_until_its_rebuild_ends():
    evidence = replace(EVIDENCE, changed={("T", "shop"): changes((20, 300))})
    assert through(evidence, source=FeedSource(CANAL, "T", "shop", is_rebuilding=True)) is None


@pytest.mark.parametrize("own", ["T", "TU"])
@pytest.mark.parametrize(("until_ms", "blames_routing"), [(20, False), (21, True), (60, True), (61, False)])
def test_advice_names_the_topic_that_has_the_awaited_change(own, until_ms, blames_routing):
    changed = {("T", "shop"): changes((10, 100), (20, 200)), ("U", "shop"): changes((50, 110), (60, 310))}
    evidence = replace(EVIDENCE, changed=changed, used_queues={"T": 2, "U": 1})
    limits = time_limits(evidence, dict.fromkeys(own, UnreadMessages()), FeedSource(CANAL, "", "shop"))
    assert complete_through(limits) == 10
    assert ("dynamicTopic" in first_obstacle(limits, until_ms)) is blames_routing


def test_overdue_message_holds_back_its_topic():
    evidence = replace(EVIDENCE, due_ms={"Late": 300, "Scheduled": NOW_MS + 1})
    assert [through(evidence, topics=[each]) for each in ("Late", "Scheduled", "Put")] == [
        300,
        NOW_MS,
        NOW_MS,
    ]


def test_sync_expects_tables_for_topics_that_may_have_messages():
    states = {
        "Stored": {"physical_offset": 0},
        "Waiting": {"end_offset": 1},
        "Empty": {},
        "LeftOut": {"end_offset": 1},
    }
    positions = {(name, "a", 0): ArchivePosition(name, "a", 0, **each) for name, each in states.items()}
    request = ArchiveRequest(None, ["!LeftOut"], expects_tables=True)
    assert topics_that_need_tables(request, positions, {"Failed"}) == {"Stored", "Waiting", "Failed"}
    assert topics_that_need_tables(replace(request, expects_tables=False), positions, {"Failed"}) == set()


@pytest.mark.parametrize(
    ("marks", "expected"),
    [
        (changes((10, 100)), None),
        (changes((10, 100), (20, 300)), 10),
        (changes((10, 100), (20, 300), (30, 500)), 10),  # no run began after the last one had arrived
        (changes((10, 100), (20, 300), (30, 350), batches=(1, 2, 2)), 10),
        (changes((10, 100), (20, 300), (30, 350)), 20),
    ],
)
def test_change_in_one_of_several_queues_counts_after_the_next_batch(marks, expected):
    evidence = replace(EVIDENCE, changed={("T", "shop"): marks}, used_queues={"T": 2})
    assert through(evidence, source=FeedSource(CANAL, "T", "shop")) == expected


def test_marks_stay_few_and_close_to_any_lag():
    marks, time_ms = (), 0
    for step_ms in [3_600_000] * 8_760 + [10_000] * 2_000:
        time_ms += step_ms
        marks = thinned([*marks, TimeMark(time_ms, time_ms, 0)])
    assert len(marks) < 120
    ages = [time_ms - each.time_ms for each in marks if time_ms - each.time_ms < 10_000_000]
    # A feed's time passes through three marks, and 1.125 ** 3 is below 1.5.
    assert all(older - newer <= max(10_000, newer / 8) for older, newer in pairwise(ages))


@pytest.mark.parametrize(
    ("log_end", "truncations", "now_ms", "expected"),
    [
        (500, [(7, 100), (8, 500)], 40_000, True),
        (499, [], 100_000, False),
        (900, [(8, 499)], 100_000, False),
        (900, [], 39_999, False),
    ],
)
def test_mark_is_void_after_a_loss_of_the_log_or_if_its_clock_was_ahead(
    log_end, truncations, now_ms, expected
):
    assert TimeMark(100_000, 500, 7).is_valid(log_end, truncations, now_ms) is expected


def test_idle_run_replaces_the_mark_before_it():
    assert thinned([*RUNS, TimeMark(900, 600, 0, 600)]) == (*RUNS[:2], TimeMark(900, 600, 0, 600))


@pytest.mark.parametrize(
    ("broker", "unregistered", "expected"),
    [
        (BrokerRoute("a", True, "c", 4, 2), (), True),
        (BrokerRoute("a", True, "c", 2, 4), (), False),
        (BrokerRoute("a", False, "c", 4, 0), (), False),
        (BrokerRoute("a", True, "c", 4, 4), ("b",), False),
    ],
)
def test_route_may_hide_messages(broker, unregistered, expected):
    assert shows_all_messages(Route("T", {"a": broker}, frozenset(unregistered))) is expected


def test_run_completes_only_the_topics_that_it_has_read_to_their_first_ends():
    names = ("Done", "Behind", "Failed", "Hidden", "Deleted", "LeftOut")
    positions = {
        RemoteQueue(name, "a", 0): ArchivePosition(name, "a", 0, next_offset=4 if name == "Behind" else 5)
        for name in names
    }
    completion = Completion()
    for end, hidden in ((5, {"Hidden"}), (9, set())):
        states = {
            queue: QueueState(each, replace(each, end_offset=end), "address")
            for queue, each in list(positions.items())[:4]
        }
        completion.note(Survey(states, partly_visible=hidden))
    assert completion.topics(ArchiveRequest(None, ["!LeftOut"]), positions, {"Failed"}) == {"Done", "Deleted"}


@pytest.mark.parametrize(("first_unread", "expected"), [(None, 30), (400, 30), (399, 10), (199, None)])
def test_table_waits_for_the_messages_in_an_inbox(first_unread, expected):
    inbox = InboxProgress("/inbox", [TimeMark(10, 200, 0), TimeMark(30, 400, 0)])
    evidence = replace(EVIDENCE, inboxes=[InboxProgress("/idle", [TimeMark(NOW_MS, 0, 0)]), inbox])
    assert through(evidence, first_unread, topics=["Put"]) == expected
    assert through(evidence) == 800, "an archived topic has the time of its brokers"


@pytest.mark.parametrize(
    ("has_inbox", "queues", "batches", "expected"),
    [(True, 1, (1, 2), 20), (True, 2, (1, 2), 10), (True, 2, (1, 1), None), (False, 2, (1, 1), 20)],
)
def test_change_from_an_inbox_may_have_overtaken_another_queue(has_inbox, queues, batches, expected):
    evidence = TimeEvidence(
        NOW_MS,
        LOG_END,
        changed={("T", "shop"): changes((10, 100), (20, 300), batches=batches)},
        inboxes=[InboxProgress("/inbox", [TimeMark(NOW_MS, LOG_END, 0)])] * has_inbox,
        local_queues={"T": queues},
    )
    assert through(evidence, source=FeedSource(CANAL, "T", "shop")) == expected


@pytest.mark.parametrize(
    ("path", "began_ms", "terms"), [("/a", 31, "y"), ("/a", 29, "xy"), ("/b", 31, "xy")], ids=str
)
def test_inbox_is_forgotten_once_another_has_taken_its_place(path, began_ms, terms):
    marks = {("x", "/a", "5"): [TimeMark(30, 0, 0)], ("y", path, str(began_ms)): [TimeMark(0, 0, 0)]}
    assert [key[0] for key in current_keys(marks)] == list(terms)
