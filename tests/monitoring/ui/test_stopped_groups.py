"""Pauses, holds and filters in the report and the message browser, in Chromium and against a real store."""

import shlex
import shutil
from collections.abc import Iterator

import pytest

from commitlake import Store
from commitlake.jobs.launch.live_page import LivePage
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.formatting import moment
from commitlake.pipelines.monitoring.report.operation import render_report
from commitlake.pipelines.monitoring.report.stops import read_stops
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.routes import search_routes
from commitlake.schemas import CONSUMER_OFFSETS
from tests.conftest import run_job
from tests.harness import START_MS, StoreHarness
from tests.monitoring.ui.test_browser import ACCEPT, follow, page, search, texts

__all__ = ["page"]
pytestmark = pytest.mark.slow

NOW_MS = START_MS + 2 * 3_600_000
HELD = f"held until {moment(NOW_MS + 600_000)} UTC"


@pytest.fixture(scope="module")
def shop(spark, store_template, tmp_path_factory) -> Store:
    """Group billing is paused and group mail is held, each two hours behind."""
    directory = tmp_path_factory.mktemp("stopped")
    store = Store(spark, shutil.copytree(store_template(), directory / "the <i>shop"))
    harness = StoreHarness(lambda *arguments: run_job([*map(str, arguments)]), store, directory)
    harness.put(START_MS, {"topic": "Orders", "keys": "unpaid"}, {"topic": "Mail", "keys": "letter"})
    harness.job("consume", START_MS, "--group", "billing", "--topic", "Orders", "--filter", "paid", *ACCEPT)
    harness.job("topics", START_MS, "update-group", "billing", "--no-consume-enable")
    harness.put(START_MS, {"topic": "Orders", "keys": "paid", "tags": "paid"})
    harness.job("dispatch", START_MS)
    holding = ("--listener", "tests.monitoring.report.accepting:hold", "--from", "first")
    harness.job("consume", NOW_MS, "--group", "mail", "--topic", "Mail", *holding)
    return store


@pytest.fixture(scope="module")
def address(shop) -> Iterator[str]:
    run = Run("ui", shop.uri, NOW_MS, quiet=True)
    with LivePage(0, search_routes(run, ActiveSearches()), lambda: NOW_MS) as live:
        live.show(render_report(run, None, None, live.next_version).html)
        yield live.address


def commands(page, selector: str) -> list[list[str]]:
    return [shlex.split(line) for line in texts(page, f"{selector} .command")]


def resume(shop) -> list[str]:
    return ["commitlake", "topics", "update-group", "billing", "--consume-enable", "--store", shop.uri]


def test_report_names_each_stop_and_its_command(page, shop):
    page.goto("/")
    page.wait_for_selector("body.ready")
    warnings = page.locator(".attention").inner_text()
    assert "Group billing is 2 h behind on Orders, and is paused." in warnings
    assert f"Group mail is 2 h behind on Mail, and is {HELD}." in warnings
    assert "consumers run" not in warnings
    assert commands(page, ".attention") == commands(page, "#groups-1")
    assert [command[1] for command in commands(page, ".attention")] == ["topics", "reset_offsets"]
    assert commands(page, ".attention")[0] == resume(shop)
    lag = zip(texts(page, "#groups-2 td:nth-child(2)"), texts(page, "#groups-2 td:nth-child(3)"), strict=True)
    assert dict(lag) == {"billing": "paused", "mail": HELD}
    assert page.evaluate("document.documentElement.scrollWidth") == page.viewport_size["width"]
    assert page.locator("main i").count() == 0


@pytest.mark.parametrize(
    ("key", "group", "label", "job"),
    [("paid", "billing", "paused", "topics"), ("letter", "mail", HELD, "reset_offsets")],
)
def test_waiting_message_names_the_stop_and_its_command(page, key, group, label, job):
    search(page, key=key)
    assert (texts(page, ".state"), texts(page, ".stop")) == (["Waiting"], [f"{group} is {label}"])
    follow(page, "#results a")
    assert texts(page, "#groups .stop") == [f"group {label}"]
    assert [command[1] for command in commands(page, "#status")] == [job]


def test_search_in_a_paused_group_names_its_command(page, shop):
    search(page, topic="Orders", group="billing", view="unread")
    assert commands(page, "#results") == [resume(shop)]


def test_badge_of_a_message_that_every_group_filters_out_agrees_with_the_filter(page):
    assert search(page, key="unpaid") == [("Orders", "Filtered out")]
    assert texts(page, ".stop") == []
    assert search(page, topic="Orders", state="filtered_out") == [("Orders", "Filtered out")]
    assert search(page, topic="Orders", state="stored") == []


def test_commands_end_the_stops_and_move_no_offset(spark, shop, tmp_path):
    def offsets() -> set[tuple]:
        rows = copy.snapshot().rows(CONSUMER_OFFSETS)
        return {(row.group, row.topic, row.queue_id, row.next_offset) for row in rows}

    copy = Store(spark, shutil.copytree(shop.uri.removeprefix("file:"), tmp_path / "store"))
    before, stops = offsets(), read_stops(copy.snapshot(), NOW_MS)
    assert list(stops) == ["billing", "mail"]
    for stop in stops.values():
        for command in stop.commands:
            assert run_job(shlex.split(command)[1:]).exit_status == 0
    assert (read_stops(copy.snapshot(), NOW_MS), offsets()) == ({}, before)
