"""Names and settings that would damage a table or overflow the clock are rejected."""

from collections.abc import Callable
from pathlib import Path

import pytest

from tests.conftest import JobRun
from tests.harness import START_MS, StoreHarness


@pytest.mark.parametrize("group", ["", "__HIVE_DEFAULT_PARTITION__", "a/b=c"])
def test_reset_offsets_rejects_invalid_names(harness: Callable[..., StoreHarness], group: str) -> None:
    one = harness()
    one.put(START_MS, {"topic": "T"})
    one.job("dispatch", START_MS)
    done = one.run("reset_offsets", START_MS, "--group", group, "--topic", "T", "--skip-accumulation")
    assert done.exit_status == 2, done
    assert one.store.consumer_offsets.where("`group` is null").count() == 0


@pytest.mark.parametrize("levels", ["99999999999999999999d", "106751991167d"])
def test_excessive_delay_levels_are_rejected(
    commitlake: Callable[..., JobRun], tmp_path: Path, levels: str
) -> None:
    made = commitlake(
        "create_store", "--store", tmp_path / "s", "--quiet", "--set", f"messageDelayLevel={levels}"
    )
    assert made.exit_status == 2, made
