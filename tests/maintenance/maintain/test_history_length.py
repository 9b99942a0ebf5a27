"""Without `historyReservedTime`, the history is a week, shortened to a number of versions."""

import pytest

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.maintenance.maintain import history_length
from commitlake.pipelines.maintenance.maintain.checkpoints import write_checkpoint
from commitlake.pipelines.maintenance.maintain.history_length import (
    MAX_VERSIONS,
    WEEK_SECONDS,
    CommitTimes,
    fit_history,
    fitted_seconds,
)
from commitlake.pipelines.monitoring.doctor.store import history as doctors_history
from commitlake.pipelines.storage.store.history import kept_seconds
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.workflows.housekeeping import housekeeping_afterwards
from commitlake.schemas import CUTS
from tests.histories import HOUR_MS, in_hours
from tests.maintenance.maintain.test_history import backdate, data_files, replace_rows

NOW_MS = 10**12
HOUR = 3_600


def steady(per_hour, hours, kept_hours=None, idle_hours=0):
    """A table that has had commits at a steady rate, and has deleted those that are older than `kept_hours`."""
    newest = round(per_hour * hours)

    def written_ms(version):
        age_hours = idle_hours + (newest - version) / per_hour
        return (
            None if kept_hours is not None and age_hours > kept_hours else round(NOW_MS - age_hours * HOUR_MS)
        )

    return CommitTimes(newest, written_ms)


@pytest.mark.parametrize(
    ("tables", "current_hours", "expected_hours"),
    [
        pytest.param([steady(5, 10_000)], 168, 168, id="a few commits an hour"),
        pytest.param([steady(3_800, 3)] * 3, 168, 168, id="a young shop"),
        pytest.param([steady(3_800, 4)] * 3, 168, 3.16, id="the shop"),
        pytest.param([steady(3_800, 200, kept_hours=3.2)] * 3, 3.16, 3.16, id="steady"),
        pytest.param([steady(4_100, 200, kept_hours=3.2)] * 3, 3.16, 3.16, id="a little busier"),
        pytest.param([steady(7_600, 200, kept_hours=3.2)] * 3, 3.16, 1.58, id="twice as busy"),
        pytest.param([steady(1_900, 200, kept_hours=3.2)] * 3, 3.16, 6.32, id="half as busy"),
        pytest.param([steady(100_000, 5)], 168, 1, id="never below an hour"),
        pytest.param([steady(3_800, 200, kept_hours=30, idle_hours=24)] * 3, 3.16, 27.16, id="stopped"),
        pytest.param([steady(5, 10_000, kept_hours=4)], 3.16, 168, id="quiet again"),
        pytest.param([steady(6_000, 100, kept_hours=0.02)], 168, 168, id="a burst after an erasure"),
        pytest.param([steady(5, 10_000)], 720, 168, id="a longer setting was removed"),
    ],
)
def test_length_follows_the_rate_of_commits(tables, current_hours, expected_hours):
    fitted = fitted_seconds(tables, round(current_hours * HOUR), NOW_MS)
    assert fitted / HOUR == pytest.approx(expected_hours, abs=0.01)


def test_running_shop_stays_within_the_limit_and_seldom_changes_the_length():
    per_minute, seconds, first, lengths = 190, WEEK_SECONDS, 0, set()
    for minute in range(0, 48 * 60, 2):
        table = CommitTimes(
            minute * per_minute,
            lambda each, first=first: None if each < first else each * 60_000 // per_minute,
        )
        seconds = fitted_seconds([table], seconds, minute * 60_000)
        first = max(first, (minute * 60 - seconds) * per_minute // 60)
        lengths.add(seconds)
        assert table.newest - first <= MAX_VERSIONS
    assert sorted(round(each / HOUR) for each in lengths) == [3, 168]


@pytest.fixture
def busy_store(store, monkeypatch):
    """A store without settings whose four commits exceed the limit. The first three are two hours old."""
    monkeypatch.setattr(history_length, "MAX_VERSIONS", 3)
    replace_rows(store, 1, 2, 3)
    write_checkpoint(store, CUTS, 1)
    backdate(store, CUTS, range(3), hours=2)
    return store


@pytest.mark.slow
def test_running_job_shortens_the_history_of_a_busy_store(busy_store):
    with housekeeping_afterwards(Run("job", busy_store.uri), maintains=False):
        replace_rows(busy_store, 4)
    assert (len(data_files(busy_store)), round(kept_seconds(busy_store) / HOUR)) == (3, 2)
    assert "2 h" in doctors_history(busy_store).found


@pytest.mark.slow
def test_maintain_shortens_the_history_and_a_quiet_store_gets_its_week_back(busy_store, monkeypatch):
    Store(busy_store.spark, busy_store.uri).maintain()
    assert len(data_files(busy_store)) == 2
    monkeypatch.setattr(history_length, "MAX_VERSIONS", MAX_VERSIONS)
    assert (fit_history(busy_store, in_hours(0)), kept_seconds(busy_store)) == (None, None)


@pytest.mark.slow
def test_setting_wins(busy_store):
    Store(busy_store.spark, busy_store.uri).change_settings({"historyReservedTime": 168})
    assert fit_history(StoreTables(busy_store.spark, busy_store.uri), in_hours(0)) == WEEK_SECONDS
