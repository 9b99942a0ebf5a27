"""A promoted slave adopts its master's settings."""

from itertools import product
from math import inf

import pytest

from commitlake.pipelines.replication.replicate.master_settings import adopted, adoption_warnings
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.role import settings_now
from tests.harness import START_MS
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_replicate import replicate


def settings(**given):
    return Settings.of({name: text for name, text in given.items() if text is not None})


def given_by(store):
    return dict(settings_now(store.store.snapshot()).given)


def test_slave_keeps_only_its_identity():
    identity = {
        "brokerRole": "SLAVE",
        "brokerId": "1",
        "brokerIP1": "10.0.0.2",
        "brokerElectionPriority": "3",
    }
    own = settings(**identity, maxMessageSize="10")
    masters = settings(brokerRole="SYNC_MASTER", storeHost="10.0.0.1:1", inSyncReplicas="2")
    assert adopted(own, masters).given == {**identity, "inSyncReplicas": "2"}
    assert [text.split()[0] for text in adoption_warnings(own, masters)] == [
        "inSyncReplicas",
        "maxMessageSize",
    ]


def test_promoted_slave_takes_the_masters_order_of_priorities():
    assert adopted(settings(), settings(priorityOrderAsc="false"))["priorityOrderAsc"] is False


@pytest.mark.parametrize(
    ("own", "masters", "result"),
    [("1", "720", "720"), ("720", "1", "720"), ("72", None, None), (None, "72", None)],
)
def test_longer_retention_wins_with_a_warning(own, masters, result):
    both = settings(fileReservedTime=own), settings(fileReservedTime=masters)
    assert adopted(*both).given.get("fileReservedTime") == result
    (warning,) = adoption_warnings(*both)
    assert warning.startswith("fileReservedTime")


def hours_kept(store, topic):
    segments = store["fileReservedTime"] if "fileReservedTime" in store.given else inf
    listed = store.topic_hours.get(topic)
    return listed if listed is not None and store["topicExpiryEnable"] else max(listed or 0, segments)


def test_no_topic_is_kept_for_less_time():
    stores = [
        settings(fileReservedTime=segments, topicReservedTime=topics, topicExpiryEnable=expiry)
        for segments, topics, expiry in product(
            (None, "10", "100"), (None, "A:1", "A:50", "A:500;B:5"), (None, "true")
        )
    ]
    for own, masters, topic in product(stores, stores, "ABC"):
        assert hours_kept(adopted(own, masters), topic) >= max(
            hours_kept(own, topic), hours_kept(masters, topic)
        )
    for each in stores:
        assert (adopted(each, each), adoption_warnings(each, each)) == (each, [])


@pytest.mark.slow
@pytest.mark.parametrize("is_reachable", [True, False])
def test_promoted_slave_still_waits_for_replicas(pair, is_reachable):
    old, new = pair
    new.job("settings", START_MS, "set", "fileReservedTime=1")
    old.job("settings", START_MS, "set", "brokerRole=SYNC_MASTER", "inSyncReplicas=2", "fileReservedTime=720")
    if not is_reachable:
        replicate(new.store.uri, old.store.uri)
    warned = (new.job("promote", START_MS) if is_reachable else fail_over(new, START_MS)).stderr
    assert "inSyncReplicas" in warned
    assert "fileReservedTime" in warned
    assert given_by(new).items() >= {"inSyncReplicas": "2", "fileReservedTime": "720"}.items()
    assert new.put(START_MS, {"topic": "T"})["send_status"] == "SLAVE_NOT_AVAILABLE"


@pytest.mark.slow
def test_settings_of_an_earlier_master_are_not_adopted_again(pair):
    old, new = pair
    new.job("promote", START_MS, "--old-master", old.store.uri)
    new.job("settings", START_MS, "set", "maxMessageSize=1000")
    old.job("promote", START_MS, "--old-master", new.store.uri)
    fail_over(new, START_MS)
    assert given_by(old)["maxMessageSize"] == given_by(new)["maxMessageSize"] == "1000"
