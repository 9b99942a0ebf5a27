"""The life cycle model matches the vectors of docs/rocketmq/delay-retry-transaction.md 9."""

import pytest

from tests.model.lifecycle import StoreModel
from tests.model.log import Log

pytestmark = pytest.mark.quick

START_MS = 1_700_000_000_000


@pytest.mark.parametrize(("every_ms", "first_ms"), [(30_000, 3_000), (5_000, 3_000), (1_000, 33_000)])
def test_model_makes_15_checks_one_interval_apart_vector_32(every_ms: int, first_ms: int) -> None:
    half = {
        "topic": "T",
        "body": "b",
        "unique_key": "v32",
        "transaction": True,
        "flag": 5,
        "born_timestamp": START_MS,
    }
    model = StoreModel(Log(10**6))
    model.put([half], START_MS)
    for now in range(START_MS + first_ms, START_MS + 600_000, every_ms):
        model.check(now, {})
    *copies, given_up = model.rows[1:]
    assert [row.purpose for row in copies] == ["check"] * 15
    first = copies[0].store_timestamp
    assert [row.store_timestamp for row in copies] == [first + n * 30_000 for n in range(15)]
    assert (first > START_MS + 6_000, given_up.purpose) == (True, "discard")
    assert given_up.store_timestamp == first + 15 * 30_000


def test_model_leaves_the_halves_of_a_running_put_to_it() -> None:
    old, new = ({"topic": "T", "body": "b", "unique_key": key, "transaction": True} for key in ("old", "new"))
    model = StoreModel(Log(10**6))
    model.put([old], START_MS)
    model.put_in_transactions(
        [new],
        START_MS,
        {"new": "COMMIT"},
        lambda: model.check(START_MS + 7_000, {"old": "ROLLBACK", "new": "ROLLBACK"}),
    )
    assert [row.purpose for row in model.rows[2:]] == ["rollback", "commit", "commit"]
    assert model.rows[-2].properties["UNIQ_KEY"] == "new"
