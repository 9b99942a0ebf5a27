"""A promotion leaves one master, and loses nothing unless the user accepts the loss."""

import shutil
from pathlib import Path

import pytest

from commitlake.pipelines.replication.replicate import promote as promoting
from commitlake.pipelines.storage.store.role import follows, is_slave
from tests.harness import START_MS, StoreHarness
from tests.replication.replicate.conftest import Split
from tests.replication.replicate.failures import unreadable_rest
from tests.replication.replicate.test_lost_parts import give_up
from tests.replication.replicate.test_promote import promote

pytestmark = pytest.mark.slow


def assert_refused(slave: StoreHarness) -> None:
    assert promote(slave, exit_status=2)["error_code"] == "PROMOTION_WOULD_LOSE"
    assert is_slave(slave.store.snapshot())


@pytest.mark.parametrize("options", [(), ("--accept-loss",)])
def test_reachable_master_is_fenced_and_copied(pair: Split, options: tuple[str, ...]) -> None:
    old, new = pair
    old.put(START_MS, {"topic": "T", "body": "newer"})
    assert "not fenced" not in new.job("promote", START_MS, *options).stderr
    assert new.bodies() == ["b", "newer"]
    assert old.run("send", START_MS, "--topic", "T", "late").result["error_code"] == "STORE_IS_SLAVE"


def test_unreachable_master_needs_consent(pair: Split) -> None:
    old, new = pair
    shutil.rmtree(old.store.uri)
    assert_refused(new)
    assert promote(new, "--accept-loss")["epoch"] == 2


def test_failed_copy_can_be_retried(pair: Split) -> None:
    old, new = pair
    old.put(START_MS, {"topic": "T", "body": "newer"})
    with unreadable_rest():
        assert_refused(new)
    promote(new)
    assert new.bodies() == ["b", "newer"]


def test_master_that_cannot_be_fenced_needs_consent(pair: Split, monkeypatch: pytest.MonkeyPatch) -> None:
    def read_only(*_: object) -> None:
        raise OSError("Read-only file system")

    _, new = pair
    monkeypatch.setattr(promoting, "commit", read_only)
    assert_refused(new)
    assert "is not fenced" in new.job("promote", START_MS, "--accept-loss").stderr
    assert not is_slave(new.store.snapshot())


def test_copy_of_a_slave_leaves_the_master_alone(pair: Split) -> None:
    old, new = pair
    drill = new.copied("drill")
    assert_refused(drill)
    promote(drill, "--accept-loss")
    assert not is_slave(old.store.snapshot())


def test_slave_that_has_lost_messages_needs_consent(pair: Split) -> None:
    old, new = pair
    old.put(START_MS, {"topic": "T", "body": "later"})
    new.job("replicate", START_MS)
    give_up(new, "b")
    assert_refused(new)
    assert not is_slave(old.store.snapshot())


def test_diverged_master_is_fenced_with_consent(pair: Split, tmp_path: Path) -> None:
    old, new = pair
    shutil.copytree(old.store.uri, tmp_path / "earlier")
    old.put(START_MS, {"topic": "T", "body": "replicated"})
    new.job("replicate", START_MS)
    shutil.rmtree(old.store.uri)
    shutil.copytree(tmp_path / "earlier", old.store.uri)
    old.put(START_MS, {"topic": "T", "body": "another"}, {"topic": "T", "body": "and more"})
    assert promote(new, exit_status=2)["error_code"] == "LOG_DIVERGED"
    promote(new, "--accept-loss")
    assert new.bodies() == ["b", "replicated"]
    assert follows(old.store.snapshot(), new.store.uri)
