"""A command that exits with status 2 writes nothing. Every case runs on the same store."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

from commitlake.pipelines.storage.metadata.topics import TopicConfig, plan_make_topics
from commitlake.pipelines.storage.rocketmq.names import TRACE_TOPIC
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import TABLES
from tests.conftest import JobRun, run_job, write_jsonl
from tests.harness import START_MS

CODE = """
from pyspark.sql import functions as F

def listen(message):
    return None

class Filter:
    def match(self, message, context):
        return True

class NoFilter:
    pass

def expectations():
    return {"a sentence": F.col("no_such_column") > 1}
"""


@pytest.fixture(scope="module")
def directory(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Files that the commands name."""
    directory = tmp_path_factory.mktemp("inputs")
    (directory / "code_of_refusals.py").write_text(CODE)
    for name, rows in {
        "good": [{"topic": "T", "body": "b"}],
        "bad": [{"topic": "T", "body": "b", "queue_id": 99}],
        "readonly": [{"topic": "ReadOnly", "body": "b"}],
        "missing": [{"physical_offset": 1, "delay_level": 0}],
        "parked": [{"physical_offset": 0, "delay_level": 0}],
        "states": [{"producer_group": "p", "physical_offset": 1, "queue_offset": 0, "state": "PERHAPS"}],
        "outcomes": [{"unique_key": "u", "state": "PERHAPS"}],
    }.items():
        write_jsonl(directory / f"{name}.jsonl", rows)
    (directory / "garbage.json").write_text("{nothing")
    (directory / "filter.py").write_text(
        "class Filter:\n    def match(self, message, context): return True\n"
    )
    (directory / "broker").mkdir()
    return directory


@pytest.fixture(scope="module")
def prepared_store(
    spark: Any, store_template: Callable[..., Path], directory: Path, tmp_path_factory: pytest.TempPathFactory
) -> StoreTables:
    """A store with a parked row at offset 0, and topics and groups without read or write permission."""
    uri = str(tmp_path_factory.mktemp("refusing") / "store")
    shutil.copytree(store_template(), uri)
    parked = write_jsonl(directory / "parked-row.jsonl", [{"topic": "T", "body": "b", "delay_level": 18}])
    for job in (
        ["put_messages", "--input", parked],
        ["dispatch"],
        ["topics", "create", "ReadOnly", "--perm", "R"],
        ["topics", "create", "WriteOnly", "--perm", "W"],
        ["topics", "create", "%RETRY%stuck", "--perm", "R"],
        ["topics", "create", "%RETRY%deaf", "--perm", "W"],
        ["topics", "create-group", "quiet", "--no-broadcast-enable"],
    ):
        done = run_job([*map(str, job), "--store", uri, "--now", str(START_MS), "--quiet"])
        assert done.exit_status == 0, done.stderr
    store = StoreTables(spark, uri)
    # As an import may bring it.
    commit(store, lambda at: plan_make_topics(at, [TopicConfig(TRACE_TOPIC, 1, 1, perm=4)]))
    return store


GROUP = ("--group", "new", "--topic", "T", "--listener", "code_of_refusals:listen")
REJECTIONS: list[tuple[str, str]] = [
    # consume
    ("consume --group new --topic Nowhere --listener code_of_refusals:listen", "no topic 'Nowhere' in this store"),
    (f"consume {' '.join(GROUP)} --filter-type SQL93 --filter a", "--filter-type is 'SQL93'"),
    (f"consume {' '.join(GROUP)} --filter-type SQL92 --filter a=", "INVALID_FILTER"),
    (f"consume {' '.join(GROUP)} --filter-type SQL92", "needs --filter"),
    (f"consume {' '.join(GROUP)} --filter-type CLASS --filter code_of_refusals:NoFilter", "has no method match"),
    (f"consume {' '.join(GROUP)} --filter-type CLASS --filter Uploaded", "USER_CODE_NOT_FOUND"),
    (f"consume {' '.join(GROUP)} --from timestamp", "--from timestamp and --timestamp"),
    (f"consume {' '.join(GROUP)} --model broadcasting", "needs --client-id"),
    (f"consume {' '.join(GROUP)} --offsets-file {{garbage}}", "CONFLICTING_OPTIONS"),
    (f"consume {' '.join(GROUP)} --model broadcasting --client-id c --offsets-file {{garbage}}", "OFFSETS_FILE_UNREADABLE"),
    (f"consume {' '.join(GROUP)} --config {{garbage}}", "cannot be read"),
    (f"consume {' '.join(GROUP)} --clients a,b --client-id c", "CONFLICTING_OPTIONS"),
    (f"consume {' '.join(GROUP)} --clients a,b --strategy NONE", "is not a valid strategy"),
    (f"consume {' '.join(GROUP)} --trace", "TRACE_TOPIC_NOT_WRITABLE"),
    ("consume --group new --topic T --listener code_of_refusals:nobody", "nobody"),
    ("consume --group new --listener code_of_refusals:listen", "SUBSCRIPTION_NOT_FOUND"),
    ("consume --group new --filter a --listener code_of_refusals:listen", "--filter needs --topic"),
    ("consume --group a/b --topic T --listener code_of_refusals:listen", "INVALID_GROUP"),
    ("consume --group g --topic T --listener code_of_refusals:listen --max-rate 0", "INVALID_OPTION"),
    (
        "consume --group quiet --topic T --listener code_of_refusals:listen --model broadcasting --client-id c",
        "BROADCAST_DISABLED",
    ),
    ("consume --group new --topic WriteOnly --listener code_of_refusals:listen", "Topic WriteOnly may not be read (perm 2"),
    ("consume --group deaf --topic T --listener code_of_refusals:listen", "Topic %RETRY%deaf may not be read (perm 2"),
    ("consume --group stuck --topic T --listener code_of_refusals:listen", "topic %RETRY%stuck may not be written to"),
    # what failed elsewhere
    ("send_back --group stuck --input {missing}", "topic %RETRY%stuck may not be written to (perm 4, without W)"),
    ("send_back --group new --input {missing}", "no message 1 is in the log"),
    ("send_back --group new --input {parked}", "SCHEDULE_TOPIC_XXXX"),
    ("send_back --group new --input {nowhere}", "nowhere"),
    ("send_back --group a/b --input {missing}", "INVALID_GROUP"),
    ("send_back --group new --input {missing} --batch-id import:x", "import:"),
    # subscribe
    ("subscribe --group new --topic Nowhere", "no topic 'Nowhere' in this store"),
    ("subscribe --group a/b --topic T", "INVALID_GROUP"),
    ("subscribe --group new --topic T --filter-type SQL92 --filter a=", "INVALID_FILTER"),
    ("subscribe --group new --topic T --filter-class {filter}:Filter", "filterSupportUpload is false"),
    ("subscribe --group new --topic T --filter-type CLASS --filter code_of_refusals:NoFilter", "no method match"),
    # redrive
    ("redrive --where no_such_column=1", "is not a valid predicate"),
    ("redrive --where reflect('a','b')='c'", "this is a call of reflect"),
    ("redrive --where true --redrive-id a!", "--redrive-id is"),
    ("redrive --where CAST(body_text||'x'AS\tINT)>5", "CAST_INVALID_INPUT"),
    # put and run_cycle
    ("put_messages --input {bad}", "queue"),
    ("put_messages --input {nowhere}", "nowhere"),
    ("put_messages --input ", "'' cannot be read: Can not create a Path from an empty string"),
    ("put_messages --input a:b.jsonl", "'a:b.jsonl' cannot be read"),
    ("put_messages --input nosuch://b/x", "'nosuch://b/x' cannot be read: No FileSystem for scheme"),
    ("put_messages --input {readonly}", "is not writable"),
    ("put_messages --input {good} --trace", "TRACE_TOPIC_NOT_WRITABLE"),
    ("put_messages --input {good} --local-transaction code_of_refusals:nobody", "nobody"),
    ("put_messages --input {good} --hook code_of_refusals:nobody", "nobody"),
    ("put_messages --input {good} --selector code_of_refusals:nobody", "nobody"),
    ("put_messages --input {good} --batch-id trace:x", "trace:"),
    ("run_cycle --input {good} --ends {states}", 'state is "PERHAPS"'),
    ("run_cycle --input {good} --ends {nowhere}", "nowhere"),
    ("run_cycle --input {good} --checker g=code_of_refusals:nobody", "nobody"),
    ("run_cycle --input {good} --checker g=code_of_refusals:listen --outcomes {outcomes}", "INVALID_OPTION"),
    ("run_cycle --input {good} --outcomes {outcomes} --producer-group g", 'state is "PERHAPS"'),
    ("run_cycle --input {bad}", "queue"),
    ("run_cycle --input {good} --batch-id import:x", "import:"),
    # transactions
    ("end_transactions --input {states}", 'state is "PERHAPS"'),
    ("end_transactions --input {nowhere}", "nowhere"),
    ("check_transactions", "INVALID_OPTION"),
    ("check_transactions --checker code_of_refusals:listen", "CHECKER_GROUP_REQUIRED"),
    ("check_transactions --outcomes {outcomes} --producer-group g", 'state is "PERHAPS"'),
    # groups' offsets, topics and groups
    ("reset_offsets --group new --topic Nowhere --skip-accumulation", "Nowhere"),
    ("reset_offsets --group new --topic T", "CONFLICTING_OPTIONS"),
    ("reset_offsets --group new --topic T --to-offset 99", "has offsets"),
    ("topics create T/U", "INVALID_TOPIC"),
    ("topics create U --queues 2000", "maxTopicQueueNums"),
    ("topics create U --perm Q", "permission"),
    ("topics create U --attributes +no.such=1", "INVALID_TOPIC_ATTRIBUTE"),
    ("topics update Nowhere --queues 2", "There is no topic 'Nowhere'"),
    ("topics delete SCHEDULE_TOPIC_XXXX", "INVALID_TOPIC"),
    ("topics create-group a/b", "INVALID_GROUP"),
    ("topics create-group new --retry-policy {{}}", "retry policy"),
    ("topics update-group nobody --retry-queues 2", "There is no group 'nobody'"),
    ("topics create-group new --retry-queues 5000", "maxTopicQueueNums"),
    # the rest
    ("create_store --set noSuchName=1", "noSuchName"),
    ("create_store --set maxMessageSize=none", "maxMessageSize"),
    ("import_store --from {nowhere}", "nowhere"),
    ("import_store --from {good}", "good.jsonl is a file; expected a directory"),
    ("import_store --from {store} --broker-conf {store}", "is a directory; expected a file"),
    ("export_store --to {good}", "good.jsonl is a file; expected a directory"),
    ("export_store --format jsonl --to {good}", "good.jsonl is a file; expected a directory"),
    ("backup --to {store}/inside", "inside"),
    ("validate --suite nothing", "nothing"),
    ("validate --full --since-append-seq 1", "CONFLICTING_OPTIONS"),
    ("validate --cut-damaged --dry-run --repair", "CONFLICTING_OPTIONS"),
    ("validate --expectations code_of_refusals:expectations", "needs --topic"),
    ("validate --expectations code_of_refusals:expectations --topic T --failed-to retry", "needs --group"),
    ("validate --expectations code_of_refusals:expectations --topic T --failed-to retry --group new", "no_such_column"),
    ("query by-id", "by-id"),
    ("query pull --topic Nowhere --queue-id 0 --offset 0", "Nowhere"),
    ("sql DROP", "Syntax error"),
    ("maintain --no-such-option", "no-such-option"),
    ("dispatch --no-such-option", "no-such-option"),
    ("deliver --now tomorrow", "INVALID_TIME"),
]  # fmt: skip


def state_of(store: StoreTables) -> dict[str, Any]:
    """Each table's version, and all files of the store."""
    at = store.snapshot()
    return {
        "versions": {table.name: at.version(table) for table in TABLES},
        "files": sorted(str(file) for file in Path(store.uri).rglob("*") if file.suffix != ".crc"),
    }


@pytest.fixture(scope="module")
def untouched(prepared_store: StoreTables) -> dict[str, Any]:
    """The state of the store before any rejected command."""
    return state_of(prepared_store)


@pytest.mark.slow
@pytest.mark.parametrize(("command", "code_or_text"), REJECTIONS, ids=[command for command, _ in REJECTIONS])
def test_rejected_command_writes_nothing(
    prepared_store: StoreTables,
    untouched: dict[str, Any],
    directory: Path,
    commitlake: Callable[..., JobRun],
    monkeypatch: pytest.MonkeyPatch,
    command: str,
    code_or_text: str,
) -> None:
    monkeypatch.syspath_prepend(str(directory))
    names = {file.stem: str(file) for file in directory.glob("*.jsonl")} | {
        "garbage": str(directory / "garbage.json"), "filter": str(directory / "filter.py"),
        "nowhere": str(directory / "nowhere"), "store": prepared_store.uri,
    }  # fmt: skip
    job, *arguments = command.format(**names).split(" ")
    fixed = (
        ()
        if "--now" in arguments or job in ("create_store", "sql", "query", "backup")
        else ("--now", str(START_MS))
    )
    run = commitlake(job, "--store", prepared_store.uri, *fixed, *arguments, "--quiet")
    assert run.exit_status == 2, (run.exit_status, run.stderr)
    assert code_or_text == run.result["error_code"] or code_or_text in run.stderr
    assert state_of(prepared_store) == untouched
