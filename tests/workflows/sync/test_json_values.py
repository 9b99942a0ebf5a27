"""A row has its body's values, whichever round the message arrives in."""

import pytest

from commitlake import Store
from tests.workflows.sync.lakes import query
from tests.workflows.sync.test_changes import send

pytestmark = pytest.mark.slow


def test_empty_values_and_references_do_not_depend_on_the_round(cluster, spark, new_store, tmp_path):
    store, lake = Store(spark, new_store().uri), tmp_path / "lake"
    first = {"id": 1, "billing": {"city": "上海"}}
    rounds = {
        "Lists": [first | {"coupons": []}, first | {"coupons": ["A"]}],
        "Nested": [
            {"id": 1, "billing": {"city": "上海", "楼层": [None, []]}, "extra": {}},
            {"id": 2, "billing": {"楼层": [[3]]}, "extra": {"n": 1}},
        ],
        "Copies": [first, first | {"shipping": {"$ref": "$.billing"}}],
    }
    for number in (0, 1):
        for topic, bodies in rounds.items():
            send(cluster, topic, bodies[number])
        store.sync(cluster.address, to=lake)
    assert query(lake / "Lists", "coupons") == [([],), (["A"],)]
    assert query(lake / "Nested", "billing.楼层, extra") == [([None, []], {"n": None}), ([[3]], {"n": 1})]
    assert query(lake / "Copies", "shipping, body_error") == [(None, None), ({"city": "上海"}, None)]
