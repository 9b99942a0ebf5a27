"""A tag filter that would skip the messages it was meant to select is refused."""

import shlex

import pytest

from commitlake import BadInput
from commitlake.pipelines.messaging.consume.offsets.committed import read_offsets
from commitlake.pipelines.messaging.consume.subscriptions.filter_checks import expect_tags
from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    Subscription,
    plan_subscribe,
    read_subscriptions,
)
from commitlake.pipelines.reading.filter import stored_tags
from commitlake.pipelines.storage.store.commit import commit
from tests.harness import START_MS
from tests.messaging.consume.test_rebalancing import group  # noqa: F401

pytestmark = pytest.mark.slow
GROUP = ("--group", "g", "--topic", "T")
ACCEPT = ("--listener", "tests.storage.store.listeners:accept")


@pytest.fixture
def queries(monkeypatch):
    """Gets an element for each query of the stored tags."""
    made, entries = [], stored_tags.StoredTags._entries
    monkeypatch.setattr(stored_tags.StoredTags, "_entries", lambda own: made.append(1) or entries(own))
    return made


def refusal(one, expression, name="g"):
    try:
        expect_tags(one.store.snapshot(), Subscription(name, "T", expression=expression))
    except BadInput as error:
        return str(error)
    return None


def tagged(*tags):
    return [{"topic": "T", "queue_id": 0, "tags": tag} for tag in tags]


def test_mistyped_tag_is_refused_unless_the_type_is_given(harness):
    one = harness()
    one.fill(START_MS, *tagged("paid", "refunded", None))
    for expression in ("Paid", "paid\u00a0||\u00a0refunded", "paid,refunded"):
        for command in (("subscribe", START_MS), ("consume", START_MS, *ACCEPT)):
            run = one.job(*command, *GROUP, "--filter", expression, exit_status=2)
            assert run.result["error_code"] == "TAG_NOT_FOUND"
    assert (read_subscriptions(one.store.snapshot()), read_offsets(one.store.snapshot(), "g")) == ([], {})
    run = one.job("consume", START_MS, *ACCEPT, *GROUP, "--filter", "Paid", "--filter-type", "TAG")
    assert (run.result["consumed"], run.result["filtered"], "warning" in run.stderr) == (0, 3, False)


def test_stored_filter_that_was_never_checked_skips_nothing(harness, commitlake):
    one = harness()
    one.fill(START_MS, *tagged("paid"))
    commit(one.store, lambda snapshot: plan_subscribe(snapshot, Subscription("g", "T", expression="Paid")))
    error = one.job("consume", START_MS, *ACCEPT, *GROUP, exit_status=2).stderr
    assert not any(each.next_offset for each in read_offsets(one.store.snapshot(), "g").values())
    commitlake(*shlex.split(error.split("`")[1])[1:])
    assert one.job("consume", START_MS, *ACCEPT, *GROUP).result["filtered"] == 1


def test_only_a_tag_that_no_message_has_is_suspected(harness, monkeypatch):
    monkeypatch.setattr(stored_tags, "RECENT_MESSAGES", 3)
    one = harness()
    assert (refusal(one, "Paid"), bool(refusal(one, "\uff0a"))) == (None, True)
    one.fill(START_MS, *tagged("PAID", "old\uff08a\uff09", "x", "x", "paid"))
    one.put(START_MS, *tagged("not\u00a0dispatched"))

    assert refusal(one, "paid || PAID || old\uff08a\uff09 || not\u00a0dispatched || new") is None
    assert "'paid'" in refusal(one, "Paid")
    assert "U+00A0" in refusal(one, "not dispatched")


def test_groups_share_the_queries(harness, queries):
    one = harness()
    one.put(START_MS, *tagged("paid"))
    assert (refusal(one, "*"), queries) == (None, [])
    assert not any(refusal(one, f"paid || new{number}", f"g{number}") for number in range(50))
    assert queries == [1]


def test_single_runs_sample_until_the_topic_has_had_their_tags(harness, queries):
    one = harness()

    def has_sampled(tag):
        one.fill(START_MS, *tagged(tag))
        queries.clear()
        one.job("consume", START_MS, *ACCEPT, *GROUP, "--filter", "paid || refunded")
        return bool(queries)

    assert [has_sampled(tag) for tag in ("paid", "refunded", "other")] == [True, True, False]


def test_running_group_stops_before_it_skips_the_first_such_message(group, queries):  # noqa: F811
    instance = group.instance("a", rebalance=False, filter="new || Paid")
    instance.poll()
    for _ in range(2):
        queries.clear()
        group.put((0, "new"), (0, "other"), dispatch=False)
        instance.poll()
    assert queries == []  # the log's tail has shown the tags
    group.put((0, "paid"), dispatch=False)
    with pytest.raises(BadInput) as error:
        instance.poll()
    assert (error.value.code, instance.held) == ("TAG_NOT_FOUND", [])
    instance.stop()
    group.instance("a", rebalance=False, filter="new || paid").poll()
    assert group.calls() == ["a new", "a new", "a paid"]
