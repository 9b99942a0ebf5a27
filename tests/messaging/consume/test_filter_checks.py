"""Warnings about a tag filter that skips the messages it was meant to select."""

import pytest

from commitlake.pipelines.messaging.consume import stored_tags
from commitlake.pipelines.messaging.consume.filter_checks import filter_warnings
from commitlake.pipelines.messaging.consume.subscriptions import TAG, Subscription
from tests.harness import START_MS

pytestmark = pytest.mark.slow


def warnings(one, expression, group="g"):
    subscription = Subscription(group, "T", expression_type=TAG, expression=expression)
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


def test_groups_share_the_queries(harness, monkeypatch):
    one, queries, entries = harness(), [], stored_tags.StoredTags._entries
    monkeypatch.setattr(stored_tags.StoredTags, "_entries", lambda own: queries.append(1) or entries(own))
    put_tags(one, "paid")
    assert (warnings(one, "*"), queries) == ([], [])
    assert not any(warnings(one, f"paid || new{number}", f"g{number}") for number in range(50))
    assert queries == [1]
