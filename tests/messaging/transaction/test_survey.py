"""Which open transactions are asked about, in which order, and by which checker. No test needs Spark."""

import pyarrow as pa
import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.transaction.check_failures import CheckFailure
from commitlake.pipelines.messaging.transaction.state_source import state_source
from commitlake.pipelines.messaging.transaction.survey import SURVEY_SCHEMA, Survey
from commitlake.pipelines.storage.store.progress import ClockProgress

NOW_MS, INTERVAL_MS = 1_000_000, 30_000
DUE = {"store_timestamp": 0, "group": "g", "times": 0, "is_due": True, "is_locked": False}


def survey_of(*rows):
    """Each row's position is its offset and its append."""
    numbered = [
        {**DUE, "source_offset": at, "origin_offset": at, "append_seq": at, **row}
        for at, row in enumerate(rows)
    ]
    return Survey(pa.Table.from_pylist(numbered, SURVEY_SCHEMA), len(rows), NOW_MS)


def ready(survey, groups=None, failures=None):
    return survey.ready(groups, INTERVAL_MS, failures or {}).column("source_offset").to_pylist()


@pytest.mark.parametrize(
    ("failures", "interval_ms", "pause_ms"),
    [
        (1, 30_000, 30_000),
        (2, 30_000, 60_000),
        (4, 30_000, 240_000),
        (5, 30_000, 300_000),
        (2**31 - 1, 1, 300_000),
        (3, 600_000, 600_000),
    ],
)
def test_pause_doubles_up_to_five_minutes(failures, interval_ms, pause_ms):
    failure = CheckFailure(failures, 0)
    assert [failure.pauses_at(at, interval_ms) for at in (-1, 0, pause_ms - 1, pause_ms)] == [
        False,
        True,
        True,
        False,
    ]


@pytest.mark.parametrize(
    ("row", "is_ready"),
    [
        ({}, True),
        ({"is_due": False}, False),
        ({"is_locked": True}, False),
        ({"group": "other"}, False),
        ({"store_timestamp": NOW_MS}, False),
        ({"store_timestamp": NOW_MS - 1}, True),
        ({"times": 1, "store_timestamp": NOW_MS - INTERVAL_MS + 1}, False),
        ({"times": 1, "store_timestamp": NOW_MS - INTERVAL_MS}, True),
        ({"times": 2**31 - 1}, True),
    ],
)
def test_transaction_is_ready_after_its_timeout_and_interval(row, is_ready):
    assert ready(survey_of(row), ["g"]) == [0] * is_ready


def test_failed_transactions_wait_behind_the_others():
    survey = survey_of({}, {}, {"store_timestamp": 5}, {})
    failures = {0: CheckFailure(1, NOW_MS - INTERVAL_MS), 1: CheckFailure(2, NOW_MS - INTERVAL_MS)}
    assert ready(survey, failures=failures) == [3, 2, 0]


@pytest.mark.parametrize(("settled", "append_seq"), [([], 0), ([1], 1), ([2], 0), ([1, 2], 3)])
def test_watermark_stays_below_due_transactions(settled, append_seq):
    survey = survey_of({"is_due": False}, {"group": "other"}, {"is_locked": True})
    assert survey.watermark(pa.chunked_array([settled], pa.int64())) == ClockProgress(append_seq, NOW_MS)


@pytest.mark.parametrize(
    ("checker", "outcomes", "producer_group", "code"),
    [
        ("builtins:print", None, None, "CHECKER_GROUP_REQUIRED"),
        (print, None, None, "CHECKER_GROUP_REQUIRED"),
        (None, "outcomes.jsonl", None, "CHECKER_GROUP_REQUIRED"),
        (None, "outcomes.jsonl", [], "INVALID_OPTION"),
        (print, None, "", "INVALID_OPTION"),
        ({}, None, "a", "INVALID_OPTION"),
        ({"a": print}, None, "b", "INVALID_OPTION"),
        ({"a": print}, "outcomes.jsonl", "a", "INVALID_OPTION"),
        (None, None, "a", "INVALID_OPTION"),
    ],
)
def test_checks_need_a_group_and_one_source(checker, outcomes, producer_group, code):
    with pytest.raises(BadInput) as refusal:
        state_source(None, checker, outcomes, producer_group, 60)
    assert refusal.value.code == code


@pytest.mark.parametrize(
    ("checker", "producer_group", "groups"),
    [
        ("builtins:print", "*", None),
        ("builtins:print", ["a", "b"], ["a", "b"]),
        ({"*": "builtins:print"}, None, None),
        ({"*": "builtins:print"}, "a", ["a"]),
        ({"a": "builtins:print", "*": "builtins:print"}, None, None),
        ({"a": "builtins:print"}, "*", ["a"]),
    ],
)
def test_only_named_groups_are_checked(checker, producer_group, groups):
    source = state_source(None, checker, None, producer_group, 60)
    assert source.groups == groups
