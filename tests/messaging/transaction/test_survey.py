"""Which open transactions are asked about, in which order, and by which checker."""

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.transaction.check_failures import is_paused
from commitlake.pipelines.messaging.transaction.state_source import state_source
from commitlake.pipelines.messaging.transaction.survey import Survey, with_readiness
from commitlake.pipelines.storage.store.progress import ClockProgress

NOW_MS, INTERVAL_MS = 1_000_000, 30_000
DUE = {"store_timestamp": 0, "group": "g", "is_new": True, "is_due": True, "is_locked": False}
OPEN_COLUMNS = (
    "source_offset long, origin_offset long, append_seq long, store_timestamp long, group string, is_new boolean, "
    "is_due boolean, is_locked boolean, failures int, failed_ms long"
)


@pytest.fixture(params=["driver", "executors"])
def survey_of(request, spark):
    def survey(*rows, backs_off=True):
        """Each row's position is its offset and its append."""
        numbered = [
            {**DUE, "source_offset": at, "origin_offset": at, "append_seq": at, **row}
            for at, row in enumerate(rows)
        ]
        found = with_readiness(
            spark.createDataFrame(numbered, OPEN_COLUMNS), NOW_MS, INTERVAL_MS, ["g"], backs_off
        )
        return Survey(found.toArrow() if request.param == "driver" else found, len(rows), NOW_MS)

    return survey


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
def test_pause_doubles_up_to_five_minutes(spark, failures, interval_ms, pause_ms):
    failure = spark.sql(f"SELECT {failures} AS failures, 0L AS failed_ms")
    paused = failure.select(*(is_paused(at, interval_ms) for at in (-1, 0, pause_ms - 1, pause_ms)))
    assert list(paused.collect()[0]) == [False, True, True, False]


def test_transaction_is_ready_after_its_timeout_and_interval(survey_of):
    cases = [
        ({}, True),
        ({"is_due": False}, False),
        ({"is_locked": True}, False),
        ({"group": "other"}, False),
        ({"store_timestamp": NOW_MS}, False),
        ({"store_timestamp": NOW_MS - 1}, True),
        ({"is_new": False, "store_timestamp": NOW_MS - INTERVAL_MS + 1}, False),
        ({"is_new": False, "store_timestamp": NOW_MS - INTERVAL_MS}, True),
    ]
    survey = survey_of(*(row for row, _ in cases))
    assert sorted(survey.oldest(9)) == [at for at, (_, is_ready) in enumerate(cases) if is_ready]
    assert (survey.count("is_ready"), survey.unchecked_groups()) == (3, {"other"})


@pytest.mark.parametrize(("backs_off", "asked"), [(True, [3, 2, 0]), (False, [0, 1, 3])])
def test_failed_transactions_wait_behind_the_others(survey_of, backs_off, asked):
    failed = ({"failures": failures, "failed_ms": NOW_MS - INTERVAL_MS} for failures in (1, 2))
    survey = survey_of(*failed, {"store_timestamp": 5}, {}, backs_off=backs_off)
    assert survey.oldest(3).tolist() == asked


@pytest.mark.parametrize(
    ("last", "unsettled", "has_more", "append_seq"),
    [
        ({}, [], False, 4),
        ({}, [2], False, 1),
        ({}, [], True, 0),
        ({"group": "other"}, [], False, 2),
        ({"is_locked": True}, [], False, 2),
    ],
)
def test_watermark_stays_below_due_transactions(survey_of, last, unsettled, has_more, append_seq):
    survey = survey_of({"is_due": False}, {}, {}, last)
    assert survey.watermark(unsettled, has_more) == ClockProgress(append_seq, NOW_MS)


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
