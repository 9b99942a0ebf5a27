"""`commitlake report` agrees with the tables of a small store."""

import json
import shutil
import urllib.error
import urllib.request
import zlib
from pathlib import Path
from unittest.mock import patch
from urllib.parse import urlsplit

import pytest
from pyspark.sql import types as T

from commitlake.jobs.launch.live_page import LivePage
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.monitoring.report import administration, failures
from commitlake.pipelines.monitoring.report.overview import Overview, overview
from commitlake.pipelines.monitoring.report.queries import run_queries
from commitlake.pipelines.reading.query.out_file import write_text
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import COMMITLOG, TABLES, TABLES_BY_NAME, Table
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness, raw
from tests.monitoring.report.page_rows import NASTY
from tests.monitoring.report.test_page import Read

HOUR = 3_600_000
NOW = START_MS + HOUR


@pytest.fixture(scope="module")
def sample_store(spark, store_template, tmp_path_factory) -> StoreTables:
    """A read-only store that uses every feature of the report."""
    directory = tmp_path_factory.mktemp("told")
    shutil.copytree(store_template(), directory / "store")
    store = StoreTables(spark, str(directory / "store"))
    harness = StoreHarness(lambda *given: run_job([str(one) for one in given]), store, directory)
    harness.put(
        START_MS,
        *({"topic": "Orders", "queue_id": n % 2} for n in range(6)),
        {"topic": "Orders", "delay_ms": 30 * 60_000},
        {"topic": "Orders", "delay_ms": 90 * 60_000},
        {"topic": "Orders", "delay_ms": 400 * HOUR},
        {"topic": "Orders", "deliver_through": "1,18,18"},
        {"topic": "Pay", "transaction": True, "producer_group": "billing"},
    )
    harness.append(
        {"topic": NASTY, "queue_offset": 0},
        {
            "topic": "%DLQ%shipping",
            "reconsume_times": 3,
            "sys_flag": 1,
            "body": zlib.compress(b"compressed text"),
            "properties": raw(DLQ_ORIGIN_TOPIC=NASTY, DLQ_ORIGIN_MESSAGE_ID="A"),
        },
        {"topic": "%RETRY%shipping", "properties": raw(RETRY_TOPIC="Orders", ORIGIN_MESSAGE_ID="B")},
    )
    harness.job("dispatch", START_MS)
    bad = harness.input({"topic": "Orders", "body": "late"}, {"topic": NASTY, "body": "b"})
    harness.job("put_messages", START_MS + 1, "--input", bad, "--on-bad", "quarantine")
    harness.job(
        "consume",
        START_MS + 2,
        "--group",
        "shipping",
        "--topic",
        "Orders",
        "--listener",
        "tests.monitoring.report.accepting:accept",
    )
    # A broadcast client's failures are counted and go nowhere.
    watching = ("--group", "watchers", "--topic", "Orders", "--model", "broadcasting", "--client-id", "w1")
    harness.job(
        "consume",
        START_MS + 3,
        *watching,
        "--max-messages",
        2,
        "--listener",
        "tests.monitoring.report.accepting:reject",
    )
    return store


@pytest.fixture(scope="module")
def told(sample_store) -> Overview:
    return overview(sample_store.snapshot(), NOW)


def section(told: Overview, anchor: str):
    return next(one for one in told.sections if one.anchor == anchor)


@pytest.mark.slow
def test_log_overview(told, sample_store):
    log = sample_store.read(COMMITLOG)
    tiles = {tile.label: tile.value for tile in section(told, "glance").tiles}
    last = log.orderBy(log.physical_offset.desc()).first()
    assert tiles["Messages"] == f"{log.count():,}"
    assert tiles["Log end offset"] == f"{last.physical_offset + last.size_bytes:,}"
    assert (tiles["Not dispatched"], tiles["Topics"], tiles["Groups"]) == ("1", "3", "2")
    (chart, _) = section(told, "throughput").charts
    assert sum(bar["messages"] for bar in chart.spec["data"]["values"]) == log.count()


@pytest.mark.slow
def test_topics_groups_and_failures(told):
    topics, system = section(told, "topics").tables
    assert {"%DLQ%shipping", "TBW102", "rmq_sys_wheel_timer"} <= {row["topic"] for row in system.rows}
    assert {row["topic"] for row in topics.rows} == {"Orders", "Pay", NASTY}
    by_topic = {row["topic"]: row for row in topics.rows}
    assert (by_topic["Orders"]["messages"], by_topic[NASTY]["messages"]) == (6, 1)
    lag = section(told, "groups").tables[0]
    assert {row["topic"]: row["lag"] for row in lag.rows if row["group"] == "shipping"}["Orders"] == 0
    dead, newest, retries, reasons, rejected = section(told, "failures").tables
    assert [row["body"] for row in newest.rows] == ["compressed text"]
    assert [(row["group"], row["original_topic"], row["dead_letters"]) for row in dead.rows] == [
        ("shipping", NASTY, 1)
    ]
    assert [(row["original_topic"], row["retries"]) for row in retries.rows] == [("Orders", 1)]
    assert [(row["group"], row["error"], row["times"]) for row in reasons.rows] == [
        ("watchers", "ValueError: out of stock", 2)
    ]
    assert sum(row["rows"] for row in rejected.rows) == 1


@pytest.mark.slow
def test_dead_letters_show_their_reason(harness):
    scenario = harness()
    scenario.put(START_MS, {"topic": "T", "body": "order"})
    scenario.job("dispatch", START_MS)
    listener = ("--listener", "tests.monitoring.report.accepting:reject", "--max-reconsume-times", 0)
    scenario.job("consume", START_MS + 1, "--group", "g", "--topic", "T", *listener)
    found = run_queries(scenario.store.snapshot(), [failures.NEWEST_DEAD_LETTERS, failures.SEND_BACKS])
    (dead,), (reason,) = found["newest-dead"].rows, found["send-backs"].rows
    assert (dead["body"], dead["error"]) == ("order", "ValueError: out of stock")
    assert (reason["outcome"], reason["error"], reason["times"]) == ("dead_letter", dead["error"], 1)


@pytest.mark.slow
def test_pending_messages_are_counted_by_due_time(told):
    (chart,) = section(told, "delays").charts
    due = {row["due"]: row["messages"] for row in chart.spec["data"]["values"]}
    assert due == {"overdue": 1, "1 h": 1, "1 day": 1, "later": 1}
    (pending,) = section(told, "transactions").tables
    assert [(row["producer_group"], row["topic"], row["messages"]) for row in pending.rows] == [
        ("billing", "Pay", 1)
    ]
    assert {warning.anchor for warning in told.warnings} >= {"glance", "delays", "failures"}


@pytest.mark.slow
def test_displayed_sql_reproduces_the_figures(told, sample_store, commitlake):
    asked = section(told, "topics").queries[0]
    run = commitlake("sql", "--store", sample_store.uri, asked.sql, "--output", "json")
    assert [json.loads(line) for line in run.lines] == [
        dict(row) for table in section(told, "topics").tables for row in table.rows
    ]


@pytest.mark.slow
def test_job_writes_the_page(sample_store, commitlake, tmp_path):
    out = tmp_path / "page.html"
    run = commitlake("report", "--store", sample_store.uri, "--out", out, "--now", NOW)
    assert run.exit_status == 0
    assert (run.result["out"], run.result["bytes"]) == (str(out), out.stat().st_size)
    assert NASTY in Read(out.read_text(encoding="utf-8")).text
    assert [file.name for file in tmp_path.iterdir()] == ["page.html"]


@pytest.mark.slow
def test_latest_and_earlier_validations_are_shown(sample_store, monkeypatch):
    columns = (
        "run_id string, checked_ms long, suite string, expectation string, severity string, "
        "from_append_seq long, to_append_seq long, checked long, broken long, complaints array<string>"
    )
    rows = sample_store.spark.createDataFrame(
        [
            ("r1", START_MS, "log", "sizes", "critical", 0, 1, 10, 0, []),
            ("r2", NOW, "log", "sizes", "critical", 0, 2, 12, 7, [NASTY] * 7),
            ("r2", NOW, "log", "topics", "warning", 0, 2, 12, 0, []),
            ("r1", START_MS, "settings", "names", "critical", 0, 1, 3, 1, [NASTY]),
            ("r1", START_MS, "settings", "no longer asked", "critical", 0, 1, 3, 1, [NASTY]),
            ("r1:repaired", START_MS, "settings", "names", "critical", 0, 1, 3, 0, []),
            ("r3", NOW + 1, "offsets", "in flight", "warning", 0, 2, 5, 0, []),
        ],
        columns,
    )
    table = next(
        (table for table in TABLES if table.name == "validations"),
        Table("validations", "Checks.", T.StructType(), ("run_id", "expectation")),
    )
    monkeypatch.setitem(TABLES_BY_NAME, "validations", table)
    rows.write.format("delta").mode("overwrite").option("overwriteSchema", "true").save(
        sample_store.path(table)
    )
    found = run_queries(
        sample_store.snapshot(), [administration.NEWEST_VALIDATION, administration.VALIDATION_HISTORY]
    )
    quality = administration.quality(found, NOW)
    newest, before = quality.tables
    assert [(row["expectation"], row["broken"], len(row["complaints"])) for row in newest.rows] == [
        ("sizes", 7, 5),
        ("topics", 0, 0),
        ("in flight", 0, 0),
        ("names", 0, 0),
    ]
    assert [(row["run_id"], row["not_met"], row["checked"]) for row in before.rows[:2]] == [
        ("r3", 0, 5),
        ("r2", 1, 24),
    ]
    assert quality.warnings == ["1 expectation not met in the latest validation."]


@pytest.mark.quick
@pytest.mark.parametrize(
    ("given", "sentence"),
    [
        ((), "report needs --out FILE"),
        (("--out", "no/such/place/page.html"), "there is no directory"),
        (("--out", "."), "a directory; expected a file in it"),
    ],
)
def test_invalid_output_path_is_rejected_before_reading(given, sentence):
    run = run_job(["report", "--store", "no/such/store", *given])
    assert run.exit_status == 2
    assert sentence in run.stderr


@pytest.mark.quick
def test_page_is_written_atomically(tmp_path: Path, monkeypatch):
    out = tmp_path / "page.html"
    assert write_text(out, "ä") == 2
    monkeypatch.setattr(
        Path, "replace", lambda *_: (_ for _ in ()).throw(OSError(28, "No space left on device"))
    )
    with pytest.raises(BadInput, match="No space left"):
        write_text(out, "the next one")
    assert [(file.name, file.read_text()) for file in tmp_path.iterdir()] == [("page.html", "ä")]


@pytest.mark.quick
def test_live_page_binds_to_loopback_and_is_refreshed():
    def status(live):
        return json.loads(read(live.address_of("/status")))

    with LivePage(0, clock=lambda: 7) as live:
        with pytest.raises(urllib.error.HTTPError, match="503"):
            read(live.address)
        live.open("building")
        assert (read(live.address), status(live)) == (
            "building",
            {"version": "0", "failure": None, "now_ms": 7},
        )
        live.show("one")
        live.show_failure("gone")
        assert (read(live.address), status(live)["failure"]) == ("one", "gone")
        live.show("two")
        assert (read(live.address), status(live)) == ("two", {"version": "2", "failure": None, "now_ms": 7})
        for path, host in (("etc", "127.0.0.1:1"), ("", "elsewhere.example:80")):
            with pytest.raises(urllib.error.HTTPError, match="404"):
                read(live.address_of(f"/{path}"), host)
        with pytest.raises(BadInput, match="--port"):
            LivePage(urlsplit(live.address).port)


@pytest.mark.quick
def test_live_page_needs_its_token():
    with LivePage(0) as live, LivePage(0) as other:
        live.show("private")
        bare, _, query = live.address.partition("?")
        for path in (
            "",
            "status",
            "body?offset=0",
            "?token=",
            "?token=%C3%A4",
            f"?{urlsplit(other.address).query}",
        ):
            with pytest.raises(urllib.error.HTTPError, match="403") as refused:
                read(bare + path)
            assert query.removeprefix("token=") not in str(refused.value.headers)
        browser = urllib.request.build_opener(urllib.request.HTTPCookieProcessor())
        assert [browser.open(address).read() for address in (live.address, bare)] == [b"private"] * 2


@pytest.mark.quick
def test_report_watch_serves_the_page_of_ui():
    options = ["--store", "store", "--port", "8123", "--every", "2", "--replica", "1"]
    with patch("commitlake.jobs.launch.live_page.serve", return_value={"pages": 3}) as serve:
        assert run_job(["ui", *options]).exit_status == 0
        assert run_job(["report", "--watch", "--out", "page.html", *options]).result["pages"] == 3
    assert [call.args[1:] for call in serve.call_args_list] == [
        (8123, 2, "1"),
        (8123, 2, "1", Path("page.html")),
    ]


def read(address: str, host: str | None = None) -> str:
    request = urllib.request.Request(address, headers={} if host is None else {"Host": host})
    with urllib.request.urlopen(request) as answer:
        return answer.read().decode()
