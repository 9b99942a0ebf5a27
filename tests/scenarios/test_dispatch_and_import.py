"""Killed dispatches and imports resume without losses or duplicates."""

from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import JobRun, write_jsonl
from tests.scenarios.aborts import abort_at
from tests.scenarios.processes import Moment, kill_when, start

Commitlake = Callable[..., JobRun]


@pytest.mark.slow
def test_killed_dispatch_writes_each_entry_once(
    commitlake: Commitlake, store: StoreTables, tmp_path: Path
) -> None:
    def put(name: str) -> None:
        rows = [{"topic": f"T{n % 3}", "body": "", "keys": f"{name}{n}"} for n in range(20)]
        source = write_jsonl(tmp_path / f"{name}.jsonl", rows)
        run = commitlake("put_messages", "--store", store.uri, "--input", source)
        assert run.exit_status == 0, run.stderr

    # The tables are written concurrently, so the state of the others varies. Each run finds new messages.
    for name, table, moment in [
        ("a", "consume_queue", Moment.BEFORE),
        ("b", "message_index", Moment.DURING),
        ("c", "consume_queue", Moment.DURING),
        ("d", "message_index", Moment.AFTER),
    ]:
        put(name)
        abort_at(moment, Path(store.uri) / table, "dispatch", "--store", store.uri)
    again = commitlake("dispatch", "--store", store.uri)
    assert again.exit_status == 0, again.stderr
    assert store.consume_queue.count() == 80
    assert store.consume_queue.select("physical_offset").distinct().count() == 80
    assert store.message_index.count() == 160
    assert store.message_index.select("physical_offset", "key").distinct().count() == 160


@pytest.mark.nightly
def test_killed_import_resumes(
    commitlake: Commitlake,
    spark: object,
    golden_broker: Callable[[str], Path],
    tmp_path: Path,
) -> None:
    directory = tmp_path / "store"
    arguments = ["import_store", "--store", directory, "--from", golden_broker("a")]
    # While the tables are made; then around the commit of the rows, before what follows from them is written.
    kill_when(start(*arguments), directory / "*" / "_delta_log", 10, with_jvm=True)
    for moment in Moment:
        abort_at(moment, directory / "commitlog", *arguments)
    again = commitlake(*arguments)
    assert again.exit_status == 0, again.stderr
    log = StoreTables(spark, str(directory)).commitlog  # type: ignore[arg-type]
    assert log.count() == 958
    assert log.select("physical_offset").distinct().count() == 958
    assert commitlake(*arguments).result["messages"] == 0
