"""The guarantees of targets, for change feeds."""

import base64
from decimal import Decimal
from itertools import count
from pathlib import Path

import pyarrow.parquet as pq
import pytest
from deltalake import DeltaTable

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds import rounds
from commitlake.pipelines.lake.feeds.comparison import compare_feed
from commitlake.pipelines.lake.feeds.writing import tables
from commitlake.pipelines.lake.status import target_statuses
from commitlake.pipelines.lake.targets import rewriting
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.maintain.targets import maintain_targets
from commitlake.pipelines.maintenance.validate.targets import target_rows_match
from commitlake.pipelines.workflows.snapshots.erasures import may_lack_erased_rows
from tests.harness import START_MS
from tests.lake.feeds.messages import Feed, canal_ddl, canal_rows, created, person, postgres_row
from tests.lake.feeds.recordings import apart_from_start, log_row, recording

pytestmark = pytest.mark.slow


def differences(feed):
    found = compare_feed(feed.harness.store, feed.to)
    return [each.problem or each.counts.count() for each in found]


def test_stopped_table_holds_retention_and_resumes(harness):
    feed = Feed(harness())
    timed = canal_rows(
        "INSERT", [{"id": "1", "at": "2026-03-02 20:00:00"}], table="z", id="int", at="timestamp"
    )
    feed.append(timed, person("INSERT", (1, "a")), person("INSERT", (1, "x"), table="left_out"))
    with pytest.raises(StoreError) as raised:
        feed.refresh(tables="*,!*.left_*")
    assert raised.value.code == "TIME_ZONE_REQUIRED"
    assert [each.next_offset for each in target_statuses(feed.harness.store.snapshot())] == [0]
    version = DeltaTable(f"{feed.to}/shop/t").version()
    result = feed.refresh(time_zone="Asia/Shanghai")
    assert [(each.table, each.status, each.written) for each in apart_from_start(result)] == [
        ("shop.t", "ok", 0),
        ("shop.z", "ok", 1),
    ]
    assert feed.rows("shop/z", ["at"])[0][0].isoformat() == "2026-03-02T12:00:00+00:00"
    assert (DeltaTable(f"{feed.to}/shop/t").version(), feed.rows()) == (version, [(1, "a")])
    assert sorted(each.name for each in Path(feed.to, "shop").iterdir()) == ["t", "z"]
    assert [each.next_offset for each in target_statuses(feed.harness.store.snapshot())] == [
        result.next_offset
    ]


def test_interrupted_swap_is_applied_once(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "t"), key=None), person("INSERT", (2, "u"), table="u", key=None))
    feed.refresh()
    feed.append(person("INSERT", (3, "t"), key=None), canal_ddl("RENAME TABLE t TO x, u TO t, x TO u"))

    def fail_for_u(change, *arguments):
        if change.target.uri.endswith("/u"):
            raise OSError("the disk is full")
        return tables.write_table(change, *arguments)

    with monkeypatch.context() as patch:
        patch.setattr(rounds, "write_table", fail_for_u)
        with pytest.raises((OSError, StoreError)):
            feed.refresh()
    feed.append(person("DELETE", (1, "t"), table="u", key=None))
    feed.refresh()
    assert (feed.rows(), feed.rows("shop/u")) == ([(2, "u")], [(3, "t")])
    assert not any(differences(feed))


def test_names_problems_topics_and_rebuild(harness, monkeypatch):
    monkeypatch.setattr(
        rewriting, "SMALL_TABLE_BYTES", 0
    )  # the files that change are searched, as in a large table
    feed, odd = Feed(harness()), "a`b'${x}.c"
    feed.append(person("INSERT", (9, "early")), topic="Other")
    feed.append(
        canal_rows(
            "INSERT", [{"id": "1", odd: "v"}], table="../x'", database="..", **{"id": "int", odd: "text"}
        ),
        person("UPDATE", (1, "a"), old=[{"name": "z"}]),
    )
    assert [(each.status, each.code) for each in apart_from_start(feed.refresh())] == [
        ("ok", None),
        ("inexact", "FEED_ROWS_MISSING"),
    ]
    assert feed.rows("~2E~2E/~2E~2E~2Fx~27", ["a`b'$_x_.c"]) == [("v",)]
    feed.refresh("Other")
    feed.append(canal_ddl("TRUNCATE t"), person("INSERT", (1, "a"), (2, "b")))
    feed.refresh()
    feed.append(person("INSERT", (3, "c")), log_row("Other", "{broken"))
    assert [each.code for each in apart_from_start(feed.refresh())] == [None, "FEED_MESSAGE_UNREADABLE"]
    feed.append(person("UPDATE", (4, "b"), old=[{"id": "2"}]))
    feed.refresh()
    assert feed.rows() == [(1, "a"), (3, "c"), (4, "b")]
    DeltaTable(f"{feed.to}/shop/t").delete("id = 1")
    assert differences(feed) == [0, 1]
    feed.refresh(rebuild=True)
    assert feed.rows() == [(1, "a"), (3, "c"), (4, "b")]


def test_rebuild_keeps_the_rows_of_expired_messages(harness, monkeypatch):
    feed = Feed(harness())
    feed.append(
        person("INSERT", (1, "a"), (2, "b")), person("INSERT", (1, "a"), (1, "a"), table="u", key=None)
    )
    start = feed.refresh().next_offset
    feed.append(
        person("UPDATE", (2, "c"), old=[{"name": "b"}]),
        canal_ddl("ALTER TABLE t RENAME COLUMN name TO title"),
        person("DELETE", (1, "a"), table="u", key=None),
    )
    feed.refresh()
    monkeypatch.setattr(rounds.FeedLog, "complete_from", lambda log, topics: start)
    assert [each.status for each in apart_from_start(feed.refresh(rebuild=True))] == ["ok", "ok"]
    assert (feed.rows(columns=("id", "title")), feed.rows("shop/u")) == ([(1, "a"), (2, "c")], [(1, "a")])


def test_erasure_keeps_other_peoples_rows_also_after_a_failover(harness):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "ann-secret"), (2, "bob")), person("INSERT", (3, "cy")))
    feed.refresh()
    result = feed.store.erase("contains(body_text, 'ann-secret')", "ticket", purge=True)
    assert (result.state, result.shared, feed.rows()) == ("complete", (0,), [(2, "bob"), (3, "cy")])
    table = Target(feed.store.spark, f"{feed.to}/shop/t")
    assert may_lack_erased_rows(feed.store.snapshot(), feed.to, table, ("shop", "t"))
    absent = Target(feed.store.spark, f"{feed.to}/shop/new")
    assert not may_lack_erased_rows(feed.store.snapshot(), feed.to, absent, ("shop", "new"))
    files = Path(feed.to, "shop/t").glob("*.parquet")
    assert sorted(name for each in files for name in pq.read_table(each)["name"].to_pylist()) == ["bob", "cy"]
    successor = Feed(feed.harness.copied("successor"))
    successor.to = feed.to
    with pytest.raises(StoreError) as raised:
        successor.refresh()
    assert raised.value.code == "TARGET_OF_ANOTHER_STORE"
    successor.refresh(take_over=True, rebuild=True)
    assert feed.rows() == [(2, "bob"), (3, "cy")]
    assert target_statuses(feed.harness.store.snapshot()) == []


def test_large_values_follow_key_updates_across_refreshes(harness):
    number = {"type": "struct", "name": "io.debezium.data.VariableScaleDecimal", "field": "n"}
    fields = [{"type": "int32", "field": "id"}, {"type": "string", "field": "name"}, number]
    unscaled = -(10**50) - 7
    wide = {"scale": 3, "value": base64.b64encode(unscaled.to_bytes(22, signed=True)).decode()}

    def row(key, name="__debezium_unavailable_value"):
        return {"id": key, "name": name, "n": wide}

    feed = Feed(harness(), "debezium")
    feed.append(
        postgres_row("r", 1, fields, after=row(1, "large")),
        postgres_row("d", 2, fields, before={"id": 1}),
        postgres_row("c", 2, fields, after=row(2)),
        postgres_row("d", 3, fields, before={"id": 2}),
    )
    feed.refresh()
    feed.append(postgres_row("c", 3, fields, after=row(3)), postgres_row("u", 4, fields, after=row(3)))
    assert [each.status for each in feed.refresh().tables] == ["ok"]
    ((key, name, digits),) = feed.rows("shop/public/t", ("id", "name", "n"))
    assert (key, name, Decimal(digits)) == (3, "large", Decimal(f"{unscaled}E-3"))


def test_snapshot_of_a_new_postgres_connector_replaces_the_rows(harness):
    fields, feed = [{"type": "int32", "field": "id"}], Feed(harness(), "debezium")
    feed.append(postgres_row("r", 1, fields, after={"id": 1}), postgres_row("c", 2, fields, after={"id": 2}))
    feed.refresh()
    feed.append(postgres_row("r", 9, fields, after={"id": 3}))
    assert [each.status for each in feed.refresh().tables] == ["ok"]
    assert feed.rows("shop/public/t", ["id"]) == [(3,)]


def test_statements_that_arrive_after_their_rows(harness):
    recorded, feed = recording("debezium-mysql-c"), Feed(harness(), "debezium")
    rows = recorded.log_rows()
    for is_statement in (False, True):
        feed.append(*(each for each in rows if (b'"ddl"' in each["body"]) == is_statement))
        result = feed.refresh("debezium*")
    recorded.assert_matches(feed.to, result)


def test_commands(harness):
    feed = Feed(harness())
    feed.append(created(), person("INSERT", (1, "a")))
    feed.append(person("DELETE", (1, "a"), table="u"), topic="Other")
    options = ("--topic", "Feed", "--topic", "Other", "--changes", "canal", "--to", feed.to)
    run = feed.harness.job("materialize", START_MS, *options, "--source", "west=West")
    assert "--source 'west=West' matches no topic" in run.stderr
    listed = run.result["tables"]
    assert [(each["table"], each["status"]) for each in listed] == [("shop.t", "ok"), ("shop.u", "inexact")]
    feed.append(person("INSERT", (2, "b")), person("DELETE", (1, "a")))
    run = feed.harness.commitlake("materialize", "--store", feed.harness.store.uri)
    assert (run.result["written"], run.result["deleted"]) == (1, 1)
    assert f"{feed.to}: 1 row written and 1 deleted in 1 table" in run.stderr
    maintain_targets(Run(job="maintain", store_uri=feed.harness.store.uri, quiet=True), dry_run=False)
    assert feed.rows() == [(2, "b")]
    violations = target_rows_match(feed.harness.store.snapshot()).rows.where(
        "coalesce(comparable, matches) IS NOT NULL"
    )
    assert ["shop.u may differ" in each.comparable for each in violations.collect()] == [True]


def test_failing_table_is_reported_once_in_a_repeating_run(harness, monkeypatch):
    feed, attempts = Feed(harness()), count()
    feed.append(person("INSERT", (1, "a")))
    feed.refresh()
    feed.append(person("INSERT", (2, "b")))

    def fail(*_):
        raise OSError(f"the disk is full in attempt {next(attempts)}")

    monkeypatch.setattr(rounds, "write_table", fail)
    monkeypatch.setattr(
        "commitlake.pipelines.workflows.repeating.schedule.Schedule.repeat",
        lambda _, _run, step, _is_idle: [step(), step()],
    )
    run = feed.harness.job("materialize", START_MS, "--every", 1, exit_status=1)
    assert (run.result["error_code"], next(attempts)) == ("TARGET_REFRESH_FAILED", 2)
    assert (run.stderr.count("shop.t is not being updated"), run.stderr.count("the disk is full")) == (1, 1)


def test_redriven_change_is_not_applied_again(harness):
    feed = Feed(harness())
    feed.append(person("INSERT", (1, "a")), person("DELETE", (1, "a")), person("INSERT", (2, "b")))
    feed.refresh()
    assert (
        feed.harness.job("redrive", START_MS, "--where", "physical_offset = 0", "--all-groups").result[
            "redriven"
        ]
        == 1
    )
    feed.append(person("INSERT", (3, "c")))
    assert (feed.refresh().written, feed.rows()) == (1, [(2, "b"), (3, "c")])
