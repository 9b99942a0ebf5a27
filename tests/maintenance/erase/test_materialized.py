"""Erasure reaches materialized tables, including their rows of expired messages."""

import pytest

from commitlake import Store, StoreError
from commitlake.pipelines.maintenance.erase import materialized
from tests.harness import START_MS
from tests.maintenance.erase.scan import files_with

pytestmark = pytest.mark.slow

MARKER = "zqalice"
LATER_MS = START_MS + 3 * 3_600_000
REQUEST = ("--where", f"body_text = '{MARKER}'", "--reason", "ticket 1", "--purge")


def test_rows_and_old_files_are_deleted(harness, monkeypatch, tmp_path) -> None:
    one = harness(topicReservedTime="T:2", topicExpiryEnable="true")
    store, plain, named = Store(one.store.spark, one.store.uri), tmp_path / "plain", tmp_path / "named"
    messages = [{"topic": "T", "queue_id": 0, "body": name} for name in (MARKER, "bob")]
    one.put(START_MS, *messages)
    store.materialize("T", to=str(plain))
    store.materialize("T", to=str(named), select="body_text AS name", partition_by="name")
    one.put(START_MS, *messages)
    one.job("dispatch", START_MS)
    # The later two wait for the tables.
    assert one.job("maintain", LATER_MS, "--retention-hours", 1_000).result["messages_expired"] == 2
    store.materialize()

    def fail(*_):
        raise OSError("read-only")

    rejected = one.job("erase", LATER_MS, *REQUEST, exit_status=1)
    assert rejected.result["error_code"] == "EXPIRED_DATA_NOT_SEARCHED"
    assert f"{named} has 2 rows" in rejected.stderr
    assert str(plain) not in rejected.stderr
    for option, code in (
        (f"{named}", "INVALID_OPTION"),
        (f"{named}-other: true", "TARGET_NOT_FOUND"),
        (f"{named}: body_text = '{MARKER}'", "INVALID_PREDICATE"),
    ):
        assert one.run("erase", LATER_MS, *REQUEST, "--expired-where", option).result["error_code"] == code
    assert store.erasures.isEmpty()

    in_named = ("--expired-where", f"{named}: name = '{MARKER}'")
    with monkeypatch.context() as patched:
        patched.setattr(materialized, "delete_messages", fail)
        erased = one.job("erase", LATER_MS, *REQUEST[:-1], "--no-purge", *in_named, exit_status=1)
    assert "could not be erased" in erased.stderr
    assert [erased.result[key] for key in ("erased", "expired", "state")] == [1, 1, "redacted"]
    one.job("maintain", LATER_MS)
    for target, column in ((plain, "body_text"), (named, "name")):
        rows = store.spark.read.format("delta").load(str(target)).select(column).collect()
        assert [row[0] for row in rows] == ["bob", "bob"]
    assert one.job("erase", LATER_MS, *REQUEST, *in_named).result["state"] == "complete"
    assert files_with(MARKER, plain) == files_with(MARKER, named) == files_with(MARKER, store.uri) == []
    store.materialize()
    checked = one.job("validate", LATER_MS, "--suite", "erasures", "--suite", "targets")
    assert checked.result["broken"] == 0


def test_expired_rows_of_a_reshaped_table_are_erased(harness, tmp_path) -> None:
    one, to = harness(topicReservedTime="T:2", topicExpiryEnable="true"), str(tmp_path / "reshaped")
    store, where = Store(one.store.spark, one.store.uri), REQUEST[1]
    one.put(START_MS, *({"topic": "T", "queue_id": 0, "body": name} for name in (MARKER, "bob")))
    store.materialize("T", to=to, select="body_text")
    one.job("dispatch", START_MS)
    assert one.job("maintain", LATER_MS, "--retention-hours", 1_000).result["messages_expired"] == 2
    # The table now has the column `message`, but it is NULL in these rows.
    store.materialize(to=to, select="", rebuild=True)

    with pytest.raises(StoreError) as raised:
        store.erase(where, "ticket 1", purge=True)
    assert raised.value.code == "EXPIRED_DATA_NOT_SEARCHED"
    result = store.erase(where, "ticket 1", expired_where={to: where}, purge=True)
    assert (result.erased, result.expired, result.state) == (0, 1, "complete")
    assert files_with(MARKER, to) == files_with(MARKER, store.uri) == []
    assert [row.body_text for row in store.spark.read.format("delta").load(to).collect()] == ["bob"]
