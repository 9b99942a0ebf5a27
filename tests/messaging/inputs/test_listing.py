"""Listing input files: order, globs, Delta tables and the default batch id."""

import hashlib

import pytest

from commitlake.pipelines.engine.spark_internals.files import hadoop_path
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.files import InputFile, input_digest, list_input


def create(directory, *names):
    for name in names:
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        (directory / name).write_text("{}\n")


def names(spark, paths):
    return [file.name for file in list_input(spark, paths).files]


@pytest.mark.parametrize("pattern", ["", "/", "/*"])
def test_digest_matches_hadoops_own_listing(spark, tmp_path, pattern):
    create(tmp_path, "a b%20.jsonl", "b.jsonl", "c=1/订单 [1]#?.jsonl")
    (tmp_path / "link.jsonl").symlink_to(tmp_path / "b.jsonl")
    root, system = hadoop_path(spark, str(tmp_path))
    listing, statuses = system.listFiles(system.resolvePath(root), True), []
    while listing.hasNext():
        status = listing.next()
        statuses.append((status.getPath().toUri().toString(), status.getLen(), status.getModificationTime()))

    files = list_input(spark, f"{tmp_path}{pattern}").files

    assert [(file.uri, file.size_bytes, file.modified_ms) for file in files] == sorted(statuses)
    released = hashlib.sha256(repr(("jsonl", None, sorted(statuses))).encode()).hexdigest()[:32]
    assert input_digest("jsonl", None, files) == released


def test_paths_keep_their_order_and_files_are_listed_once(spark, tmp_path):
    create(tmp_path, "a.jsonl", "b.jsonl", "c.csv", "_SUCCESS", ".d.jsonl", "_tmp/e.jsonl")
    assert names(spark, [tmp_path / "b.jsonl", tmp_path]) == ["b.jsonl", "a.jsonl", "c.csv"]
    assert names(spark, tmp_path / "*.jsonl") == ["a.jsonl", "b.jsonl"]
    assert names(spark, tmp_path / "*.parquet") == []


def test_existing_path_is_not_a_glob(spark, tmp_path):
    create(tmp_path, "a[1].jsonl", "a1.jsonl")
    assert names(spark, tmp_path / "a[1].jsonl") == ["a[1].jsonl"]


@pytest.mark.parametrize("path", ["", "*", "table/*.parquet", "table/a=1/b=2"])
def test_delta_data_files_are_not_listed_as_plain_files(spark, tmp_path, path):
    create(tmp_path, "table/a=1/b=2/part-0.parquet", f"table/_delta_log/{0:020}.json")
    with pytest.raises(BadInput) as raised:
        list_input(spark, tmp_path / path)
    assert raised.value.code == "INPUT_FORMAT_MISMATCH"


def test_status_comparison_tolerates_whole_seconds():
    listed = InputFile("a", "s3a://b/a", "s3a://b/a", 10, 5_678)
    assert listed.has_status(10, 5_678)
    assert listed.has_status(10, 5_000)
    assert not listed.has_status(10, 5_679)
    assert not listed.has_status(10, 6_000)
    assert not listed.has_status(11, 5_678)
