"""A short, deterministic run of each fuzz target."""

import pytest

from tests.fuzz.engine import Campaign, FuzzTarget
from tests.fuzz.targets import TARGETS

# A segment tail shorter than a record header, and an unclosed string of escaped quotes.
REGRESSIONS = {"broker_records": [375], "broker_config": [153_074]}


@pytest.mark.parametrize("name", TARGETS)
def test_mutated_inputs_cause_no_crash_or_hang(name):
    campaign = Campaign(TARGETS[name]())
    for case in (*range(300), *REGRESSIONS.get(name, ())):
        campaign.run(case)
    assert campaign.findings == {}
    assert campaign.rejected < campaign.executions


def test_crash_is_reported():
    campaign = Campaign(FuzzTarget(lambda *_: 1 / 0, [("seed", b"a")], [b"b"]))
    campaign.run(0)
    assert [location.split()[0] for location in campaign.findings] == ["ZeroDivisionError"]
