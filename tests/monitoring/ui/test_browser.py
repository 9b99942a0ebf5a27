"""Message search in Chromium, against a real store and server."""

import shutil
from collections.abc import Iterator

import pytest
from playwright.sync_api import Page, sync_playwright

from commitlake import Store
from commitlake.jobs.launch.live_page import LivePage
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.results import PAGE_SIZE
from commitlake.pipelines.monitoring.ui.routes import search_routes
from scripts.picture_report import chromium
from tests.conftest import run_job
from tests.harness import SCHEDULE, START_MS, StoreHarness, raw
from tests.monitoring.report.page_rows import EMPTY
from tests.monitoring.report.test_page import page_of

pytestmark = pytest.mark.slow

ORDER = '{"order": 1042, "customer": "Ada Byrne", "amount": 129.90, "address": null}'
ERROR = "ValueError: order 1042 has no shipping address"
UNIQUE_KEY = "C0A8010A3F2C18B4AAC25D1E7A6B0001"
MARKUP = "\"><i>{{7*7}}</i>'--%&订单"
TICKS = PAGE_SIZE + 5


@pytest.fixture(scope="module")
def address(spark, store_template, tmp_path_factory) -> Iterator[str]:
    """Serve a store with an order that was delayed, failed twice and was redriven. The last appends are undispatched."""
    directory = tmp_path_factory.mktemp("search")
    store = Store(spark, shutil.copytree(store_template(), directory / "store"))
    harness = StoreHarness(lambda *arguments: run_job([*map(str, arguments)]), store, directory)
    harness.put(
        START_MS,
        {"topic": "Orders", "body": ORDER, "keys": "order-1042", "unique_key": UNIQUE_KEY, "delay_level": 2},
        {"topic": "Notes", "body": MARKUP, "keys": MARKUP, "tags": MARKUP, "properties": {MARKUP: MARKUP}},
        {"topic": "Notes", "unique_key": "reminder", "deliver_at_ms": START_MS + 900_000},
        {"topic": "Notes", "cancel_unique_key": "reminder", "deliver_at_ms": START_MS + 900_000},
        *({"topic": "Ticks", "body": str(number), "keys": "tick tick"} for number in range(TICKS)),
    )
    for now, level in ((START_MS + 6_000, 1), (START_MS + 9_000, -1)):
        harness.deliver(now)
        failure = {
            "physical_offset": harness.rows()[-1].physical_offset,
            "delay_level": level,
            "error": ERROR,
        }
        harness.job("send_back", now, "--group", "shipping", "--input", harness.input(failure))
    harness.job("dispatch", START_MS + 9_000)
    harness.job("redrive", START_MS + 60_000, "--where", "topic = '%DLQ%shipping'")
    imported = {"append_id": "import:0", "properties": raw(UNIQ_KEY="imported", REAL_TOPIC="%RETRY%g")}
    harness.append(*({"topic": topic, **imported} for topic in ("T", SCHEDULE, "%RETRY%g", "%DLQ%g")))
    with LivePage(
        0, search_routes(Run("report", store.uri, START_MS + 70_000, quiet=True), ActiveSearches())
    ) as live:
        live.show(page_of(EMPTY, live.next_version))
        yield live.address


@pytest.fixture(scope="module")
def page(address) -> Iterator[Page]:
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium(), args=["--no-sandbox"])
        yield browser.new_page(base_url=address, viewport={"width": 375, "height": 800})
        browser.close()


def search(page: Page, **fields: str) -> list[str]:
    """Submit the form and return the topics of the results."""
    page.goto("/search")
    for name, value in fields.items():
        page.locator(f"input[name={name}]").fill(value)
    follow(page, "form button")
    return page.locator("td.topic").all_inner_texts()


def follow(page: Page, selector: str) -> None:
    """Click through to another page, which must fit a phone's screen."""
    with page.expect_navigation():
        page.locator(selector).first.click()
    assert page.evaluate("document.documentElement.scrollWidth") == page.viewport_size["width"]


def events(page: Page) -> list[str]:
    return page.locator("#timeline strong").all_inner_texts()


def test_report_links_to_search(page):
    page.goto("/")
    follow(page, "a.find")
    assert page.locator("#topics option[value=Orders]").count() == 1


def test_key_leads_to_body_properties_and_timeline(page):
    topics = search(page, key="order-1042")
    assert topics == ["Orders", "%DLQ%shipping", "%RETRY%shipping", SCHEDULE, "Orders", SCHEDULE]
    follow(page, "#results a")
    history = [
        "Scheduled",
        "Delivered",
        "Failed",
        "Retry scheduled",
        "Delivered",
        "Failed",
        "Dead-lettered",
        "Redriven",
    ]
    assert events(page) == history
    assert page.locator("#timeline pre").all_inner_texts() == [ERROR, ERROR]
    assert page.locator("#body pre").inner_text() == ORDER
    follow(page, "#timeline a")
    assert events(page) == history
    assert UNIQUE_KEY in page.locator("#properties dd").all_inner_texts()


def test_store_id_and_producer_id_both_find_the_message(page):
    page.goto("/message?offset=0")
    assert search(page, id=page.locator("#fields code").inner_text().lower()) == [SCHEDULE]
    assert search(page, id=UNIQUE_KEY.lower(), topic="Orders", end=str(START_MS + 6_000)) == ["Orders"]
    assert search(page, id="0" * 32) == []
    assert page.locator("#results").is_visible()


def test_time_range_is_inclusive(page):
    assert len(search(page, topic="Orders", begin=str(START_MS + 6_000), end="-10s")) == 2
    assert len(search(page, topic="Orders", begin=str(START_MS + 6_001))) == 1


@pytest.mark.parametrize("fields", [{"topic": "Ticks", "begin": "-1h"}, {"key": "tick"}])
def test_pages_list_every_message_once(page, fields):
    search(page, **fields)
    bodies = page.locator(".preview code").all_inner_texts()
    follow(page, "a[rel=next]")
    bodies += page.locator(".preview code").all_inner_texts()
    assert bodies == [str(number) for number in reversed(range(TICKS))]
    assert page.locator("a[rel=next]").count() == 0


@pytest.mark.parametrize(
    ("key", "history"),
    [
        ("reminder", ["Scheduled", "Cancellation requested"]),
        ("imported", ["Stored", "Retry scheduled", "Delivered", "Dead-lettered"]),
    ],
)
def test_timeline_includes_records_without_lineage(page, key, history):
    search(page, key=key)
    follow(page, "#results a")
    assert events(page) == history


def test_markup_in_messages_and_input_stays_text(page):
    assert search(page, key=MARKUP) == ["Notes"]
    assert (page.locator("input[name=key]").input_value(), page.locator("i").count()) == (MARKUP, 0)
    follow(page, "#results a")
    assert (page.locator("#body pre").inner_text(), page.locator("i").count()) == (MARKUP, 0)


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [
        ("/search?topic=<i>Order", 400, "TOPIC_NOT_FOUND"),
        ("/search?key=a&key=b", 400, "INVALID_OPTION"),
        ("/message", 400, "INVALID_OPTION"),
        ("/message?offset=1", 404, "MESSAGE_NOT_FOUND"),
    ],
)
def test_bad_input_shows_an_error(page, path, status, code):
    assert page.goto(path).status == status
    assert (page.get_by_role("alert").get_attribute("data-code"), page.locator("i").count()) == (code, 0)


def test_other_methods_and_host_names_are_rejected(page):
    assert page.request.post("/search").status == 405
    assert page.request.get("/message?offset=0", headers={"Host": "elsewhere.example"}).status == 404
