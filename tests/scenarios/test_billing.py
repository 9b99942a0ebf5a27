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
COLUMNS = "id STRING, customer STRING, cents LONG, issued DATE, due DATE, zone STRING"
MINUTE_MS = 60_000
# A running service obeys a cancellation within this time.
OBEY_SECONDS = 5


def step(word):
    """Return the page's only `sh` block with a word, for the night NIGHT, and the output that the page shows."""
    ((script, shown),) = [each for each in steps_of(PAGE) if word in each[0]]
    return script.replace("2026-11-20", NIGHT.isoformat()), shown


def invoices_of(numbers, due_in_days=1, issued=NIGHT, of_acme=()):
    due = issued + timedelta(due_in_days)
    return [
        (f"inv-{n}", "acme" if n in of_acme else "globex", 100 + n, issued, due, ZONES[n % 4])
        for n in numbers
    ]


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


def schedule(queue, rows, now_ms=NIGHT_MS):
    invoices = queue.spark.createDataFrame(rows, COLUMNS)
    return importlib.import_module("nightly").schedule(queue, invoices, now_ms=now_ms)


def postpone(queue, rows, now_ms=NIGHT_MS):
    invoices = queue.spark.createDataFrame(rows, COLUMNS)
    return importlib.import_module("postpone").postpone(queue, invoices, now_ms=now_ms)


def write_paid(numbers):
    Path("paid").mkdir()
    Path("paid/bank.csv").write_text("\n".join(["id", *ids_of(numbers)]) + "\n")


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
def test_view_equals_the_charges_after_cancel_outage_and_kill(spark, api, queue, tmp_path):
    # The last ten are cancelled before the nightly job has put them.
    paid, not_due = [*range(100), *range(400, 410)], range(350, 400)
    first = invoices_of(range(350)) + invoices_of(not_due, due_in_days=20)
    assert schedule(queue, first).appended == 400
    # The service begins with an earlier night, in which acme has two minutes of calls.
    backlog = range(1_000, 7_000)
    of_acme = {n for n in backlog if n % 47}
    earlier = invoices_of(backlog, issued=NIGHT - timedelta(days=1), of_acme=of_acme)
    schedule(queue, earlier, now_ms=None)
    acme, payable = {*ids_of(of_acme)}, {*ids_of({*range(1_000), *backlog} - {*paid, *not_due, *of_acme})}

    write_paid(paid)
    script, shown = step("cancel_unique_key")
    assert_printed(shown, run_block(script))

    table = spark.createDataFrame(first + invoices_of(range(400, 1_000)) + earlier, COLUMNS)
    table.write.format("delta").save(str(tmp_path / "invoices"))
    script, shown = step("spark-submit")
    assert_printed(shown, run_script(Path(sys.prefix), tmp_path, users_environment(), script))

    with running_service(tmp_path / "killed.log") as (_, wait_until):
        wait_until(lambda: api.charges)
        run_block(step("--dry-run")[0].replace(" --dry-run", ""))
        deadline = time.monotonic() + OBEY_SECONDS
        wait_until(lambda: time.monotonic() > deadline + 1)
        api.start_outage(NO_ANSWER, *[503] * 3)
        # A cancelled invoice is not called again, so its charge must be recorded before the kill.
        too_late = acme.intersection(api.charges)
        wait_until(lambda: too_late <= {*keys_by_state(queue).get("consumed", ())})
        kill_at = min(len(api.charges) + 100, len(payable | too_late))
        wait_until(lambda: len(api.charges) >= kill_at)
    with running_service(tmp_path / "restarted.log") as (service, wait_until):
        wait_until(lambda: {invoice for invoice, status in api.calls if status in (200, 201)} >= payable)
        service.terminate()
        assert service.wait() == 0, (tmp_path / "restarted.log").read_text()

    assert max(api.called_at.get(invoice, 0) for invoice in acme) < deadline
    assert set() < too_late < acme, "the cancellation came during acme's calls"
    statuses = Counter(status for _, status in api.calls)
    assert sorted(api.charges) == sorted(payable | too_late)
    assert (statuses[NO_ANSWER], statuses[503]) == (1, 3)
    assert statuses[200] >= 1, "the call without an answer was repeated"
    assert statuses[429] < statuses.total() / 100
    assert keys_by_state(queue) == {
        "consumed": sorted(api.charges),
        "cancelled": sorted([*ids_of(paid), *acme - too_late]),
        "scheduled": ids_of(not_due),
    }
    assert queue.messages.where("topic IN ('%DLQ%billing', '%RETRY%billing')").count() == 0
    script, shown = step("message_states")
    assert_printed(shown, run_block(script))


@pytest.mark.slow
def test_cancel_postpone_and_redrive_retrying_and_paused_invoices(api, queue, tmp_path):
    due_ms = NIGHT_MS + 2 * 24 * 60 * MINUTE_MS

    def cycle(now_ms):
        """Run a cycle, and return its calls."""
        before = len(api.calls)
        queue.run_cycle(
            consumers=str(tmp_path / "consumers.toml"), now_ms=now_ms, force_clock=True, maintain=False
        )
        return sorted(api.calls[before:])

    def run_when_due(script):
        return run_block(f"{script.strip()} --now {due_ms}")

    # Listeners get the environment of the suite's JVM, which started before the API.
    with (tmp_path / "billing.py").open("a") as module:
        module.write(f"os.environ.update(PAYMENT_URL={os.environ['PAYMENT_URL']!r}, no_proxy='127.0.0.1')\n")
    pause, resume = step("--consume-enable")[0].splitlines()
    refused = {"inv-1": 401, "inv-2": 402}
    api.refusals = refused | dict.fromkeys(ids_of([3, 4, 5, 6]), 402)
    not_due = invoices_of([10], due_in_days=3, of_acme=[10])
    schedule(queue, invoices_of(range(7), of_acme=[0, 5]) + not_due)
    assert dict(cycle(due_ms)) == {"inv-0": 201} | api.refusals
    run_block(pause)
    schedule(queue, invoices_of([7, 8, 9], of_acme=[8]), now_ms=due_ms)
    assert cycle(due_ms) == []
    assert keys_by_state(queue) == {
        "consumed": ["inv-0"],
        "retrying": ids_of(range(1, 7)),
        "waiting": ids_of([7, 8, 9]),
        "scheduled": ["inv-10"],
    }

    # Any further call for inv-3 to inv-10 would charge. Each way to cancel gets a retrying and a paused invoice.
    api.refusals = refused
    write_paid([6, 7])
    run_when_due(step("cancel_unique_key")[0])
    script, shown = step("--dry-run")
    assert_printed(shown, run_when_due(script))
    run_when_due(script.replace(" --dry-run", ""))
    with pytest.raises(StoreError, match="inv-0"):  # it is consumed, so inv-9 is not postponed either
        postpone(queue, invoices_of([0, 9], due_in_days=3), now_ms=due_ms)
    postpone(queue, invoices_of([4], due_in_days=3), now_ms=due_ms)
    retry_now, shown = step("inv-3")
    assert_printed(shown, run_when_due(retry_now))
    run_block(resume)
    assert cycle(due_ms) == [("inv-3", 201), ("inv-9", 201)]
    for minutes in (1, 6, 36):
        assert cycle(due_ms + minutes * MINUTE_MS) == sorted(refused.items())

    api.refusals = {}
    for _ in range(2):
        run_block(step("%DLQ%")[0])
    run_block(retry_now.replace("inv-3", "inv-6"))
    assert cycle(None) == [("inv-1", 201), ("inv-4", 201)]
    assert api.keys["inv-1"] == {"inv-1"}
    assert keys_by_state(queue) == {
        "consumed": sorted(api.charges),
        "cancelled": ids_of([4, 5, 6, 7, 8, 10]),  # inv-4 before it was postponed
        "dead_lettered": ["inv-2"],
    }


@pytest.mark.slow
def test_due_times_follow_each_zone_and_none_is_guessed(queue):
    rows = invoices_of(range(4))
    with pytest.raises(Exception, match="inv-9 has no due time"):
        schedule(queue, [*rows, ("inv-9", "acme", 1, NIGHT, NIGHT, None)])
    schedule(queue, rows)
    assert {row.unique_key: row.due_ms for row in queue.message_states.collect()} == {
        key: nine_oclock_ms(due, zone) for key, *_, due, zone in rows
    }


@pytest.mark.slow
def test_only_postponing_changes_a_due_time(queue):
    original, postponed = invoices_of([0, 1]), invoices_of([0, 1], due_in_days=10)
    schedule(queue, original)
    for changed in (postponed, [(*original[0][:-1], "Europe/Berlin")]):
        with pytest.raises(StoreError, match="inv-0"):
            schedule(queue, changed)

    cancellation = queue.spark.createDataFrame([("inv-1",)], "cancel_unique_key STRING")
    assert queue.put_messages(cancellation, topic="invoices", now_ms=NIGHT_MS).cancelled == 1
    assert schedule(queue, invoices_of([1], due_in_days=5)).cancelled == 1

    postpone(queue, postponed)
    assert schedule(queue, postponed).duplicates == 2
    scheduled = queue.message_states.where("state = 'scheduled'").select("unique_key", "due_ms")
    assert sorted(scheduled.collect()) == [
        (key, nine_oclock_ms(due, zone)) for key, *_, due, zone in postponed
    ]


def test_page_tests_its_listener(monkeypatch):
    importlib.import_module("test_invoices").test_outage_holds_the_group(monkeypatch)


@pytest.mark.slow
@pytest.mark.usefixtures("spark")
def test_page_tests_its_flow(tmp_path):
    importlib.import_module("test_invoices").test_invoice_is_due_at_nine_in_tokyo(tmp_path)
