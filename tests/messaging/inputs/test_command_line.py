"""Input options of put_messages, from the command line to the log."""

import gzip
import io

import pytest

from tests.harness import START_MS

pytestmark = pytest.mark.slow


def test_own_table_from_repeated_inputs_is_put_once(harness, tmp_path):
    scenario = harness()
    (tmp_path / "a.csv").write_text("id;名称\n1;茶\n", encoding="gbk")
    (tmp_path / "b.csv").write_text("id;名称\n2;米\n", encoding="gbk")
    arguments = ["--input", tmp_path / "b.csv", "--input", tmp_path / "a*.csv", "--encoding", "gbk"]
    arguments += ["--topic", "T", "--row-as-body", "--column", "keys=id"]
    assert [scenario.job("put_messages", START_MS, *arguments).result["appended"] for _ in range(2)] == [2, 0]
    assert scenario.bodies() == ['{"id":"2","名称":"米"}', '{"id":"1","名称":"茶"}']
    assert scenario.rows()[0].properties.startswith("KEYS\x012\x02")


def test_stdin_is_spooled_and_cleaned_up(harness, monkeypatch, tmp_path):
    scenario = harness()
    monkeypatch.setattr(
        "sys.stdin", io.TextIOWrapper(io.BytesIO(gzip.compress(b'[{"topic":"T","body":"a"}]')))
    )
    scenario.job("put_messages", START_MS, "--input", "-")
    assert scenario.bodies() == ["a"]
    assert list(tmp_path.rglob("stdin*")) == []


def test_nanosecond_parquet_reaches_the_log(harness, request):
    scenario = harness()
    scenario.job(
        "put_messages",
        START_MS,
        "--input",
        request.config.rootpath / "tests/data/inputs/pandas-ns-utc.parquet",
    )
    assert [row.born_timestamp for row in scenario.rows()] == [1_790_000_000_000] * 2
