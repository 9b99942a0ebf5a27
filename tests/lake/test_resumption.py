"""How a target resumes, without Spark."""

import pytest

from commitlake.pipelines.lake.targets.resumption import Findings, decide

pytestmark = pytest.mark.quick

TRUNCATED, DIVERGED = {"truncated_to": 40, "is_same_log": False}, {"is_same_log": False}
FOREIGN, EXPIRED = {"is_own": False}, {"expired": range(100, 150)}
REBUILD, TAKE_OVER = {"rebuild": True}, {"take_over": True}


@pytest.mark.parametrize(
    ("found", "options", "action", "detail"),
    [
        ({}, {}, "continue", None),
        ({}, REBUILD, "rebuild", None),
        ({"offset": 0, "is_schema_replaced": True} | EXPIRED, {}, "continue", None),
        ({"offset": 0} | FOREIGN, {}, "refuse", "TARGET_OF_ANOTHER_STORE"),
        (FOREIGN, REBUILD, "refuse", "TARGET_OF_ANOTHER_STORE"),
        (FOREIGN, TAKE_OVER, "continue", None),
        (FOREIGN | DIVERGED, TAKE_OVER, "refuse", "TARGET_DIVERGED"),
        (FOREIGN | DIVERGED, TAKE_OVER | REBUILD, "rebuild", None),
        (DIVERGED, {}, "refuse", "TARGET_DIVERGED"),
        (TRUNCATED, {}, "rewind", 40),
        (TRUNCATED, REBUILD, "rebuild", 40),
        ({"reinterpreted_from": 70}, {}, "rewind", 70),
        ({"reinterpreted_from": 0} | TRUNCATED, {}, "rewind", 0),
        ({"reinterpreted_from": 70} | TRUNCATED, {}, "rewind", 40),
        ({"foreign_change": "UPDATE"} | TRUNCATED, {}, "refuse", "TARGET_MODIFIED"),
        ({"foreign_change": "UPDATE"}, REBUILD, "rebuild", None),
        ({"is_schema_replaced": True}, {}, "refuse", "TARGET_SCHEMA_CHANGED"),
        # `sync` rebuilds for a new schema by itself, which must not hide another log.
        ({"is_schema_replaced": True} | DIVERGED, {}, "refuse", "TARGET_DIVERGED"),
        (EXPIRED, {}, "refuse", "TARGET_BEHIND_RETENTION"),
        (EXPIRED | TRUNCATED, {}, "refuse", "TARGET_BEHIND_RETENTION"),
        (EXPIRED, REBUILD, "rebuild", None),
        ({"expired": range(100, 100)}, {}, "continue", None),
    ],
)
def test_decision(found, options, action, detail):
    decision = decide(Findings(**{"offset": 100} | found), **options)
    assert (decision.action, decision.refusal or decision.rewinds_to) == (action, detail)


@pytest.mark.parametrize(
    ("found", "expected"),
    [
        (Findings(100), False),
        (Findings(100, is_own=False), True),
        (Findings(100, is_registered=False), True),
        (Findings(0, is_registered=False), False),
    ],
)
def test_erasures_are_checked_after_a_time_out_of_reach(found, expected):
    assert decide(found, take_over=True).may_lack_erasures is expected
