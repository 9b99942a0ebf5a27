"""Each benchmark runs at a small size and prints its figures."""

import json
import re
import runpy
import sys
from pathlib import Path

import pytest
from pyspark.sql import SparkSession

from benchmarks import bench, life_cycle
from tests.conftest import PROJECT

FOLDER = PROJECT / "benchmarks"
SMALL = {
    "bytes_kept": "--messages 2000",
    "commands": "--rounds 1 --only plain,sql,skipped,submit",
    "small_jobs": "--rounds 1 --warm-ups 0 --aged 3x2",
    "inbox": "--files 3 --rounds 1 --warm-ups 0",
    "gateway": "--rounds 1 --seconds 0.5 --backlog 2000",
    "consume": "--messages 2000 --rounds 1 --warm-ups 0",
    "deliver": "--messages 2000 --rounds 1 --warm-ups 0",
    "life_cycle": "--messages 2000 --through library --warm-up 0",
    "cancel": "--messages 2000",
    "wait_consumed": "--messages 2000 --rounds 1 --warm-ups 0",
    "fairness": "--messages 2000 --seconds 8 --warm-up 0 --baseline 2 --rounds 1",
    "driver_share": "--messages 200,400 --warm-up 0 --only deliver --checksum",
    "due_to_listener": "--groups 2 --messages 1 --lead 0 --idle 1",
    "shop": "--loads 20x3 --seconds 2 --warm-up 0",
    "unique_put": "--stored 2000 --messages 200 --rounds 1 --warm-ups 0",
    "ingest": "--files 3 --rounds 1 --warm-ups 0",
    "csv_parsing": "--messages 2000 --rounds 1",
    "bodies": "--messages 2000 --rounds 1",
    "consume_threads": "--seconds 1",
    "service_listeners": "--messages 1000 --rounds 1 --groups 2 --seconds 1",
    "import_groups": "--groups 3 --rounds 1",
    "dispatch": "--messages 2000 --rounds 1 --dispatches 2",
    "erase": "--messages 2000",
    "export_store": "--megabytes 1 --segment-megabytes 1 --rounds 1 --warm-ups 0",
    "sync_width": "--tables 2 --rounds 1 --warm-ups 0",
    "live_cluster": "--messages 2000 --rounds 1 --warm-ups 0",
    "sync_rate": "--every 1 --first 400 --rounds 1 --warm-ups 0",
    "sync_delay": "--messages 3 --warm-ups 0 --idle-topics 1",
    "sync_disk": "--messages 2000 --rounds 3",
    "old_store": "--days 0.15 --rounds 1 --warm-ups 0",
    "snapshot": "--rows 2000",
    "small_tables": "--tables 3 --rows 10",
    "verify": "--rows 2000",
    "paimon": "--cases json,steady --size 1000 --warm-up 0 --seconds 2",
    "lookups": "--messages 2000 --rounds 1",
    "search": "--messages 2000 --rounds 1",
    "streams": "--batches 2 --rounds 1 --warm-ups 0 --idle 0.5",
    "topic_queries": "--messages 2000 --rounds 1",
    "decoding": "--messages 1000 --rounds 1",
    "materialize": "--messages 2000 --new 100 --rounds 1",
    "change_feeds": "--changes 2000 --tables 4 --rounds 1",
    "large_tables": "--rows 2000 --rounds 1",
    "import_store": "--megabytes 1 --segment-megabytes 1 --rounds 1 --warm-ups 0",
    "put_messages": "--messages 2000 --rounds 1 --warm-ups 1",
    "replicate": "--messages 2000 --rounds 1",
    "rocketmq": "--messages 20000 --rounds 1",
}
# Not started by `make bench`: they take half an hour or need MinIO.
ALONE = {
    "s3_requests": "--rounds 1",
    "shop_jobs": "--storages local --warm-up 0 --messages 100",
    "shop_week": "--minutes 1 --warm-up 0 --messages 1000",
    "growth": "--only rows --rounds 1 --warm-ups 0 --share 0.01",
    "past": "--segments 1,2 --rounds 1 --warm-ups 0",
}
# The runner, and the modules that the benchmarks share.
NO_BENCHMARKS = {"bench", "canal_messages", "figures", "shop_streaming", "wheel"}
FIGURE = re.compile(r"\d (?:(?:s|messages/s|queries/s|requests|connections|bytes per message)\b|×)")


def test_each_benchmark_has_a_small_size() -> None:
    assert {*SMALL} == {*bench.SIZES}
    assert {*SMALL, *ALONE} == {file.stem for file in FOLDER.glob("*.py")} - NO_BENCHMARKS


@pytest.mark.parametrize("name", SMALL | ALONE)
def test_benchmark_loads(monkeypatch, name):
    """Benchmarks import internal names, and otherwise run only for a release."""
    monkeypatch.syspath_prepend(str(FOLDER))
    assert callable(runpy.run_path(str(FOLDER / f"{name}.py"))["main"])


def test_life_cycle_runs_the_steps_that_lead_up_to_the_named_ones() -> None:
    steps = life_cycle.with_preceding(["check", "validate"])
    assert steps == ["put", "dispatch", "validate", "put_half", "check"]


@pytest.mark.release
def test_life_cycle_runs_as_commands(capsys: pytest.CaptureFixture[str]) -> None:
    life_cycle.measure("command", ["put", "dispatch", "consume", "drain"], 100, ["orders"], warm_up=0)
    steps = [line.split()[1] for line in capsys.readouterr().out.splitlines()]
    assert steps == ["plain_append", "put", "dispatch", "consume", "drain"]


@pytest.mark.release
def test_run_becomes_a_line_of_the_history_and_a_page(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """`bench.py` starts each benchmark as a process, so use the cheapest one: RocketMQ's own store."""
    monkeypatch.setattr(bench, "HISTORY", tmp_path / "history.jsonl")
    monkeypatch.setattr(bench, "PAGE", tmp_path / "build" / "bench.html")
    monkeypatch.setattr(bench, "SIZES", {"rocketmq": SMALL["rocketmq"], "broken": ""})
    assert bench.measure(["rocketmq"]) == []
    assert bench.measure(["rocketmq", "broken"]) == ["broken"]
    runs = [json.loads(line) for line in bench.HISTORY.read_text().splitlines()]
    names = ["put", "log bytes a message", "dispatch", "read and decode", "query by key"]
    for run in runs:
        assert [figure["name"] for figure in run["figures"]] == [f"RocketMQ: {name}" for name in names]
        assert all(figure["value"] > 0 for figure in run["figures"])
        assert run["commit"]
        assert "cores" in run["machine"]
    bench.draw(runs)
    page = bench.PAGE.read_text("utf-8")
    assert all(f"RocketMQ: {name}" in page for name in names)
    with pytest.raises(SystemExit, match="expected some of rocketmq, broken"):
        bench.measure(["rocketmk"])


def test_truncated_history_is_rejected_before_measuring(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(bench, "HISTORY", tmp_path / "history.jsonl")
    monkeypatch.setattr(bench, "measure", lambda names: pytest.fail("it has measured"))
    monkeypatch.setattr("sys.argv", ["bench.py"])
    bench.HISTORY.write_text('{"figures": []}\n{"figures": [{"na')
    with pytest.raises(SystemExit, match="line 2: expected a run as JSON, found"):
        bench.main()


@pytest.mark.release
@pytest.mark.parametrize("name", SMALL | ALONE)
def test_benchmark_prints_its_figures(
    spark: SparkSession, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], name: str
) -> None:
    """Run in the suite's session, because starting Spark would take longer than the benchmark."""
    script = FOLDER / f"{name}.py"
    monkeypatch.setattr(sys, "argv", [str(script), *(SMALL | ALONE)[name].split()])
    monkeypatch.syspath_prepend(str(FOLDER))  # as for any script
    runpy.run_path(str(script), run_name="__main__")
    assert len(FIGURE.findall(capsys.readouterr().out)) >= 3
