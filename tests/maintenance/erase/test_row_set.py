"""A few rows are matched by a condition and many by a join, with the same outcome."""

import pytest

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.maintenance.erase import row_set
from commitlake.pipelines.maintenance.erase.records import IS_HIT
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.log.redactions import IDENTITY
from tests.storage.store.test_snapshot import expect_jobs

COLUMNS = "physical_offset long, store_timestamp long, append_id string"
MEMBERS = [(0, 5, "it's \\ ${é}"), (2**40, -5, ""), (7, 5, None), (None, None, None)]
OTHERS = [(0, 5, "another log"), (2**40, 5, ""), (8, 5, "")]


@pytest.mark.parametrize("limit", [len(MEMBERS), len(MEMBERS) - 1], ids=["listed", "joined"])
def test_members_are_matched_exactly(spark, monkeypatch, limit) -> None:
    monkeypatch.setattr(row_set, "MAX_LISTED_ROWS", limit)
    members = RowSet.of(frame_of(spark, MEMBERS, COLUMNS))
    rows = frame_of(spark, [*MEMBERS, *OTHERS], COLUMNS)

    def found(frame) -> set[tuple]:
        return {tuple(row) for row in frame.select(*IDENTITY).collect()}

    assert (members.count, members.listed is None) == (4, limit < 4)
    assert found(members.among(rows, IDENTITY)) == {*MEMBERS[:2]}
    assert found(members.without(rows)) == {*MEMBERS[2:], *OTHERS}
    misses = members.with_hits(rows.withColumn("at", rows.physical_offset), named="at").where(f"NOT {IS_HIT}")
    assert found(misses) == {MEMBERS[3], OTHERS[2]}


@pytest.mark.parametrize("count", [0, 1])
def test_few_members_take_no_job(spark, count) -> None:
    members = RowSet.of(frame_of(spark, MEMBERS[:count], COLUMNS))
    with expect_jobs(spark, 0):
        assert members.among(frame_of(spark, MEMBERS, COLUMNS), IDENTITY).collect() == MEMBERS[:count]
