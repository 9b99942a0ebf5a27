"""Targets whose messages retention has deleted. They share one store, and each test changes only its own target."""

import json
import shutil
from unittest.mock import patch

import pytest

from commitlake.pipelines.storage.store.store import StoreTables
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness
from tests.lake.scenario import DAY_MS, TOPIC, Scenario, expire_segments

pytestmark = pytest.mark.slow

ODD = 2**53 + 1  # the smallest integer that a double rounds


def orders(*pairs):
    return [{"topic": TOPIC, "body": json.dumps({"id": key, "status": status})} for key, status in pairs]


def reading(n):
    return {"topic": "Readings", "body": json.dumps({"n": n})}


@pytest.fixture(scope="module")
def targets(spark, store_template, tmp_path_factory):
    directory = tmp_path_factory.mktemp("expired")
    shutil.copytree(store_template(mappedFileSizeCommitLog="1024", clockAheadMaxSec="0"), directory / "store")
    store = StoreTables(spark, str(directory / "store"))
    harness = StoreHarness(lambda *arguments: run_job([*map(str, arguments)]), store, directory)
    with patch("commitlake.jobs.launch.job.record_run"):
        current = Scenario(harness, "id INT, status STRING", str(directory / "current"))
        unregistered = Scenario(harness, to=str(directory / "unregistered"))
        readings = Scenario(harness, "n BIGINT", str(directory / "readings"), topic="Readings")
        harness.put(START_MS, reading(ODD), *orders((0, "cancelled"), (1, "cancelled"), (2, None)))
        unregistered.materialize()
        unregistered.materialize("--unregister")
        harness.put(START_MS, *orders(*((key, "open") for key in range(3, 12))))
        harness.put(START_MS + DAY_MS, reading(1), *orders((1, "reopened"), (12, "cancelled")))
        current.materialize("--upsert-key", "id")
        readings.materialize()
        harness.job("dispatch", START_MS + DAY_MS)
        assert expire_segments(harness, START_MS + DAY_MS) > 0
        yield {"current": current, "unregistered": unregistered, "readings": readings}


def test_rebuild_applies_a_new_delete_where_to_expired_rows(targets):
    current = targets["current"]
    on_new_column = ("--select", "*, id AS copy", "--delete-where", "copy IS NULL")
    assert current.error("--rebuild", *on_new_column) == "TARGET_HAS_EXPIRED_ROWS"
    assert current.materialize("--rebuild", "--delete-where", "status = 'cancelled'")["deleted"] == 1
    assert current.state("id", "status") == dict.fromkeys(range(3, 12), "open") | {1: "reopened", 2: None}


def test_unregistered_target_reports_what_retention_deleted(targets):
    unregistered = targets["unregistered"]
    assert unregistered.error() == "TARGET_BEHIND_RETENTION"
    unregistered.materialize("--rebuild")
    retained = unregistered.api.topic(TOPIC).orderBy("message.physical_offset").select("id").collect()
    assert unregistered.values("id") == [0, 1, 2, *(row.id for row in retained)]


def test_rows_of_expired_messages_are_rounded_only_on_request(targets):
    readings = targets["readings"]
    readings.record("n DOUBLE")
    assert (readings.error(), readings.values("n")) == ("TARGET_HAS_EXPIRED_ROWS", [ODD, 1])
    readings.api.set_body_schema(readings.topic, "n DOUBLE", allow_rounding=True)
    readings.materialize()
    assert readings.values("n") == [float(ODD), 1.0]
