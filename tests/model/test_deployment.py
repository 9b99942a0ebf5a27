"""The model of a deployment on examples from the manual, and the generator of its runs."""

import ast
from dataclasses import replace
from pathlib import Path

import pytest

from tests.model import operations as steps
from tests.model.coverage import coverage, share_state
from tests.model.deployment import Change, Deployment, Schema
from tests.model.events import EVENTS_TABLE, Event
from tests.model.feed import DEBEZIUM_FEED, FEED
from tests.model.generator import apply, random_steps

NONE = frozenset()
APPEND, UPSERT = steps.RefreshAppend(), steps.RefreshUpsert()
FAILOVER = steps.Promote(NONE, (), is_fenced=True)


def run(model, *operations):
    """Apply the operations on successive days, and return the outcome of the last."""
    for operation in operations:
        model.day += 1
        outcome = apply(model, operation)
    return outcome


def messages(first, *keys):
    return tuple((Change(number, key),) for number, key in enumerate(keys, first))


def put(first, *keys):
    return steps.Put(messages(first, *keys))


def rows(model, name):
    return sorted((change.number, change.key) for _, change in model.targets[name].rows)


@pytest.fixture
def model():
    return Deployment()


def test_model_imports_nothing_of_the_product():
    nodes = (
        node for path in Path(__file__).parent.rglob("*.py") for node in ast.walk(ast.parse(path.read_text()))
    )
    imports = [ast.unparse(node) for node in nodes if isinstance(node, ast.Import | ast.ImportFrom)]
    assert [
        line for line in imports if "commitlake" in line or ("tests." in line and "tests.model" not in line)
    ] == []


def test_copies_are_appended_but_never_overwrite_newer_state(model):
    run(
        model,
        put(0, 1),
        steps.Consume(0),
        steps.Publish("replay"),
        put(1, 1),
        steps.Redrive(),
        steps.Archive(()),
    )
    run(model, APPEND, UPSERT)
    assert rows(model, "append") == [(0, 1), (0, 1), (0, 1), (1, 1)]
    assert rows(model, "upsert") == [(1, 1)]


def test_wider_schema_applies_to_retained_messages_only(model):
    large = tuple((Change(number, number, amount=10_000),) for number in range(4))
    run(
        model,
        steps.Put(large),
        APPEND,
        UPSERT,
        steps.Retention(1),
        steps.ChangeSchema(Schema(digits=5)),
        APPEND,
    )
    target = model.targets["append"]
    assert [target.bad_values.null_fields(*row) for row in target.rows] == [{"amount"}] * 3 + [set()]


def test_upsert_skips_only_a_message_whose_deletions_are_unknown(model):
    changes = Change(3, 0, 10_000), Change(4, 1, 10_000, is_deletion=True), Change(5, 2, quantity=10_000)
    run(model, put(0, 0, 1, 2), steps.Put(tuple((each,) for each in changes)), UPSERT)
    found = model.targets["upsert"].bad_values
    assert (rows(model, "upsert"), found.skipped, found.counts) == ([(2, 2), (3, 0)], {5}, range(3, 4))
    run(model, steps.ChangeSchema(Schema(digits=5)), UPSERT)
    assert (rows(model, "upsert"), found.skipped, found.counts) == ([(3, 0), (5, 2)], set(), range(1))


def test_message_with_a_bad_value_is_erased_whole(model):
    run(model, put(0, 1), steps.Put(((Change(1, 0), Change(1, 1, 10_000)),)), APPEND, UPSERT, steps.Erase(0))
    assert (rows(model, "append"), rows(model, "upsert")) == ([(0, 1)], [])
    run(model, UPSERT)
    assert model.targets["upsert"].optional == {Change(0, 1)}
    run(model, steps.RefreshUpsert(rebuild=True))
    assert (rows(model, "upsert"), model.targets["upsert"].optional) == ([(0, 1)], set())


def test_other_peoples_changes_survive_an_erasure_and_a_rebuild(model):
    shared = (Change(2, 0), Change(2, 1)), (Change(3, 0), Change(3, 2, is_deletion=True))
    run(model, put(0, 1, 2), steps.Put(shared), UPSERT, steps.Erase(0), steps.RefreshUpsert(rebuild=True))
    assert rows(model, "upsert") == [(2, 1)]
    assert [each.has_content for each in model.master.log] == [True, True, False, False]


def test_erasure_blanks_returning_copies_but_not_later_messages(model):
    run(model, put(0, 1), steps.Publish("relay"), steps.Erase(1), steps.Archive(messages(1, 1)))
    assert [(each.number, each.has_content) for each in model.master.log] == [
        (0, False),
        (0, False),
        (1, True),
    ]
    assert model.forbidden == {3: {Change(0, 1)}}


def test_erasure_completes_after_the_grace_period_and_the_slave(model):
    run(model, put(0, 1), steps.Replicate("slave"), steps.Erase(1, purge=False), steps.Replicate("slave"))
    model.day += 7
    assert run(model, steps.Maintain()).completed == set()
    assert run(model, steps.Replicate("slave"), steps.Maintain()).completed == {3}


def test_expiry_waits_for_targets_and_slaves(model):
    run(model, put(0, 0, 1, 2, 3), APPEND, put(4, 0, 1, 2), steps.Replicate("slave"), put(7, 0, 1, 2), UPSERT)
    run(model, steps.Retention(1))
    assert model.master.start == 3
    run(model, APPEND, steps.Retention(1), steps.ExpireTopic(1), steps.RefreshAppend(rebuild=True))
    assert (model.master.start, model.master.orders_start, len(rows(model, "append"))) == (6, 7, 10)


def test_retention_waits_for_a_group_until_it_is_deleted(model):
    run(model, put(0, 0, 1, 2, 3), steps.Consume(failing=0), put(4, 0, 1, 2, 3, 4), UPSERT)
    run(model, steps.Retention(1, waits=True))
    assert model.master.start == 3
    run(model, steps.DeleteGroup(), steps.Retention(1, waits=True))
    assert model.master.start == 9


def test_failover_loses_unreplicated_messages_and_their_rows(model):
    run(model, put(0, 1), steps.Replicate("slave"), put(1, 1), UPSERT, FAILOVER, put(2, 2))
    assert model.targets["upsert"].needs_rebuild(model.master)
    run(model, steps.TakeOver(("upsert",), ("upsert",)), steps.Replicate("store-0000"))
    assert rows(model, "upsert") == [(0, 1), (2, 2)]
    assert [each.number for each in model.slave.truncated] == [1]


def test_restored_store_archives_again_or_counts_the_loss(model):
    run(model, steps.Archive(messages(0, 1)), steps.Backup("backup"), steps.Archive(messages(1, 1)))
    run(model, steps.Restore(NONE, (), "restored"))
    assert run(model, steps.Archive(messages(3, 1), expiring=messages(2, 1))).lost == 2
    assert [each.number for each in model.master.log] == [0, 3]


def test_sync_archives_again_what_a_failover_lost(model):
    first, second = (steps.Sync((), ((Event(number, 1),),)) for number in range(2))
    run(model, first, steps.Replicate("slave"), second, FAILOVER, put(2, 2))
    run(model, steps.Sync((), (), take_over=True))
    assert [each.number for each in model.master.log] == [0, 2, 1]
    assert rows(model, EVENTS_TABLE) == [(0, 1), (1, 1)]


def test_replay_repeats_only_after_a_kill(model):
    replay = steps.Publish("replay")
    assert run(model, put(0, 1), replay).delivered == [0]
    assert run(model, steps.Replicate("slave"), FAILOVER, steps.Archive(()), replay).delivered == []
    assert run(model, put(1, 1), replace(replay, kill=0.5)).delivered == [1, 1]


def generated(seed, count):
    model = Deployment()
    for step in random_steps(model, seed, count):
        apply(model, step)
        yield step, model


def test_seed_determines_the_run():
    one, same, other = ([step for step, _ in generated(seed, 30)] for seed in (1, 1, 2))
    assert one == same != other


@pytest.mark.parametrize("seed", range(3))
def test_long_run_has_every_operation_and_keeps_the_invariants(seed):
    names = set()
    for step, model in generated(seed, 200):
        names.add(step.name)
        forbidden = {change for day in model.master.completed for change in model.forbidden[day]}
        logged = {change for _, record in model.master.retained() for change in record.remaining}
        owned = {change for target in model.targets_of(model.master).values() for _, change in target.rows}
        assert forbidden & (logged | owned) == set()
        keys = [
            change.key for target in model.targets.values() if target.is_upsert for _, change in target.rows
        ]
        assert len(keys) == len(set(keys))
        feed = model.targets.get({FEED: FEED, "sync": DEBEZIUM_FEED}.get(step.name))
        if feed and not feed.has_lost_messages:
            assert feed.differing_tables(model.master) == set()
    assert names == {each.name for each in steps.OPERATIONS}


def test_operations_share_state_if_one_writes_it():
    assert share_state(steps.Put, steps.Publish)
    assert share_state(steps.Publish, steps.Put)
    assert not share_state(steps.RefreshAppend, steps.Backup)


def test_run_covers_pairs_in_order():
    assert coverage(1, "put backup! maintain") == {
        "put, then backup",
        "put, then maintain",
        "backup, then maintain",
        "backup is killed",
    }


@pytest.mark.parametrize("script", ["put redrive", "put promote", "put change_schema!"])
def test_step_without_effect_is_rejected(script):
    with pytest.raises(ValueError, match="Step 2"):
        coverage(1, script)
