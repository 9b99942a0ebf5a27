"""Run the indented commands of the documentation pages, from top to bottom."""

import json
import re
import shlex
import shutil
import sys
import textwrap
from collections.abc import Callable, Collection, Mapping
from datetime import UTC, datetime
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import PROJECT, JobRun, write_jsonl
from tests.model.records import Record, place, write_commitlog
from tests.test_documents import commands_of

pytestmark = pytest.mark.slow

Commitlake = Callable[..., JobRun]
ORDER = {"topic": "OrderTopic", "body": '{"order": 1, "amount": 9.5}', "keys": "order-1"}
SEGMENT_BYTES = 65_536
# A block that begins with its file's name, up to the commands that follow it.
CODE = r"^    # (\w+)\.py\n((?:(?!    commitlake )(?:    .*)?\n)+)"
# A block of Python; one that is a module begins with its file's name.
BLOCK = r"^```python\n(?:# (\w+)\.py\n)?(.*?)^```$"
# The examples of the reference continue from those of the guide.
USER_CODE_PAGES = ("docs/user-code.md", "docs/reference/user-code.md")
# Slow or endless commands, which tests/monitoring/report/test_page_in_a_browser.py and tests/maintenance/validate cover.
LEFT_OUT = re.compile(r"ui\b|report .*--watch|validate .* --(full|repair|cut-damaged)")


@pytest.fixture(autouse=True)
def here(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Change to a directory with the input files and Python modules that the pages mention."""
    monkeypatch.chdir(tmp_path)
    (tmp_path / "tests").symlink_to(PROJECT / "tests")
    text = (PROJECT / "docs/operations.md").read_text(encoding="utf-8")
    for name, code in re.findall(CODE, text, re.MULTILINE):
        (tmp_path / f"{name}.py").write_text(textwrap.dedent(code))
    (tmp_path / "shipping.py").write_text(
        "from commitlake import ConsumeStatus\ndef listen(message):\n    return ConsumeStatus.CONSUME_SUCCESS\n"
    )
    (tmp_path / "my_module.py").write_text("def check(message):\n    return None\n")
    for module in ("shipping", "my_module", "orders"):
        monkeypatch.delitem(sys.modules, module, raising=False)
    write_jsonl(tmp_path / "messages.jsonl", [ORDER] * 3)
    write_jsonl(tmp_path / "failures.jsonl", [{"physical_offset": 0}])
    (tmp_path / "broker.conf").write_text(f"brokerName=a\nmappedFileSizeCommitLog={SEGMENT_BYTES}\n")
    return tmp_path


def absolute_argument(word: str) -> str:
    """Make a path argument absolute, because the shared JVM has a different working directory."""
    return (
        str(Path.cwd() / word) if word == "store" or word.startswith("demo/") or Path(word).exists() else word
    )


def typed(
    commitlake: Commitlake,
    page: str,
    words: Mapping[str, str] | None = None,
    before: Mapping[str, Callable[[], object]] | None = None,
    done: Collection[str] = (),
) -> dict[str, JobRun]:
    """Run each distinct command of a page in order, and return the runs by command.

    Args:
        words: Values for the page's placeholders, such as `slave`.
        before: Preparation to run before the commands that start with each prefix.
        done: Commands to skip.
    """
    ran = dict[str, JobRun]()
    for command in dict.fromkeys(commands_of(PROJECT / page)):
        if command in done or LEFT_OUT.match(command):
            continue
        for beginning, does in (before or {}).items():
            if command.startswith(beginning):
                does()
        arguments = [absolute_argument((words or {}).get(word, word)) for word in shlex.split(command)]
        if "--every" in arguments and "--for" not in arguments:
            arguments += ["--for", "1"]
        run = commitlake(*arguments)
        assert run.exit_status == 0, f"{page}: {command}\n{run.stderr}"
        ran[command] = run
    return ran


@pytest.mark.nightly
def test_broker_import_and_export_commands_run(commitlake: Commitlake, here: Path) -> None:
    broker = here / "demo" / "broker" / "store"
    of_topic = {"topic": "OrderTopic", "body": b"{}"}
    waits = {"UNIQ_KEY": "w", "DELAY": "1", "REAL_TOPIC": "OrderTopic", "REAL_QID": "0"}
    records = [Record(**of_topic, queue_offset=n) for n in range(3)] + [
        Record(topic="SCHEDULE_TOPIC_XXXX", body=b"{}", properties=waits)
    ]
    write_commitlog(broker, place(records, SEGMENT_BYTES), SEGMENT_BYTES)
    (broker / "config").mkdir()
    topic = {"topicName": "OrderTopic", "readQueueNums": 1, "writeQueueNums": 1, "perm": 6}
    for name, config in {
        "topics": {"topicConfigTable": {"OrderTopic": topic}},
        "consumerOffset": {"offsetTable": {"OrderTopic@shipping": {"0": 1}}},
    }.items():
        (broker / "config" / f"{name}.json").write_text(json.dumps(config))
    typed(commitlake, "docs/migrate-from-rocketmq.md")


@pytest.mark.nightly
def test_operations_commands_run(
    spark: SparkSession, commitlake: Commitlake, store: StoreTables, here: Path
) -> None:
    spark.createDataFrame([tuple(ORDER.values())] * 2, list(ORDER)).write.parquet(
        str(here / "exports/2026-11-23")
    )
    words = {"store": store.uri}
    typed(commitlake, "docs/reference/input-files.md", words)
    listener = ("--group", "shipping", "--topic", "OrderTopic", "--listener", "shipping:listen")
    assert commitlake("consume", "--store", store.uri, *listener).exit_status == 0

    def is_lost() -> None:
        shutil.move(store.uri, here / "lost")

    before = {"backup --store store-backup": is_lost}
    words |= {name: str(here / name) for name in ("store-backup", "slave")}
    # The check of content runs last, because it writes to the store.
    content_checks = [each for each in commands_of(PROJECT / "docs/operations.md") if "--failed-to" in each]
    ran = typed(commitlake, "docs/operations.md", words, before, done=content_checks)
    ran |= typed(commitlake, "docs/replication.md", words, done=ran)
    assert len(ran) > 20
    assert list(typed(commitlake, "docs/operations.md", words, done=ran)) == content_checks


@pytest.fixture
def python_page(here: Path, monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """Save the modules that the pages on user code show, and return their other Python blocks."""
    (here / "demo").mkdir()
    text = "".join((PROJECT / page).read_text(encoding="utf-8") for page in USER_CODE_PAGES)
    programs = []
    for module, code in re.findall(BLOCK, text, re.MULTILINE | re.DOTALL):
        code = code.replace('"demo/', f'"{here}/demo/')
        if module:
            (here / f"{module}.py").write_text(code)
            monkeypatch.delitem(sys.modules, module, raising=False)
        else:
            programs.append(code)
    return programs


@pytest.mark.nightly
def test_python_examples_run(
    commitlake: Commitlake, store: StoreTables, here: Path, python_page: list[str]
) -> None:
    def order(customer: str, body: dict[str, object], **properties: str) -> dict[str, object]:
        of_order = {"customer": customer, **properties}
        return {"topic": "OrderTopic", "body": json.dumps(body), "properties": of_order}

    # Of the first customer's three orders, which share a queue, the second has no address.
    orders = [
        order("c1", {"address": "a"}, amount="900", region="us-1"),
        order("c1", {}, amount="900", region="eu-1"),
        order("c1", {"address": "b"}, amount="20", region="us-1"),
        order("c2", {"address": "a street with a very long name, 1"}),
    ]
    an_hour_ago = int(datetime.now(UTC).timestamp() * 1_000) - 3_600_000
    payments = [
        {
            "topic": "PaymentTopic",
            "body": body,
            "tags": "confirmed",
            "transaction": True,
            "producer_group": "billing",
        }
        | {"born_timestamp": an_hour_ago}
        for body in ('{"account": 1, "amount": 5}', '{"account": 1, "amount": 0}', "{}")
    ]
    write_jsonl(here / "orders.jsonl", orders)
    write_jsonl(here / "payments.jsonl", payments)
    write_jsonl(here / "more.jsonl", [{"topic": "AuditTopic", "body": "", "unique_key": "U1"}])

    ran = dict[str, JobRun]()
    for page in USER_CODE_PAGES:
        ran |= typed(commitlake, page, {"store": store.uri}, done=ran)
    selected = {
        row.queue_id
        for row in store.messages.where("topic = 'OrderTopic' AND properties['customer'] = 'c1'").collect()
    }
    assert len(selected) == 1
    results = {option: run.result for command, run in ran.items() for option in shlex.split(command)}
    assert counted(results["billing:execute"], "committed", "rolled_back", "unknown") == (1, 1, 1)
    assert counted(results["billing=billing:check"], "checked", "committed") == (1, 1)
    assert counted(results["shipping"], "consumed", "failed", "sent_back") == (3, 1, 1)
    assert counted(results["once"], "consumed", "dead_lettered") == (3, 1)
    assert counted(results["lists"], "consumed", "failed") == (2, 2)
    assert counted(results["revenue"], "consumed", "failed") == (3, 1)
    assert counted(results["archive"], "consumed", "filtered") == (1, 3)
    assert counted(results["uploaded"], "consumed", "filtered") == (1, 3)
    notes = (here / "demo" / "audit.txt").read_text().splitlines()
    assert notes.count("sent U1 to AuditTopic") == 1
    assert sorted(line.split(": ")[1].split()[0] for line in notes[1:]) == ["FAILED", *["SUCCESS"] * 3]

    names: dict[str, object] = {}
    for program in python_page:
        exec(program.replace('"store"', repr(store.uri)), names)
    assert (names["large"], names["lag"]) == (1, 0)
    assert names["shares"] == {
        "client-1": ["broker-a:0", "broker-a:1"],
        "client-2": ["broker-a:2"],
    }


def counted(result: Mapping[str, int], *names: str) -> tuple[int, ...]:
    return tuple(result[name] for name in names)
