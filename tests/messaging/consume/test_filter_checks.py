"""Warnings about a tag filter that skips the messages it was meant to select."""

import pytest

from commitlake.pipelines.messaging.consume.subscriptions import filter_checks, stored_tags
from commitlake.pipelines.messaging.consume.subscriptions.filter_checks import filter_warnings
from commitlake.pipelines.messaging.consume.subscriptions.stored import TAG, Subscription
from tests.harness import START_MS
from tests.messaging.consume.test_rebalancing import group  # noqa: F401

pytestmark = pytest.mark.slow


@pytest.fixture
def queries(monkeypatch):
    """Gets an element for each query of the stored tags."""
    made, entries = [], stored_tags.StoredTags._entries
    monkeypatch.setattr(stored_tags.StoredTags, "_entries", lambda own: made.append(1) or entries(own))
    return made


def warnings(one, expression, name="g"):
    subscription = Subscription(name, "T", expression_type=TAG, expression=expression)
    return list(filter_warnings(one.store.snapshot(), subscription))


def put_tags(one, *tags):
    one.put(START_MS, *({"topic": "T", "queue_id": 0, "tags": tag} for tag in tags))


def test_pasted_filter_warns_and_keeps_rocketmqs_matching(harness):
    one = harness()
    put_tags(one, "paid", "refunded", None)
    options = ("--group", "g", "--topic", "T", "--filter", "paid\u00a0||\u00a0refunded")
    listener = ("--from", "first", "--listener", "tests.storage.store.listeners:accept")
    one.job("dispatch", START_MS)
    run = one.job("consume", START_MS, *options, *listener)
    assert (run.result["consumed"], run.stderr.count("U+00A0")) == (0, 2)


def test_only_a_tag_that_no_message_has_is_suspected(harness, monkeypatch):
    monkeypatch.setattr(stored_tags, "RECENT_MESSAGES", 3)
    one = harness()
    assert (warnings(one, "Paid"), len(warnings(one, "\uff0a"))) == ([], 1)
    put_tags(one, "PAID", "old\uff08a\uff09", "x", "x", "paid")
    one.job("dispatch", START_MS)
    put_tags(one, "not\u00a0dispatched")

    assert warnings(one, "paid || PAID || old\uff08a\uff09 || not\u00a0dispatched || new") == []
    first, second = warnings(one, "Paid || not dispatched")
    assert "'paid'" in first
    assert "U+00A0" in second


def test_groups_share_the_queries(harness, queries):
    one = harness()
    put_tags(one, "paid")
    assert (warnings(one, "*"), queries) == ([], [])
    assert not any(warnings(one, f"paid || new{number}", f"g{number}") for number in range(50))
    assert queries == [1]


def test_single_run_samples_only_for_a_new_filter_or_after_skipping_everything(harness, queries):
    one = harness()

    def consume(expression, *tags):
        """Return whether the run has sampled the tags, and whether it has warned."""
        put_tags(one, *tags)
        one.job("dispatch", START_MS)
        queries.clear()
        options = ("--group", "g", "--topic", "T", "--filter", expression)
        run = one.job("consume", START_MS, *options, "--listener", "tests.storage.store.listeners:accept")
        return bool(queries), "'refunded'" in run.stderr

    assert consume("paid", "paid") == (True, False)
    assert consume("paid", "paid", "other") == (False, False)
    assert consume("paid || Refunded", "paid") == (True, False)
    assert consume("paid || Refunded", "refunded") == (True, True)


def test_service_that_starts_on_an_empty_topic_warns_once_it_skips(group, queries, monkeypatch):  # noqa: F811
    monkeypatch.setattr(filter_checks, "FIRST_PAUSE_SECONDS", 3600)
    instance = group.instance("a", rebalance=False, filter="new || Paid")
    instance.poll()
    group.put((0, "new"))
    instance.poll()
    assert (queries, instance.warnings) == ([], [])
    group.put((0, "new"), (0, "paid"))
    instance.poll()
    assert ["'paid'" in each for each in instance.warnings] == [True]
    queries.clear()
    group.put((0, "paid"))
    assert (instance.poll().filtered, queries) == (1, [])


def test_service_stops_sampling_once_it_has_seen_its_tags(group, queries, monkeypatch):  # noqa: F811
    monkeypatch.setattr(filter_checks, "FIRST_PAUSE_SECONDS", 0)
    instance = group.instance("a", rebalance=False, filter="paid")
    instance.poll()
    for tag in ("new", "paid", "new"):
        group.put((0, "other"), (0, tag))
        instance.poll()
    assert (len(queries), instance.warnings) == (2, [])
