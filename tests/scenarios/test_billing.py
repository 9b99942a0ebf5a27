"""The recipe in docs/scheduled-work.md, run from the page's own code blocks against a payment API."""

import importlib
import os
import re
import signal
import subprocess
import sys
import time
from collections import Counter
from contextlib import contextmanager, suppress
from datetime import UTC, date, datetime, timedelta
from pathlib import Path
from zoneinfo import ZoneInfo

import pytest

from commitlake import Store, StoreError
from tests.engine.runtime.test_spark_submit import run_script
from tests.paths import PROJECT
from tests.prerequisites import needs_linux
from tests.scenarios.payment_api import NO_ANSWER, PaymentApi, serving
from tests.transcripts import assert_printed, run_block, steps_of

PAGE = "docs/scheduled-work.md"
FILE = re.compile(r"(?ms)^```(?:python|toml)\n# (\S+)\n(.*?)^```$")
# Invoices of this night that are due the next day are overdue in every zone, and within the topic's window.
NIGHT = date.today() - timedelta(days=4)
NIGHT_MS = int(datetime(NIGHT.year, NIGHT.month, NIGHT.day, 1, tzinfo=UTC).timestamp() * 1_000)
ZONES = ("Asia/Tokyo", "Europe/Berlin", "America/Los_Angeles", "Asia/Kolkata")
COLUMNS = "id STRING, cents LONG, issued DATE, due DATE, zone STRING"
MINUTE_MS = 60_000


def step(word):
    """Return the page's only `sh` block with a word, for the night NIGHT, and the output that the page shows."""
    ((script, shown),) = [each for each in steps_of(PAGE) if word in each[0]]
    return script.replace("2026-11-20", NIGHT.isoformat()), shown


def invoices_of(numbers, due_in_days=1, issued=NIGHT):
    return [(f"inv-{n}", 100 + n, issued, issued + timedelta(due_in_days), ZONES[n % 4]) for n in numbers]


def nine_oclock_ms(day, zone):
    return datetime(day.year, day.month, day.day, 9, tzinfo=ZoneInfo(zone)).timestamp() * 1_000


def ids_of(numbers):
    return sorted(f"inv-{n}" for n in numbers)


def users_environment():
    return {name: value for name, value in os.environ.items() if name != "COMMITLAKE_SPARK_CONF"}


@pytest.fixture(autouse=True)
def page_files(tmp_path, monkeypatch):
    """Change to a directory with the page's files, and make them importable."""
    files = dict(FILE.findall((PROJECT / PAGE).read_text(encoding="utf-8")))
    for name, content in files.items():
        (tmp_path / name).write_text(content, encoding="utf-8")
        monkeypatch.delitem(sys.modules, Path(name).stem, raising=False)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in files:
        sys.modules.pop(Path(name).stem, None)


@pytest.fixture
def api(monkeypatch):
    api = PaymentApi()
    with serving(api) as url:
        monkeypatch.setenv("PAYMENT_URL", url)
        monkeypatch.setenv("no_proxy", "127.0.0.1")
        yield api


@pytest.fixture
def queue(spark, tmp_path):
    with pytest.MonkeyPatch.context() as patch:
        patch.delenv("COMMITLAKE_SPARK_CONF")  # for `install_profile`
        run_block(step("create_store")[0])
    return Store(spark, tmp_path / "store")


def schedule(queue, rows):
    invoices = queue.spark.createDataFrame(rows, COLUMNS)
    return importlib.import_module("nightly").schedule(queue, invoices, now_ms=NIGHT_MS)


def keys_by_state(queue):
    found = {}
    for row in queue.message_states.where("topic = 'invoices'").orderBy("unique_key").collect():
        found.setdefault(row.state, []).append(row.unique_key)
    return found


@contextmanager
def running_service(log):
    """Start the page's service, and yield it with a function that waits for a condition. Ends it with SIGKILL."""
    environment = users_environment()
    environment["PATH"] = f"{Path(sys.prefix) / 'bin'}:{environment['PATH']}"
    with log.open("w") as output:
        process = subprocess.Popen(
            ["bash", "-c", f"exec {step('run_cycle')[0]}"],
            env=environment, stdout=output, stderr=output, start_new_session=True,
        )  # fmt: skip

    def wait_until(condition):
        while not condition():
            assert process.poll() is None, log.read_text()
            time.sleep(0.05)

    try:
        yield process, wait_until
    finally:
        with suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGKILL)
        process.wait()


@needs_linux
@pytest.mark.slow
def test_rerun_outage_and_kill_charge_each_invoice_once(spark, api, queue, tmp_path):
    cancelled, not_due = range(100), range(450, 500)
    payable = ids_of([*range(100, 450), *range(500, 1_500)])
    first = invoices_of(range(450)) + invoices_of(not_due, due_in_days=20)
    assert schedule(queue, first).appended == 500

    (tmp_path / "paid").mkdir()
    (tmp_path / "paid" / "bank.csv").write_text("\n".join(["id", *ids_of(cancelled)]) + "\n")
    script, shown = step("cancel_unique_key")
    assert_printed(shown, run_block(script))

    other_night = invoices_of([9_999], issued=NIGHT - timedelta(days=1))
    table = spark.createDataFrame(first + invoices_of(range(500, 1_500)) + other_night, COLUMNS)
    table.write.format("delta").save(str(tmp_path / "invoices"))
    script, shown = step("spark-submit")
    assert_printed(shown, run_script(Path(sys.prefix), tmp_path, users_environment(), script))

    with running_service(tmp_path / "killed.log") as (_, wait_until):
        wait_until(lambda: len(api.charges) >= 200)
        api.start_outage(NO_ANSWER, *[503] * 3)
        wait_until(lambda: len(api.charges) >= 600)
    with running_service(tmp_path / "restarted.log") as (service, wait_until):
        wait_until(lambda: {invoice for invoice, status in api.calls if status in (200, 201)} >= {*payable})
        service.terminate()
        assert service.wait() == 0, (tmp_path / "restarted.log").read_text()

    statuses = Counter(status for _, status in api.calls)
    assert sorted(api.charges) == payable
    assert (statuses[NO_ANSWER], statuses[503]) == (1, 3)
    assert statuses[200] >= 1, "the call without an answer was repeated"
    assert statuses[429] < statuses.total() / 100
    assert keys_by_state(queue) == {
        "consumed": sorted(api.charges),
        "cancelled": ids_of(cancelled),
        "scheduled": ids_of(not_due),
    }
    assert queue.messages.where("topic IN ('%DLQ%billing', '%RETRY%billing')").count() == 0
    script, shown = step("message_states")
    assert_printed(shown, run_block(script))


@pytest.mark.slow
def test_pause_backoff_and_redrive_by_error(api, queue, tmp_path):
    def cycle(now_ms):
        return queue.run_cycle(
            consumers=str(tmp_path / "consumers.toml"), now_ms=now_ms, force_clock=True, maintain=False
        )

    # Listeners get the environment of the suite's JVM, which started before the API.
    with (tmp_path / "billing.py").open("a") as module:
        module.write(f"os.environ.update(PAYMENT_URL={os.environ['PAYMENT_URL']!r}, no_proxy='127.0.0.1')\n")
    pause, resume = step("--consume-enable")[0].splitlines()
    api.refusals = {"inv-1": 401, "inv-2": 402}
    schedule(queue, invoices_of(range(3)))
    cycle(NIGHT_MS)
    run_block(pause)
    due_ms = NIGHT_MS + 2 * 24 * 60 * MINUTE_MS
    cycle(due_ms)
    assert (api.calls, keys_by_state(queue)) == ([], {"waiting": ids_of(range(3))})

    run_block(resume)
    for minutes in (0, 1, 6, 36):
        cycle(due_ms + minutes * MINUTE_MS)
    assert Counter(api.calls) == {("inv-0", 201): 1, ("inv-1", 401): 4, ("inv-2", 402): 4}
    assert keys_by_state(queue) == {"consumed": ["inv-0"], "dead_lettered": ["inv-1", "inv-2"]}

    api.refusals = {}
    for _ in range(2):
        run_block(step("redrive")[0])
    cycle(None)
    assert (api.charges, api.keys["inv-1"]) == (["inv-0", "inv-1"], {"inv-1"})
    assert keys_by_state(queue) == {"consumed": ["inv-0", "inv-1"], "dead_lettered": ["inv-2"]}


@pytest.mark.slow
def test_due_times_follow_each_zone_and_none_is_guessed(queue):
    rows = invoices_of(range(4))
    with pytest.raises(Exception, match="inv-9 has no due time"):
        schedule(queue, [*rows, ("inv-9", 1, NIGHT, NIGHT, None)])
    schedule(queue, rows)
    assert {row.unique_key: row.due_ms for row in queue.message_states.collect()} == {
        key: nine_oclock_ms(due, zone) for key, _, _, due, zone in rows
    }


@pytest.mark.slow
def test_changed_due_time_needs_a_cancellation_in_the_same_input(queue):
    ((key, cents, issued, due, zone),) = original = invoices_of([0])
    later = due + timedelta(days=9)
    postponed = [(key, cents, issued, later, zone)]
    schedule(queue, original)
    for changed in (postponed, [(key, cents, issued, due, "Europe/Berlin")]):
        with pytest.raises(StoreError, match=key):
            schedule(queue, changed)

    cancellation = queue.spark.createDataFrame([(key,)], "cancel_unique_key STRING")
    assert queue.put_messages(cancellation, topic="invoices", now_ms=NIGHT_MS).cancelled == 1
    assert schedule(queue, [(key, cents + 1, issued, due, zone)]).cancelled == 1

    body = f'{{"id":"{key}","cents":{cents}}}'
    replacement = queue.spark.createDataFrame(
        [(key, str(issued), body, nine_oclock_ms(later, zone))],
        ["unique_key", "tags", "body", "deliver_at_ms"],
    )
    both = cancellation.unionByName(replacement, allowMissingColumns=True)
    assert queue.put_messages(both, topic="invoices", now_ms=NIGHT_MS).appended == 1
    assert schedule(queue, postponed).duplicates == 1
    assert [row.due_ms for row in queue.message_states.where("state = 'scheduled'").collect()] == [
        nine_oclock_ms(later, zone)
    ]


def test_page_tests_its_listener(monkeypatch):
    importlib.import_module("test_invoices").test_outage_holds_the_group(monkeypatch)


@pytest.mark.slow
@pytest.mark.usefixtures("spark")
def test_page_tests_its_flow(tmp_path):
    importlib.import_module("test_invoices").test_invoice_is_due_at_nine_in_tokyo(tmp_path)
