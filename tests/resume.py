"""A pytest plugin through which the release check runs each test once.

With `--resume-in DIRECTORY`, it leaves out the test ids in `skip.json` there, and writes those that passed to `passed.json`.
"""

import json
from pathlib import Path

import pytest


def pytest_addoption(parser: pytest.Parser) -> None:
    parser.addoption("--resume-in", type=Path, help="the directory of skip.json and passed.json")


def pytest_configure(config: pytest.Config) -> None:
    if directory := config.getoption("--resume-in"):
        config.pluginmanager.register(ResumedRun(directory))


class ResumedRun:
    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._ended: set[str] = set()
        self._failed: set[str] = set()

    # Before `--shard`, which then divides only the tests that are left.
    @pytest.hookimpl(tryfirst=True)
    def pytest_collection_modifyitems(self, config: pytest.Config, items: list[pytest.Item]) -> None:
        skipped = set(json.loads((self._directory / "skip.json").read_text()))
        config.hook.pytest_deselected(items=[item for item in items if item.nodeid in skipped])
        items[:] = [item for item in items if item.nodeid not in skipped]

    def pytest_runtest_logreport(self, report: pytest.TestReport) -> None:
        if report.failed:
            self._failed.add(report.nodeid)
        if report.when == "teardown":
            self._ended.add(report.nodeid)

    def pytest_sessionfinish(self, session: pytest.Session) -> None:
        if hasattr(session.config, "workerinput"):  # the controller gets every worker's reports
            return
        (self._directory / "passed.json").write_text(json.dumps(sorted(self._ended - self._failed)))
        if session.exitstatus == pytest.ExitCode.NO_TESTS_COLLECTED:
            session.exitstatus = pytest.ExitCode.OK
