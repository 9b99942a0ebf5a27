"""Which commit and rollback requests are applied, ignored or refused. No test needs Spark."""

import pyarrow as pa
import pytest

from commitlake.pipelines.messaging.transaction.end_decisions import decide_ends

SCHEMA = pa.schema(
    {
        "request": pa.int64(),
        "wanted": pa.string(),
        "violation": pa.string(),
        "origin": pa.int64(),
        "settled_as": pa.string(),
        "is_late": pa.bool_(),
        "is_locked": pa.bool_(),
    }
)
COMMIT = {"wanted": "commit", "origin": 0, "is_late": False, "is_locked": False}
ROLLBACK = COMMIT | {"wanted": "rollback"}


def decided(*rows, schema=SCHEMA):
    """Return the positions of the requests to apply, and the reasons by position. Spark returns rows in any order."""
    numbered = [{**row, "request": at} for at, row in enumerate(rows)]
    todo, refused = decide_ends(pa.Table.from_pylist(numbered[::-1], schema))
    return todo["request"].to_pylist(), {row["request"]: row["reason"] for row in refused.to_pylist()}


@pytest.mark.parametrize(
    ("rows", "todo", "refused"),
    [
        ([], [], []),
        ([COMMIT, ROLLBACK | {"origin": 1}], [0, 1], []),
        ([COMMIT, COMMIT, ROLLBACK], [0], [2]),
        ([COMMIT | {"violation": "wrong group"}, ROLLBACK, COMMIT], [1], [0, 2]),
        ([{"violation": "no message"}] * 2, [], [0, 1]),
        ([COMMIT | {"settled_as": "rollback"}, ROLLBACK | {"settled_as": "rollback"}], [], [0]),
        ([COMMIT | {"settled_as": "discard"}], [], [0]),
        ([COMMIT | {"is_late": True}], [], [0]),
        ([COMMIT | {"is_late": None}], [0], []),
        ([COMMIT | {"is_late": True, "settled_as": "commit"}], [], []),
        ([ROLLBACK | {"is_locked": True}, COMMIT | {"is_locked": True}], [1], [0]),
        ([ROLLBACK | {"is_locked": True, "settled_as": "rollback"}], [], []),
    ],
)
def test_first_valid_request_ends_an_open_transaction(rows, todo, refused):
    found, reasons = decided(*rows)
    assert (found, list(reasons)) == (todo, refused)


def test_refusal_gives_the_violation_before_the_earlier_end():
    _, reasons = decided(COMMIT, ROLLBACK, ROLLBACK | {"violation": "wrong group"})
    assert reasons == {1: "it already ended with a commit", 2: "wrong group"}


def test_large_strings_are_decided_alike():
    """Spark returns them with spark.sql.execution.arrow.useLargeVarTypes."""
    large = pa.schema(
        each.with_type(pa.large_string()) if each.type == pa.string() else each for each in SCHEMA
    )
    assert decided(COMMIT, ROLLBACK, schema=large) == ([0], {1: "it already ended with a commit"})
