"""A short, deterministic run of each fuzz target."""

import pytest

from tests.fuzz.engine import Campaign, FuzzTarget
from tests.fuzz.targets import TARGETS


@pytest.mark.parametrize("name", TARGETS)
def test_mutated_inputs_cause_no_crash_or_hang(name):
    campaign = Campaign(TARGETS[name]())
    for case in range(300):
        campaign.run(case)
    assert campaign.findings == {}
    assert campaign.rejected < campaign.executions


def test_crash_is_reported():
    campaign = Campaign(FuzzTarget(lambda *_: 1 / 0, [("seed", b"a")], [b"b"]))
    campaign.run(0)
    assert [location.split()[0] for location in campaign.findings] == ["ZeroDivisionError"]
