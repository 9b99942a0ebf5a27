"""Listeners, checkers and selectors that fail in odd ways fail their message alone."""

from collections.abc import Callable

import pytest

from tests.harness import START_MS, StoreHarness

LISTENERS = "tests.messaging.consume.odd_listeners:"


@pytest.mark.slow
@pytest.mark.parametrize("listener", ["surrogate", "badstr", "sysexit", "strdelay"])
def test_listener_exception_fails_only_its_message(
    harness: Callable[..., StoreHarness], listener: str
) -> None:
    one = harness()
    one.fill(START_MS, {"topic": "T", "queue_id": 0})
    done = one.run(
        "consume", START_MS + 1, "--group", "g", "--topic", "T", "--listener", LISTENERS + listener
    )
    assert "Please see the stack trace below" not in done.stderr, done
    assert done.exit_status == 0, done
    assert done.result["failed"] == 1, done


@pytest.mark.slow
@pytest.mark.parametrize(("listener", "exit_status"), [("df_int", 0), ("df_str", 1), ("df_void", 1)])
def test_dataframe_listener_columns_of_other_types(
    harness: Callable[..., StoreHarness], listener: str, exit_status: int
) -> None:
    one = harness()
    one.fill(START_MS, {"topic": "T", "queue_id": 0})
    done = one.run(
        "consume", START_MS + 1, "--group", "g", "--topic", "T", "--listener", LISTENERS + listener
    )
    assert done.exit_status == exit_status, done
    assert (done.result.get("error_code") == "LISTENER_RESULT_INVALID") == (exit_status == 1), done


def test_checker_that_exits_means_unknown(harness: Callable[..., StoreHarness]) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T", "transaction": "true", "producer_group": "p"})
    done = one.run("check_transactions", START_MS + 60_000, "--checker", f"*={LISTENERS}check_raise")
    assert done.exit_status == 0, done
    assert done.result["unknown"] == 1, done


def test_selector_error_with_invalid_text_is_reported(harness: Callable[..., StoreHarness]) -> None:
    one = harness()
    done = one.run(
        "put_messages",
        START_MS,
        "--input",
        one.input({"topic": "T", "body": "b"}),
        "--selector",
        LISTENERS + "sel_raise",
    )
    assert done.exit_status == 2, done
