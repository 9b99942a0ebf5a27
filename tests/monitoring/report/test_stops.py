"""The advice for paused and held groups, without Spark."""

import pytest
from pyspark.sql import Row

from commitlake.pipelines.monitoring.report.overview import sections
from commitlake.pipelines.monitoring.report.readers import GROUPS_NAMED
from commitlake.pipelines.monitoring.report.stops import describe_stop
from commitlake.pipelines.reading.query.holds import HELD, PAUSED, GroupState
from tests.monitoring.report.page_rows import FULL, NOW, found

pytestmark = pytest.mark.quick

RESET = "commitlake reset_offsets --group g --topic T --queue-id 1 --to-offset 7 --store s"


@pytest.mark.parametrize(
    ("topic", "positions", "commands"),
    [("T", [7], [RESET]), ("T", [], []), ("T", [7, 9], []), ("%RETRY%g", [7], [])],
    ids=["one position", "no position", "broadcasting", "retry queue"],
)
def test_hold_has_a_command_only_if_it_moves_no_position(topic, positions, commands):
    offsets = [Row(topic=topic, queue_id=1, next_offset=each) for each in positions]
    assert list(describe_stop("s", "g", GroupState(HELD, NOW), [(topic, 1)], offsets).commands) == commands


def test_only_groups_that_may_run_are_blamed_on_their_consumers():
    names = [f"tenant-{number}" for number in range(GROUPS_NAMED + 2)]
    lag = [FULL["lag"][0] | {"group": name} for name in ("running", *names)]
    stops = {name: describe_stop("s", name, GroupState(PAUSED)) for name in names}
    (groups,) = (
        each for each in sections(found(FULL | {"lag": lag}), NOW, (), stops) if each.anchor == "groups"
    )
    running, *advised, others = groups.warnings
    assert ("running" in running, "tenant" in running) == (True, False)
    assert [each.commands for each in advised] == [stops[name].commands for name in names[:GROUPS_NAMED]]
    assert ", ".join(names[GROUPS_NAMED:]) in others
    assert [row["group"] for row in groups.tables[0].rows] == names
