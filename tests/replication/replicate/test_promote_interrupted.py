"""Killed and repeated promotions resume."""

import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from commitlake.pipelines.storage.store.role import is_slave, settings_now
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.failures import fail_over
from tests.replication.replicate.test_promote import promote
from tests.replication.replicate.test_replicate import replicate, slave_of


@pytest.mark.slow
def test_promoted_slave_takes_the_master_role_after_a_killed_run(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = harness(brokerRole="SYNC_MASTER", minInSyncReplicas="2")
    new = slave_of(old, tmp_path / "new")
    for step in ("_plan_master", "_plan_no_master"):
        with monkeypatch.context() as killed:
            killed.setattr(
                f"commitlake.pipelines.replication.replicate.promote.{step}", lambda *_, **__: sys.exit(9)
            )
            promote(new, exit_status=9)
    replicate(old.store.uri, new.store.uri)  # whose row the killed one has left
    old.job("promote", START_MS, "--old-master", new.store.uri)
    replicate(new.store.uri, old.store.uri)
    promote(new, "--old-master", old.store.uri)
    assert settings_now(new.store.snapshot())["brokerRole"] == "SYNC_MASTER"
    assert new.store.replicas.count() == 0
    rejected = new.run("put_messages", START_MS, "--input", new.input({"topic": "T", "body": "alone"}))
    assert rejected.exit_status == 1
    assert "IN_SYNC_REPLICAS_NOT_ENOUGH" in rejected.stderr


@pytest.mark.slow
def test_killed_promotion_with_an_explicit_epoch_resumes(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = harness()
    old.put(START_MS, {"topic": "T"})
    new = slave_of(old, tmp_path / "new")
    number = ("--epoch", 5)
    with monkeypatch.context() as killed:
        killed.setattr(
            "commitlake.pipelines.replication.replicate.promote._plan_no_replicas", lambda *_: sys.exit(9)
        )
        promote(new, *number, exit_status=9)
    assert promote(new, *number)["epoch"] == 5
    assert not is_slave(new.store.snapshot())


@pytest.mark.slow
def test_promotion_killed_after_detaching_fences_only_its_old_master(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old, other, empty = harness(), harness(), harness()
    old.put(START_MS, {"topic": "T", "body": "both"})
    other.put(START_MS, {"topic": "T", "body": "unrelated"})
    new = slave_of(old, tmp_path / "new")
    old.put(START_MS, {"topic": "T", "body": "not copied"})
    with monkeypatch.context() as killed:
        killed.setattr(
            "commitlake.pipelines.replication.replicate.promote._plan_epoch", lambda *_a, **_k: sys.exit(9)
        )
        fail_over(new, START_MS, exit_status=9)
    for unrelated in (other, empty):
        rejected = new.run("promote", START_MS, "--old-master", unrelated.store.uri)
        assert rejected.exit_status == 2
        assert "it never was its master" in rejected.stderr
        assert not is_slave(unrelated.store.snapshot())
    promoted = new.run("promote", START_MS, "--old-master", old.store.uri)
    assert promoted.exit_status == 0, promoted.stderr
    lacking = old.rows()[1]
    assert f"has {lacking.size_bytes} bytes from byte {lacking.physical_offset} on" in promoted.stderr


@pytest.mark.slow
def test_repeated_promotion_reports_an_unfenced_old_master(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = harness()
    old.put(START_MS, {"topic": "T"})
    new = slave_of(old, tmp_path / "new")
    with monkeypatch.context() as killed:
        killed.setattr(
            "commitlake.pipelines.replication.replicate.promote._plan_epoch", lambda *_a, **_k: sys.exit(9)
        )
        fail_over(new, START_MS, exit_status=9)
    again = new.run("promote", START_MS)
    assert again.exit_status == 0
    assert f"the old master at {old.store.uri} is not fenced" in again.stderr


@pytest.mark.slow
def test_reading_from_a_half_promoted_store_reports_the_promotion(
    harness: Callable[..., StoreHarness], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    old = harness()
    old.put(START_MS, {"topic": "T"})
    new = slave_of(old, tmp_path / "new")
    promotion = ("promote", START_MS, "--old-master", old.store.uri)
    with monkeypatch.context() as killed:
        killed.setattr(
            "commitlake.pipelines.replication.replicate.promote._plan_detach", lambda *_: sys.exit(9)
        )
        new.job(*promotion, exit_status=9)
    rejected = new.job("query", START_MS, "topic-status", "--replica", "master", exit_status=2)
    assert f"`commitlake promote --store {new.store.uri} --old-master {old.store.uri}`" in rejected.stderr
    new.job(*promotion)
    new.job("query", START_MS, "topic-status", "--replica", "master")
