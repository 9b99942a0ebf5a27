"""A reset of a group with `fair_by` that is killed between its commits."""

from dataclasses import replace

import pytest

from commitlake.pipelines.messaging.consume.offsets.committed import plan_reset
from commitlake.pipelines.storage.store.commit import commit
from commitlake.schemas import SKIPS
from tests.harness import START_MS
from tests.messaging.consume.keys.groups import LATER_MS, bodies

pytestmark = pytest.mark.slow


def test_killed_reset_drops_no_message_and_leaves_no_trace(tenants):
    store = tenants.store
    store.create_topic("T", queues=1)
    tenants.put([*bodies("d", 8), *bodies("a", 2)])
    tenants.set(busy="d")
    tenants.run("tasks")

    plan = plan_reset(store.snapshot(), "g", {("T", 0): 10}, START_MS)
    commit(store.snapshot().store, lambda _: replace(plan, writes=plan.writes[:4]))
    assert [row.reason for row in store.snapshot().rows(SKIPS)] == ["passed"] * 8
    tenants.set(), tenants.calls()
    tenants.run("tasks", LATER_MS)
    assert sorted(tenants.calls()) == bodies("d", 8)

    store.reset_offsets(group="g", topic="T", skip_accumulation=True, now_ms=LATER_MS)
    assert not store.snapshot().rows(SKIPS)
