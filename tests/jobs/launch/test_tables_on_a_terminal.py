"""Control characters in names and values never reach the terminal."""

import pytest

from commitlake.jobs.launch.findings import show_findings
from commitlake.jobs.launch.listings import list_groups, list_settings
from commitlake.jobs.launch.output import Output
from commitlake.pipelines.maintenance.validate.expectations import Finding
from commitlake.pipelines.maintenance.validate.invariant import Invariant
from commitlake.pipelines.storage.metadata.groups import SubscriptionGroupConfig
from commitlake.pipelines.storage.rocketmq.settings import Settings

ODD, AS_SHOWN = "or\x1b[31mders\u202e[/a]", "or\\x1b[31mders\\u202e[/a]"


def test_findings_table(capsys: pytest.CaptureFixture[str]) -> None:
    found = Finding("log", Invariant("complaint", "it holds", "critical"), 1, 1, (ODD,))
    show_findings([found], Output.table, quiet=False)
    expect_shown(capsys)


def test_settings_table(capsys: pytest.CaptureFixture[str]) -> None:
    list_settings(Settings.of({"brokerName": ODD}), ["brokerName"], Output.table, quiet=False)
    expect_shown(capsys)


def test_groups_table(capsys: pytest.CaptureFixture[str]) -> None:
    list_groups([SubscriptionGroupConfig(ODD)], Output.table, quiet=False)
    expect_shown(capsys)


def expect_shown(capsys: pytest.CaptureFixture[str]) -> None:
    printed = capsys.readouterr().err
    assert AS_SHOWN in printed
    assert not {"\x1b", "\u202e"} & {*printed}
