"""A module that is named on a command line or in a consumers file behaves as it does under `python`."""

import json
import re
import socket
import sys
import uuid
from importlib import import_module

import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.listeners import failure_log
from commitlake.pipelines.workflows.cycle import reporter
from tests.messaging.consume.push.test_processes import until
from tests.workflows.cycle.queue import Project, running
from tests.workflows.cycle.test_service import offset, put, queue, start_with  # noqa: F401

pytestmark = pytest.mark.slow

APPLICATION = """
import json, logging, os, sys, time
from random import randint
import numpy
from commitlake import ConsumeStatus, TransactionState

os.environ["PAYMENTS"] = "live"
os.environ["TZ"] = {zone!r}
time.tzset()
sys.path.append("/plugins")
log = logging.getLogger(__name__)
log.setLevel(logging.INFO)
log.addHandler(logging.FileHandler({log!r}))
_client, LIMIT = None, 1

def note(kind):
    global _client
    _client = _client or os.urandom(8).hex()
    log.info(json.dumps({{
        "kind": kind, "pid": os.getpid(), "client": _client, "payments": os.getenv("PAYMENTS"), "limit": LIMIT,
        "zone": time.strftime("%H", time.localtime(0)), "has_path": "/plugins" in sys.path,
        "numbers": [randint(0, 2**62), int(numpy.random.randint(2**62))],
    }}))

def listen(message):
    note("listener")
    return ConsumeStatus.RECONSUME_LATER if message.body == b"fails" else ConsumeStatus.CONSUME_SUCCESS

def check(message):
    note("checker")
    return TransactionState.COMMIT

def select(queues, message):
    note("selector")
    return 0

class Everything:
    def match(self, message):
        note("filter")
        return True

    def consume_message_sent_back(self, context):
        note("hook")
"""


class Application:
    def __init__(self, directory, hours=0):
        self.name, self._hour = f"app_{uuid.uuid4().hex}", f"{hours:02}"
        self.log = directory / f"{self.name}.log"
        (directory / f"{self.name}.py").write_text(APPLICATION.format(zone=f"XYZ-{hours}", log=str(self.log)))

    def commands(self):
        """Send a transaction, check it, and fail to consume it, with every kind of user code."""
        half = {
            "topic": "T",
            "body": "fails",
            "transaction": True,
            "producer_group": "p",
            "born_timestamp": 0,
        }
        file, everything = self.log.with_name("half.jsonl"), f"{self.name}:Everything"
        file.write_text(json.dumps(half))
        return (
            ("put_messages", "--input", file, "--selector", f"{self.name}:select"),
            ("run_cycle", "--checker", f"*={self.name}:check"),
            ("consume", "--group", "g", "--topic", "T", "--listener", f"{self.name}:listen", "--hook", everything,
             "--filter-type", "CLASS", "--filter", everything),
        )  # fmt: skip

    def notes(self):
        return [json.loads(line) for line in self.log.read_text().splitlines()]

    def expect_ordinary_python(self, *kinds):
        notes = self.notes()
        assert sorted(each["kind"] for each in notes) == sorted(kinds)
        assert {(each["payments"], each["zone"], each["has_path"]) for each in notes} == {
            ("live", self._hour, True)
        }
        assert len({(each["pid"], each["client"]) for each in notes}) == len({each["pid"] for each in notes})
        assert len({number for each in notes for number in each["numbers"]}) == 2 * len(notes)


@pytest.fixture
def importing(tmp_path, monkeypatch):
    """Lets the tests' own process import an application, and undoes its top level afterwards."""
    monkeypatch.syspath_prepend(tmp_path)
    for name in ("PAYMENTS", "TZ"):
        monkeypatch.setenv(name, "UTC")
    yield
    monkeypatch.undo()
    sys.modules["time"].tzset()


def test_each_group_has_its_own_process_from_batch_to_batch(queue, tmp_path):  # noqa: F811
    shop, mailer = Application(tmp_path, hours=3), Application(tmp_path, hours=5)
    project = Project(tmp_path).with_groups(
        shop={"listener": f"{shop.name}:listen", "hook": f"{shop.name}:Everything", "trace": True},
        mailer={"listener": f"{mailer.name}:listen"},
    )
    with running(queue, project) as service:
        for body in ("a", "fails"):
            put(queue, body)
            service.settle()
        service.finish()
    shop.expect_ordinary_python("listener", "listener", "hook")
    mailer.expect_ordinary_python("listener", "listener")
    assert (len({each["pid"] for each in shop.notes()}), shop.name in sys.modules) == (1, False)
    assert queue.messages.where("topic = 'RMQ_SYS_TRACE_TOPIC'").count() == 2


def test_spark_tasks_import_every_kind_of_named_code(queue, commitlake, tmp_path, importing):  # noqa: F811
    app = Application(tmp_path)
    for command in app.commands():
        assert commitlake(*command, "--store", queue.uri).exit_status == 0
    app.expect_ordinary_python("selector", "checker", "filter", "listener", "hook")


def test_name_is_imported_and_callable_is_pickled(queue, tmp_path, importing):  # noqa: F811
    app = Application(tmp_path)
    start_with(queue, "a")
    queue.dispatch()
    module = import_module(app.name)
    module.note = lambda kind: app.log.write_text(json.dumps({"kind": "changed"}))
    for group, listener, kind in (
        ("name", f"{app.name}:listen", "listener"),
        ("callable", module.listen, "changed"),
    ):
        assert queue.consume(group=group, topic="T", listener=listener).consumed == 1
        assert [each["kind"] for each in app.notes()] == [kind]


def module_with(directory, top_level):
    name = f"app_{uuid.uuid4().hex}"
    (directory / f"{name}.py").write_text(
        f"from commitlake import ConsumeStatus\n{top_level}\ndef listen(message): return ConsumeStatus.SUCCESS"
    )
    return name


def test_module_that_uses_spark_serves_only_dataframes_and_callables(queue, tmp_path, importing):  # noqa: F811
    name = module_with(
        tmp_path,
        "from pyspark.sql import DataFrame, SparkSession\n"
        "STATUS = SparkSession.builder.getOrCreate().sparkContext.broadcast('CONSUME_SUCCESS')\n"
        "def batches(rows: DataFrame): return rows.selectExpr('physical_offset', f'{STATUS.value!r} AS status')",
    )
    start_with(queue, "a")
    project = Project(tmp_path).with_groups(
        g={"listener": f"{name}:listen"}, d={"listener": f"{name}:batches"}
    )
    with pytest.raises(StoreError, match="Move the module's Spark code") as raised:
        queue.run_cycle(consumers=project.file)
    assert (raised.value.code, offset(queue, "d")) == ("USER_CODE_FAILED_ON_WORKER", 1)
    queue.dispatch()
    result = queue.consume(group="g", topic="T", listener=import_module(name).listen)
    assert (result.consumed, queue.retries.count()) == (1, 0)


def test_module_that_opens_a_port_names_the_remedy(queue, tmp_path, importing):  # noqa: F811
    def consume(top_level):
        with socket.create_server(("127.0.0.1", 0)) as probe:
            opening = f"import socket; PORT = socket.create_server({probe.getsockname()})"
        name = module_with(tmp_path, top_level.format(opening))
        try:
            return queue.consume(group="g", topic="T", listener=f"{name}:listen")
        finally:
            sys.modules[name].PORT.close()

    start_with(queue, "a")
    queue.dispatch()
    with pytest.raises(StoreError, match="Catch the OSError"):
        consume("{}")
    assert consume("try: {}\nexcept OSError: pass").consumed == 1


def test_changes_drop_the_messages_behind_a_slow_call(spark, queue, tmp_path):  # noqa: F811
    project, hold = Project(tmp_path).with_groups(g={"max_reconsume_times": 0}), tmp_path / "hold-g"

    def during_a_call(bodies, change):
        before = len(project.calls("g"))
        hold.touch()
        put(queue, *bodies)
        try:
            until(lambda: service.round() or len(project.calls("g")) > before)
            change()
            service.round()
        finally:
            hold.unlink()
        service.settle()
        return project.calls("g")[before:]

    with running(queue, project) as service:
        erase = lambda: queue.erase("body_text = 'secret'", reason="a request")  # noqa: E731
        assert during_a_call(["a", "secret", "b"], erase) == ["a", "b"]
        skip = lambda: queue.reset_offsets(group="g", topic="T", skip_accumulation=True)  # noqa: E731
        assert during_a_call(["fails in g", "skipped"], skip) == ["fails in g"]
        refilter = lambda: queue.subscribe(group="g", topic="T", filter="paid")  # noqa: E731
        assert during_a_call(["c", "untagged"], refilter) == ["c"]
        result = service.finish().consumers["g"]
    assert (result.dead_lettered, result.filtered, offset(queue, "g")) == (0, 2, 7)


def test_log_names_failures_and_summarizes_the_rest(queue, tmp_path, capsys, monkeypatch):  # noqa: F811
    monkeypatch.setattr(reporter, "SUMMARY_SECONDS", 0)
    monkeypatch.setattr(failure_log, "WINDOW_SECONDS", 3600)
    name = f"app_{uuid.uuid4().hex}"
    (tmp_path / f"{name}.py").write_text(
        "def look_up(order): return order['carrier']\ndef listen(m): look_up({})"
    )
    listener = f"{name}:listen"
    project = Project(tmp_path).with_groups(
        dies={"listener": listener, "max_reconsume_times": 0}, retries={"listener": listener}
    )
    start_with(queue, *["private"] * 50)
    with running(queue, project) as service:
        service.settle()
        service.finish()
        calls = service.job.readings().group_calls["dies"]
    log, key = (
        capsys.readouterr().err,
        queue.messages.where("topic = 'T' AND queue_offset = 0").first().unique_key,
    )
    for group, fate in (("dies", "dead letter"), ("retries", "due in 3600 s")):
        assert re.search(rf"group {group}: message {key} failed in attempt 1 .KeyError.*{fate}", log), log
    counted = "failed in attempt", "in look_up", "47 more failures", "ready:", "private", "dispatch:"
    assert [log.count(each) for each in counted] == [6, 2, 2, 1, 0, 0]
    assert (calls.successes, calls.failures, sum(calls.durations.counts)) == (0, 50, 50)
    assert sum(map(int, re.findall(r"group dies: (\d+) failed", log))) == 50
