"""A repeating run spaces out the rewrites of large keyed tables."""

import time
from types import SimpleNamespace

import pytest

from commitlake.pipelines.lake.feeds.operation import materialize_feed
from commitlake.pipelines.lake.operation import refresh_registered
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.lake.targets import cleanup, compaction, replaced, spacing
from commitlake.pipelines.lake.targets.replaced import Replaced, allowed_bytes
from commitlake.pipelines.lake.targets.spacing import Rewrite, RewriteSpacing, intervals
from tests.lake.feeds.messages import Feed, canal_ddl, created, person
from tests.lake.scenario import Scenario

MB, GB = 10**6, 10**9


def whole(*sizes):
    return {f"t{index}": Rewrite(size, size) for index, size in enumerate(sizes)}


@pytest.mark.parametrize(
    "rewrites",
    [whole(95 * MB), whole(1000 * GB), whole(*[MB] * 500), whole(10_000, 95 * MB, 95 * MB, 100 * GB)],
)
@pytest.mark.parametrize("every", [1, 10])
def test_an_hour_of_rewrites_uses_up_the_allowance(rewrites, every):
    found = intervals(rewrites, every)
    hourly = sum(each.replaced_bytes * 3600 / found.get(name, every) for name, each in rewrites.items())
    assert hourly == pytest.approx(allowed_bytes(sum(each.table_bytes for each in rewrites.values())))
    assert min(found.values()) > every


def test_cheap_rewrites_never_wait():
    recent_keys = Rewrite(replaced_bytes=8 * MB, table_bytes=1000 * GB)
    assert intervals(whole(100 * GB, MB) | {"recent": recent_keys}, 10).keys() == {"t0"}
    assert intervals(whole(95 * MB), 60) == {}


def slow_down(monkeypatch, *names):
    """Treat the tables in these directories as too large to be rewritten more than hourly."""
    monkeypatch.setattr(
        spacing, "intervals", lambda found, _: {uri: 3600 for uri in found if uri.endswith(names)}
    )


@pytest.mark.slow
def test_large_feed_table_waits_while_the_others_continue(harness, monkeypatch, capfd):
    feed = Feed(harness())
    context = Scenario(feed.harness).context
    spaced = RewriteSpacing(context, every=10)
    slow_down(monkeypatch, "/t")

    def change(key, **options):
        feed.append(person("INSERT", (key, "a")), person("INSERT", (key, "b"), table="u"))
        return materialize_feed(context, feed.to, ["Feed"], changes="canal", **options)

    feed.append(created(), created("u"))
    change(1)
    complete = change(2, spacing=spaced).next_offset
    for key in (3, 4):
        result = change(key, spacing=spaced)
        assert [(each.status, each.written) for each in result.tables] == [("ok", 0), ("ok", 1)]
        assert (result.errors, result.next_offset) == ((), complete)
    assert (len(feed.rows()), len(feed.rows("shop/u"))) == (2, 4)
    (status,) = target_statuses(feed.harness.store.snapshot())
    assert (status.next_offset, status.table_problems) == (complete, ())  # retention waits for it
    assert capfd.readouterr().err.count("--deletion-vectors") == 1
    assert spaced.deferred_seconds is not None

    # It resumes without a new message.
    slow_down(monkeypatch)
    assert (materialize_feed(context, feed.to, spacing=spaced).written, spaced.deferred_seconds) == (2, None)

    # A single run does not wait.
    slow_down(monkeypatch, "/t")
    assert (change(5, spacing=spaced).written, feed.refresh().written) == (1, 1)
    assert feed.rows() == [(key, "a") for key in range(1, 6)]
    materialize_feed(context, feed.to, spacing=spaced)
    assert spaced.deferred_seconds is None

    # Nor does a statement on the table.
    change(6, spacing=spaced)
    feed.append(canal_ddl("RENAME TABLE t TO v"))
    materialize_feed(context, feed.to, spacing=spaced)
    assert (len(feed.rows("shop/v")), spaced.deferred_seconds) == (6, None)


@pytest.mark.slow
def test_upsert_target_waits_until_its_interval_has_passed(harness, monkeypatch):
    orders = Scenario(harness(), "id INT, status STRING")
    spaced = RewriteSpacing(orders.context, every=10)
    slow_down(monkeypatch, "/target")
    orders.append({"id": 1, "status": "new"})
    orders.materialize("--upsert-key", "id")
    for status in ("paid", "sent"):
        orders.append({"id": 1, "status": status})
        refresh_registered(orders.context, spacing=spaced)
    assert (orders.state("id", "status"), spaced.deferred_seconds is None) == ({1: "paid"}, False)
    monkeypatch.setattr(spacing, "monotonic", lambda: time.monotonic() + 3600)
    refresh_registered(orders.context, spacing=spaced)
    assert (orders.state("id", "status"), spaced.deferred_seconds) == ({1: "sent"}, None)


@pytest.mark.slow
def test_spacing_continues_in_the_next_process(harness, monkeypatch):
    orders = Scenario(harness(), "id INT, status STRING")
    seen = {}
    monkeypatch.setattr(
        spacing, "intervals", lambda found, _: seen.update(found) or dict.fromkeys(found, 3600)
    )

    def run_once(status):
        orders.append({"id": 1, "status": status})
        spaced = RewriteSpacing(orders.context, every=60)
        refresh_registered(orders.context, spacing=spaced)
        return orders.state("id", "status"), spaced.deferred_seconds is not None

    orders.append({"id": 1, "status": "new"})
    orders.materialize("--upsert-key", "id")
    assert [run_once("paid"), run_once("sent")] == [({1: "paid"}, False), ({1: "paid"}, True)]
    (rewrite,) = seen.values()
    assert rewrite.replaced_bytes == pytest.approx(rewrite.table_bytes, rel=0.2)
    later = time.time() + 3600
    monkeypatch.setattr(spacing, "time", SimpleNamespace(time=lambda: later))
    assert run_once("done") == ({1: "done"}, False)


@pytest.mark.slow
def test_next_process_makes_up_for_a_missed_cleanup_before_it_rewrites(harness, monkeypatch):
    orders = Scenario(harness(), "id INT, status STRING")
    monkeypatch.setattr(compaction, "delete_replaced_files", lambda _: 0)  # as if killed after each commit
    for status in ("new", "paid"):
        orders.append({"id": 1, "status": status})
        orders.materialize("--upsert-key", "id")
    slow_down(monkeypatch)
    monkeypatch.setattr(replaced, "MIN_KEPT_MS", 0)
    monkeypatch.setattr(replaced, "_RESERVE_BYTES", -1)
    for module in (cleanup, spacing):
        monkeypatch.setattr(module, "allowed_bytes", lambda _: 1)

    orders.append({"id": 1, "status": "sent"})
    refresh_registered(orders.context, spacing=RewriteSpacing(orders.context, every=10))
    totals = Replaced.of(orders.target.version)
    assert (totals.deleted_files, totals.held_files) == (1, 1)
    assert orders.state("id", "status") == {1: "sent"}
