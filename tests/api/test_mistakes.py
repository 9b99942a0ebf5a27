"""Typing mistakes that are valid input get a warning or a suggestion."""

import json

import pytest

from commitlake import Store
from commitlake.pipelines.errors import BadInput

pytestmark = pytest.mark.slow


@pytest.fixture
def warnings(caplog):
    """Return a function that takes the warnings since its last call."""

    def take():
        found = [
            each.message
            for each in caplog.records
            if (each.name, each.levelname) == ("commitlake", "WARNING")
        ]
        caplog.clear()
        return found

    return take


@pytest.fixture
def jobs(spark, harness):
    prepared = harness()
    prepared.append(
        *({"topic": "jobs", "body": body} for body in (json.dumps({"n": 1}).encode(), b"no JSON"))
    )
    store = Store(spark, prepared.store.uri)
    store.set_body_schema("jobs", "n INT")
    return store


def test_stray_space_warns_only_on_creation(jobs, tmp_path, warnings):
    for name, write in (("backup ", jobs.backup), ("lake /jobs", lambda to: jobs.materialize("jobs", to=to))):
        for expected in (1, 0):
            write(f"{tmp_path}/{name}")
            assert sum("whitespace" in each for each in warnings()) == expected
    assert Store(jobs.spark, tmp_path / "backup ").messages.count() == 2
    with pytest.raises(BadInput, match=f"create_store --store '{tmp_path}/store '`"):
        Store(jobs.spark, tmp_path / "store ").dispatch()


def test_misspelt_names(jobs, warnings):
    assert jobs.erase("topic IN ('jobs', 'job')", "ticket", dry_run=True).matched == 2
    (warning,) = warnings()
    assert "'job' in this store; did you mean jobs?" in warning
    assert jobs.redrive("topic = 'jobs' AND tags = 'none'", dry_run=True).matched == 0
    assert warnings() == ["`where` matches no message"]
    assert jobs.redrive("topic = 'jobs'", all_groups=True, dry_run=True).matched == 2
    assert warnings() == []
    with pytest.raises(BadInput, match=r"did you mean topic_jobs\?"):
        jobs.sql("SELECT * FROM topic_job")


def test_undecodable_body_in_an_upsert_warns_once(jobs, tmp_path, warnings):
    result = jobs.materialize("jobs", to=tmp_path / "current", upsert_key="n")
    assert (result.written, result.body_errors, result.skipped, len(warnings())) == (1, 1, 1, 1)
