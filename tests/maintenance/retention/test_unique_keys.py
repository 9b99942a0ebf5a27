"""No kind of retention frees a unique topic's key within its window."""

import shlex

import pytest

from commitlake import Store
from commitlake.pipelines.maintenance.retention.topics import expire_topics, explain_topic_expiry
from commitlake.pipelines.maintenance.retention.unique_keys import HeldKeys
from commitlake.pipelines.messaging.transaction import TransactionState
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC
from tests.harness import START_MS, apply_retention
from tests.messaging.produce.puts import context_of

HOUR_MS = 3_600_000
SETTINGS = {"mappedFileSizeCommitLog": "4096", "clockAheadMaxSec": "0"}
FILLERS = [{"topic": "filler", "body": "x" * 2_500}] * 2
PAID = {"topic": "T", "unique_key": "paid", "body": "paid"}
CANCELLED = {"topic": "T", "unique_key": "cancelled", "body": "b", "deliver_at_ms": START_MS + 100 * HOUR_MS}
OPEN = {"topic": "T", "unique_key": "open", "body": "b", "transaction": True, "producer_group": "pg"}


def at(hours):
    return START_MS + hours * HOUR_MS


class Invoices:
    """A store whose topic T is unique for 48 hours."""

    def __init__(self, harness):
        self.harness, self.store = harness, Store(harness.store.spark, harness.store.uri)
        self.store.create_topic("T", queues=1, unique_for="48h", now_ms=START_MS)

    def put(self, hours, *rows):
        """Return the number of appended rows."""
        path = str(self.harness.input(*rows))
        return self.store.put_messages(path, dispatch=True, now_ms=at(hours)).appended

    def expire(self, hours):
        """Start a new segment, and apply a retention of 48 hours."""
        self.put(hours, *FILLERS)
        return apply_retention(self.store.uri, at(hours), 48)


@pytest.mark.parametrize(("retention_hours", "window"), [(24, "1d"), (0, "off")])
def test_advice_fits_the_window_to_the_retention(retention_hours, window):
    advice = HeldKeys(0, "T", 48 * HOUR_MS).describe(retention_hours * HOUR_MS)
    assert f"`commitlake topics update T --unique-for {window}`" in advice


@pytest.mark.slow
def test_remedy_for_a_full_disk_keeps_keys_until_the_window_is_shortened(harness, commitlake):
    invoices = Invoices(harness(**SETTINGS))
    invoices.put(0, *FILLERS, PAID, *FILLERS)
    store = ("--store", invoices.store.uri, "--now", at(30))
    remedy = ("maintain", *store, "--purge", "--retention-hours", 24, "--quiet")
    run = commitlake(*remedy)
    assert (run.result["segments_expired"], invoices.put(30, PAID)) == (1, 0)
    (advice,) = (each for each in run.stderr.split("`") if each.startswith("commitlake topics"))
    assert commitlake(*shlex.split(advice)[1:], *store).exit_status == 0
    assert (commitlake(*remedy).result["segments_expired"], invoices.put(30, PAID)) == (2, 1)


@pytest.mark.slow
def test_cancelled_message_holds_its_key_until_a_window_after_it_was_due(harness):
    invoices = Invoices(harness(**SETTINGS))
    invoices.put(0, CANCELLED)
    invoices.store.cancel("T", ["cancelled"], now_ms=at(0))
    early = invoices.expire(0), invoices.expire(50)
    assert (early[1].segments, early[1].rolled) == (2, 3)
    invoices.put(50, *FILLERS)
    assert invoices.put(50, CANCELLED) == 0
    assert invoices.store.deliver(now_ms=at(101)).delivered == 0
    invoices.expire(147)
    assert invoices.put(147, CANCELLED) == 0
    assert invoices.store.validate(full=True, now_ms=at(147)).broken == 0
    late = invoices.expire(149)
    assert (late.rolled, [row for row in invoices.harness.rows() if row.topic != "filler"]) == (0, [])


@pytest.mark.slow
def test_delivered_message_holds_only_its_own_segment(harness):
    invoices = Invoices(harness(**SETTINGS))
    invoices.put(0, CANCELLED, *FILLERS, *FILLERS)
    invoices.store.deliver(now_ms=at(101))
    assert (invoices.expire(102).segments, invoices.put(102, CANCELLED)) == (3, 0)


@pytest.mark.slow
def test_cancelled_and_discarded_keys_survive_topic_expiry_and_short_retention(harness):
    expiry = {"topicReservedTime": f"T:48;{DISCARD_TOPIC}:1", "topicExpiryEnable": "true"}
    invoices = Invoices(harness(**SETTINGS, **expiry, transactionCheckMax="0"))
    invoices.put(0, CANCELLED, OPEN)
    invoices.store.cancel("T", ["cancelled"], now_ms=at(0))
    checker = {"pg": lambda _: TransactionState.UNKNOWN}
    assert invoices.store.check_transactions(checker=checker, now_ms=at(10)).discarded == 1
    invoices.put(10, *FILLERS)
    expire_topics(context_of(invoices.harness, at(50)), dry_run=False)
    assert apply_retention(invoices.store.uri, at(50), 1).segments == 0
    assert invoices.put(50, CANCELLED, OPEN) == 0


def test_only_a_missing_topic_is_reported_as_misspelt(harness, monkeypatch):
    store = harness(topicReservedTime="timed:1;half:1;tiemd:1", topicExpiryEnable="true")
    store.put(START_MS, {**CANCELLED, "topic": "timed"}, {**OPEN, "topic": "half"})
    context, warnings = context_of(store), []
    monkeypatch.setattr(context, "warn", warnings.append)
    explain_topic_expiry(context, is_time=True)
    (warning,) = warnings
    assert [name for name in ("timed", "half", "tiemd") if name in warning] == ["tiemd"]
