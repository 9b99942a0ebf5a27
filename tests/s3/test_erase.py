"""Erasure of a store and its materialized table on MinIO."""

import pytest
from pyarrow import fs

from tests.harness import START_MS
from tests.maintenance.erase.scan import files_with

pytestmark = pytest.mark.slow

MARKER = "zqalice"


def test_no_object_holds_erased_data(on_s3, s3, bucket, tmp_path):
    def marked_directories(name):
        (tmp_path / name).mkdir()
        fs.copy_files(bucket, str(tmp_path / name), source_filesystem=s3.direct)
        return {"/".join(file.split("/")[:2]) for file in files_with(MARKER, tmp_path / name)}

    rows = [{"topic": "T", "queue_id": 0, "body": name, "keys": name} for name in (MARKER, "bob")]
    source = on_s3.input(*rows, {**rows[0], "queue_id": "invalid"})
    on_s3.job("put_messages", START_MS, "--input", source, "--on-bad", "quarantine")
    on_s3.job("dispatch", START_MS)
    on_s3.job("materialize", START_MS, "--topic", "T", "--to", f"s3a://{bucket}/lake/t")
    # As left by a writer that lost a race.
    with s3.direct.open_output_stream(f"{bucket}/store/commitlog/segment=0/part-uncommitted.parquet") as out:
        out.write(MARKER.encode())
    tables = {"store/commitlog", "store/message_index", "store/rejected_messages", "lake/t"}
    assert marked_directories("before") == tables

    request = ("--where", f"body_text = '{MARKER}'", "--reason", "ticket 1", "--purge")
    result = on_s3.job("erase", START_MS, *request).result
    assert (result["erased"], result["rejected"], result["state"]) == (1, 1, "complete")
    assert marked_directories("after") == set()
    on_s3.put(START_MS, {**rows[1], "body": "later"})
    assert on_s3.job("dispatch", START_MS).result["status"] == "ok"
    assert sorted(row.body_text for row in on_s3.store.messages.collect()) == ["bob", "later"]
    assert on_s3.job("validate", START_MS, "--suite", "erasures", "--suite", "index").result["broken"] == 0
