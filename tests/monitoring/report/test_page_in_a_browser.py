"""The report in a real browser: offline, in both themes and at phone width."""

import os
import re
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Browser, Page, expect, sync_playwright

from commitlake.jobs.launch.live_page import LivePage
from scripts.picture_report import chromium, open_page, take_pictures
from tests.conftest import PROJECT
from tests.monitoring.report.page_rows import EMPTY, FULL, NASTY, NOW
from tests.monitoring.report.test_page import page_of
from tests.prerequisites import install

pytestmark = pytest.mark.slow
PHONE = {"width": 375, "height": 800}


@pytest.fixture(scope="module")
def browser() -> Iterator[Browser]:
    install("chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium(), args=["--no-sandbox"])
        yield browser
        browser.close()


@pytest.fixture(scope="module")
def file(tmp_path_factory) -> Path:
    page = tmp_path_factory.mktemp("page") / "page.html"
    page.write_text(page_of(FULL), encoding="utf-8")
    return page


@pytest.fixture
def page(browser, file) -> Iterator[Page]:
    shown = browser.new_page()
    shown.said, shown.asked = [], []
    shown.on("console", lambda message: shown.said.append(message.text))
    shown.on("pageerror", lambda error: shown.said.append(str(error)))
    shown.on("dialog", lambda dialog: (shown.said.append(dialog.message), dialog.dismiss()))
    shown.on("request", lambda request: shown.asked.append(request.url))
    open_page(shown, file)
    yield shown
    shown.close()


def first_cells(page: Page, table: str) -> list[str]:
    return page.locator(f"#{table} tbody tr td:first-child").all_inner_texts()


def test_charts_render_offline_without_console_errors(page, file):
    drawn = page.locator("figure .chart svg")
    assert drawn.count() == page.locator("figure").count() == 7
    # As many bars as there are buckets, and each can be seen.
    bars = page.locator("#throughput figure >> nth=0 >> css=g.mark-rect path")
    assert bars.count() == len(FULL["throughput"])
    assert all(
        box is not None and box["height"] > 1 for box in (bars.nth(n).bounding_box() for n in range(5))
    )
    assert page.said == []
    assert [url for url in page.asked if not url.startswith(("blob:", "data:"))] == [file.as_uri()]


def test_tables_sort_numerically_and_filter(page):
    assert first_cells(page, "topics-1")[:2] == [NASTY, "topic-38"]
    messages = page.locator("#topics-1 th", has_text="Messages")
    # A click is answered a moment later: expect() looks again until its time is over.
    cells = page.locator("#topics-1 tbody tr td:first-child")
    messages.click()
    expect(cells.first).to_have_text("topic-1")
    assert first_cells(page, "topics-1")[:3] == ["topic-1", "topic-2", "topic-3"]
    messages.click()
    expect(cells.first).to_have_text(NASTY)
    assert first_cells(page, "topics-1")[:3] == [NASTY, "topic-38", "topic-37"]
    page.locator("#topics .dt-search input").fill("topic-7")
    expect(cells).to_have_text(["topic-7"])
    page.locator("#topics .dt-search input").fill("no such topic")
    expect(page.locator("#topics-1")).to_contain_text("No row matches")
    assert page.said == []


def test_system_topics_are_hidden_until_opened(page):
    system = page.locator("#topics-2 td", has_text="SCHEDULE_TOPIC_XXXX")
    expect(system).to_be_hidden()
    page.get_by_text("System topics (1)").click()
    expect(system).to_be_visible()


def test_figure_links_to_its_sql(page):
    assert not page.locator("#sql-log").is_visible()
    page.locator("a.tile", has_text="Segments").click()
    page.locator("#sql-log").wait_for(state="visible")
    assert "count(DISTINCT segment)" in page.locator("#sql-log").inner_text()


def test_page_fits_a_phone_screen(browser, file):
    shown = browser.new_page(viewport=PHONE)
    open_page(shown, file)
    assert shown.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
    shown.locator("details.queries >> nth=0").click()
    shown.locator("td.code summary >> nth=0").click()
    assert shown.evaluate("document.documentElement.scrollWidth") == PHONE["width"]
    shown.close()


@pytest.mark.nightly
def test_light_and_dark_themes_differ(browser, file, tmp_path):
    light, dark = take_pictures(browser, file, tmp_path)
    assert light.stat().st_size < 300_000 > dark.stat().st_size
    shown = browser.new_page(color_scheme="light")
    open_page(shown, file)

    def colours() -> tuple[str, ...]:
        return tuple(
            shown.evaluate(f"getComputedStyle(document.querySelector({element!r})).{style}")
            for element, style in (
                ("body", "backgroundColor"),
                ("body", "color"),
                ("#throughput g.mark-rect path", "fill"),
                ("#topics-1 td", "color"),
            )
        )

    by_day = colours()
    shown.emulate_media(color_scheme="dark")
    by_night = colours()
    assert all(one != other for one, other in zip(by_day, by_night, strict=True))
    shown.close()


def test_lag_is_on_a_phones_screen(page):
    page.set_viewport_size(PHONE)
    assert first_cells(page, "groups-1")[0] == "120"
    box = page.locator("#groups-1 tbody td").first.bounding_box()
    assert box["x"] + box["width"] < PHONE["width"]


def test_refresh_waits_for_typing_and_keeps_sections_open(browser):
    with LivePage(0) as live:
        live.show(page_of(FULL, live.next_version))
        shown = browser.new_page()
        shown.goto(live.address)
        shown.wait_for_selector("body.ready")
        shown.locator("summary:has-text('System topics')").click()
        shown.locator("#topics input").first.fill("topic-3")
        live.show(page_of(FULL, live.next_version))
        expect(shown.locator("#live")).to_contain_text("paused", timeout=60_000)
        assert shown.locator("body").get_attribute("data-version") == "1"
        shown.locator("#topics input").first.blur()
        shown.wait_for_selector("body.ready[data-version='2']")
        assert shown.locator("#topics-2").is_visible()
        assert shown.locator("#topics input").first.input_value() == "topic-3"
        shown.close()


@pytest.mark.parametrize(
    ("messages", "ticks"),
    [(1, "0 1"), (2, "0 1 2"), (3, "0 1 2 3"), (4, "0 1 2 3 4"), (40, "0 10 20 30 40")],
)
def test_count_axes_have_whole_numbers(browser, tmp_path, messages, ticks):
    rows = FULL | {
        "throughput": [FULL["throughput"][0] | {"messages": messages}],
        "topics": [FULL["topics"][0] | {"messages": messages}],
        "lag": [FULL["lag"][0] | {"lag": messages}],
        "scheduled": [FULL["scheduled"][0] | {"messages": messages}],
        "halves": [FULL["halves"][0] | {"messages": messages}],
    }
    (tmp_path / "page.html").write_text(page_of(rows), encoding="utf-8")
    with browser.new_page() as shown:
        open_page(shown, tmp_path / "page.html")
        axes = shown.locator("g.role-axis[aria-label*='messages']").all()
        labels = [" ".join(axis.locator(".role-axis-label text").all_text_contents()) for axis in axes]
    assert labels == [ticks] * 5


def test_failed_refresh_is_in_view_with_the_age_of_the_numbers(browser):
    with browser.new_page(viewport=PHONE) as shown:
        with LivePage(0, clock=lambda: NOW + 600_000) as live:
            live.show(page_of(EMPTY, live.next_version))
            shown.goto(live.address)
            shown.wait_for_selector("#live.live")
            expect(shown.locator("#stale")).to_be_hidden()
            shown.locator("footer").scroll_into_view_if_needed()
            live.show_failure(NASTY)
            shown.wait_for_selector("#live.failed")
            expect(shown.locator("#stale")).to_be_in_viewport(ratio=1)
            assert NASTY in shown.get_by_role("alert").inner_text()
            assert "10 min old" in shown.locator("#stale").inner_text()
            live.show(page_of(EMPTY, live.next_version))
            shown.wait_for_selector("body[data-version='2'] #live.live")
            expect(shown.locator("#stale")).to_be_hidden()
        shown.wait_for_selector("#live.stopped")
        assert "10 min old" in shown.locator("#stale").inner_text()


def test_refresh_keeps_the_scroll_positions(browser):
    def position(selector: str) -> tuple[float, float]:
        box = shown.locator(selector).first.bounding_box()
        return box["x"], box["y"]

    with LivePage(0) as live, browser.new_page(viewport=PHONE, reduced_motion="reduce") as shown:
        live.show(page_of(FULL, live.next_version))
        shown.goto(live.address)
        shown.wait_for_selector("body.ready")
        shown.locator("#throughput a.ask").first.click()
        expect(shown.locator("#sql-throughput")).to_be_in_viewport()
        shown.locator("#sql-throughput pre").evaluate("code => code.scrollTo(60, 0)")
        cell = "#groups-1 tbody td:last-child"
        shown.locator(cell).first.evaluate("cell => cell.scrollIntoView()")
        before = position(cell)
        assert position("#groups-1")[0] < 0
        # The second refresh also removes a warning and rows above the table.
        for rows in (FULL, FULL | {"undispatched": EMPTY["undispatched"], "topics": FULL["topics"][:2]}):
            live.show(page_of(rows, live.next_version))
            shown.wait_for_selector(f"body.ready[data-version='{live.shown}']")
            assert position(cell) == pytest.approx(before, abs=2)
            assert shown.locator("#sql-throughput pre").evaluate("code => code.scrollLeft") == 60


@pytest.mark.nightly
def test_live_page_reloads_reports_a_lost_store_and_stops_on_ctrl_c(browser, store):
    command = [
        sys.executable,
        "-c",
        "from commitlake.jobs.launch.cli import main; main()",
        "ui",
        "--store",
        store.uri,
    ]
    environment = {**os.environ, "PYTHONPATH": str(PROJECT)}
    watching = subprocess.Popen(
        [*command, "--every", "1"], stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True, env=environment
    )
    try:
        address = next(
            line.split()[1] for line in watching.stderr if line.startswith("serving http://127.0.0.1:")
        )
        shown = browser.new_page()
        said: list[str] = []
        shown.on("console", lambda message: said.append(message.text))
        searched = shown.request.get(address.replace("?", "search?key=none&"), timeout=120_000)
        assert (searched.status, 'id="results"' in searched.text()) == (200, True)
        shown.goto(address)
        assert shown.locator("#building").is_visible()
        shown.wait_for_selector("body.ready", timeout=180_000)
        first = shown.locator("body").get_attribute("data-version")
        # Not by a function: the page forbids code from outside.
        shown.wait_for_selector(f"body.ready:not([data-version='{first}'])", timeout=180_000)
        assert said == []
        directory = Path(store.uri.removeprefix("file:"))
        directory.rename(directory.with_name("renamed"))
        shown.wait_for_selector("#live.failed", timeout=180_000)
        expect(shown.locator("#stale")).to_contain_text(
            re.compile(r"The refresh has failed: .+ \d+ (s|min) old")
        )
        watching.send_signal(signal.SIGINT)
        out, _ = watching.communicate(timeout=60)
        shown.wait_for_selector("#live.stopped", timeout=30_000)
    finally:
        watching.kill()
    assert watching.returncode == 0
    assert '"status": "ok"' in out.splitlines()[-1]
