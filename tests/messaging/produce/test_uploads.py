"""A file is put once, under its final name."""

import shutil

import pytest

from commitlake.pipelines.messaging.inputs.file_names import is_hidden_data, is_unfinished
from commitlake.pipelines.messaging.inputs.files import list_input
from commitlake.pipelines.messaging.produce.operation import put_messages
from tests.harness import START_MS
from tests.messaging.inputs.test_listing import create
from tests.messaging.produce.puts import context_of
from tests.paths import DATA


@pytest.mark.parametrize(
    "name",
    [
        "a.jsonl.filepart", "a.jsonl.4f2a9c1e.partial", "a.csv.part", "Unconfirmed 123.crdownload", "a.TMP",
        "a.csv.download/a.csv", "a.csv_.gstmp", "a.csv.gz.6eF5b5da", "a.csv~", "~$a.csv",
        "a.csv-0f8fad5b-d9cb-469f-a165-70867728950e",
    ],
)  # fmt: skip
def test_temporary_names(name):
    assert is_unfinished(name)


@pytest.mark.parametrize(
    "name",
    [
        "part-0.parquet",
        "a.part1",
        "a.part.csv",
        "tmp/a.csv",
        "tags=a.part/b.csv",
        "a.tmp.csv",
        "a.jsonl.20260921",
        "download",
    ],
)
def test_final_names(name):
    assert not is_unfinished(name)


def test_only_hidden_data_is_worth_reporting():
    assert all(map(is_hidden_data, ["_export.jsonl", ".a.csv.Xy12Zq", "a.csv._COPYING_"]))
    assert not any(map(is_hidden_data, ["_SUCCESS", ".a.csv.crc", "._a.csv", ".DS_Store", "a.csv"]))


def test_temporary_names_are_read_only_on_request(spark, tmp_path):
    landing = tmp_path / "in box.tmp"
    create(landing, "a.jsonl", "b.tmp", "_c.jsonl", "_SUCCESS", "_temporary/d.jsonl")

    def listed(path):
        listing = list_input(spark, path)
        return [file.name for file in listing.files], listing.skipped

    assert listed(landing) == listed(landing / "*") == (["a.jsonl"], ("_c.jsonl", "b.tmp"))
    assert listed(landing / "b.tmp") == listed(landing / "*.tmp") == (["b.tmp"], ())
    assert listed([landing, landing / "b.tmp"]) == (["a.jsonl", "b.tmp"], ("_c.jsonl",))


def test_repeating_job_reports_a_skipped_file_once(harness, tmp_path, capsys):
    context = context_of(harness())
    create(tmp_path / "landing", "a.jsonl.part")
    for _ in range(2):
        assert put_messages(context, tmp_path / "landing").appended == 0
    assert capsys.readouterr().err.count("a.jsonl.part") == 1


@pytest.mark.slow
def test_uploads_are_put_after_their_rename(harness, tmp_path):
    scenario, landing = harness(), shutil.copytree(DATA / "uploads", tmp_path / "landing")
    uploads = sorted(landing.iterdir())
    early = scenario.job("put_messages", START_MS, "--input", landing)
    assert early.result["appended"] == 0
    assert [file.name in early.stderr for file in uploads] == [True] * 3

    for file in uploads:
        file.rename(landing / f"{file.name[0]}.jsonl")
    done = scenario.job("put_messages", START_MS, "--input", landing)
    assert (done.result["appended"], done.stderr) == (3, "")

    (landing / "a.jsonl").rename(landing / "renamed.jsonl")
    again = scenario.job("put_messages", START_MS, "--input", landing)
    assert (again.result["appended"], again.result["already"], again.stderr) == (0, 3, "")
