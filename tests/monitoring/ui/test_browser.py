"""Message search in Chromium, against a real store and server."""

import shutil
import zlib
from collections.abc import Iterator
from pathlib import Path

import pytest
from playwright.sync_api import Page, expect, sync_playwright

from commitlake import Store
from commitlake.jobs.launch.live_page import LivePage
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.formatting import moment
from commitlake.pipelines.monitoring.ui import matching, results
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.results import PAGE_SIZE
from commitlake.pipelines.monitoring.ui.routes import search_routes
from scripts.picture_report import chromium
from tests.conftest import run_job
from tests.harness import SCHEDULE, START_MS, StoreHarness, raw
from tests.monitoring.report.page_rows import EMPTY
from tests.monitoring.report.test_page import page_of
from tests.prerequisites import install

pytestmark = pytest.mark.slow

ORDER = '{"order": 1042, "customer": "Ada Byrne", "amount": 129.90, "address": null}'
CITY = r'{"city": "Z\u00fcrich"}'
ERROR = "ValueError: order 1042 has no shipping address"
UNIQUE_KEY = "C0A8010A3F2C18B4AAC25D1E7A6B0001"
MARKUP = "\"><i>{{7*7}}</i>'--%&订单"
TICKS = PAGE_SIZE + 5
UPSTREAM_ID = "0A00000100002A9F0000000000000ABC"
PACKED = b"hay " * 100 + b'{"tool":"Needle"}'
ACCEPT = ("--listener", "tests.monitoring.report.accepting:accept", "--from", "first")
PHONE, DESKTOP = {"width": 375, "height": 800}, {"width": 1280, "height": 800}


def fill(store: Store, directory: Path) -> None:
    """Put a message in each state, leaving the last appends undispatched.

    Order 1042 is delayed, fails twice in group shipping and is redriven.
    """
    harness = StoreHarness(lambda *arguments: run_job([*map(str, arguments)]), store, directory)
    half = {"topic": "Pay", "transaction": True, "producer_group": "shop"}
    harness.put(
        START_MS,
        {"topic": "Orders", "body": ORDER, "keys": "order-1042", "unique_key": UNIQUE_KEY, "delay_level": 2},
        {"topic": "Notes", "body": MARKUP, "keys": MARKUP, "tags": MARKUP, "properties": {MARKUP: MARKUP}},
        {"topic": "Notes", "unique_key": "reminder", "deliver_at_ms": START_MS + 900_000},
        {"topic": "Notes", "cancel_unique_key": "reminder", "deliver_at_ms": START_MS + 900_000},
        {"topic": "Later", "keys": "New York", "deliver_through": "17,18"},
        {"topic": "People", "body": "secret", "keys": "customer-7", "delay_level": 1},
        {"topic": "Typed", "body": '{"amount": 5.5, "items": [1, 2]}', "keys": "typed", "tags": "paid"},
        {"topic": "Typed", "body": '{"amount": "many"}', "keys": "mistyped"},
        {"topic": "Cities", "body": CITY},
        half | {"keys": "open"},
        half | {"keys": "undone", "unique_key": "undone"},
        *(
            {"topic": "Ticks", "body": str(number), "keys": "tick tick", "delay_level": 1}
            for number in range(TICKS)
        ),
    )
    (undone,) = harness.by_key("undone")
    rollback = {"physical_offset": undone.physical_offset, "state": "ROLLBACK", "producer_group": "shop"}
    harness.job("end_transactions", START_MS, "--input", harness.input(rollback))
    for now, level in ((START_MS + 6_000, 1), (START_MS + 9_000, -1)):
        harness.deliver(now)
        failed = harness.by_key(UNIQUE_KEY)[-1]
        failure = {"physical_offset": failed.physical_offset, "delay_level": level, "error": ERROR}
        harness.job("send_back", now, "--group", "shipping", "--input", harness.input(failure))
    harness.job("dispatch", START_MS + 9_000)
    store.set_body_schema("Typed", "amount DECIMAL(6,2), items ARRAY<INT>, note STRING")
    for group, selection in {
        "billing": ("paid",),
        "audit": ("TAGS IS NULL", "--filter-type", "SQL92"),
    }.items():
        harness.job(
            "consume", START_MS + 9_000, "--group", group, "--topic", "Typed", "--filter", *selection, *ACCEPT
        )
    harness.job("erase", START_MS + 9_000, "--where", "body_text = 'secret'", "--reason", "ticket 7")
    harness.job("redrive", START_MS + 60_000, "--where", "topic = '%DLQ%shipping'", "--all-groups")
    imported = {"append_id": "import:0", "properties": raw(UNIQ_KEY="imported", REAL_TOPIC="%RETRY%g")}
    harness.append(
        *({"topic": topic, **imported} for topic in ("T", SCHEDULE, "%RETRY%g", "%DLQ%g")),
        {"topic": "Notes", "sys_flag": 1, "body": zlib.compress(PACKED), "properties": raw(KEYS="packed")},
        {"topic": "Upstream", "append_id": f"archive {UPSTREAM_ID} {START_MS - 1_000} 3 41 broker-b"},
    )


@pytest.fixture(scope="module")
def address(spark, store_template, made_once) -> Iterator[str]:
    def make(directory: Path) -> None:
        template = store_template(enablePropertyFilter="true")
        fill(Store(spark, shutil.copytree(template, directory / "store")), directory)

    run = Run("ui", str(made_once("browser", make) / "store"), START_MS + 70_000, quiet=True)
    with LivePage(0, search_routes(run, ActiveSearches())) as live:
        live.show(page_of(EMPTY, live.next_version))
        yield live.address


@pytest.fixture(scope="module")
def page(address) -> Iterator[Page]:
    install("chromium")
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=chromium(), args=["--no-sandbox"])
        page = browser.new_page(base_url=address, viewport=PHONE)
        page.set_default_timeout(120_000)
        page.goto(address)
        yield page
        browser.close()


def search(page: Page, **fields: str) -> list[tuple[str, str]]:
    """Submit the form and return the topic and state of each result."""
    page.goto("/search")
    page.locator("form summary").click()
    for name, value in fields.items():
        field = page.locator(f"form [name={name}]")
        field.select_option(value) if name in ("view", "state") else field.fill(value)
    follow(page, "form button")
    return list(zip(texts(page, "#results .topic"), texts(page, "#results .state"), strict=True))


def texts(page: Page, selector: str) -> list[str]:
    return page.locator(selector).all_inner_texts()


def follow(page: Page, selector: str) -> None:
    """Click through to another page, which must fit a phone's screen."""
    with page.expect_navigation():
        page.locator(selector).first.click()
    assert page.evaluate("document.documentElement.scrollWidth") == page.viewport_size["width"]


def events(page: Page) -> list[str]:
    return page.locator("#timeline strong").all_inner_texts()


def test_report_links_to_search_which_hides_system_topics(page):
    page.goto("/")
    follow(page, "a.find")
    shown = texts(page, "#browse a:visible")
    assert ("Orders" in shown, SCHEDULE in shown, "%DLQ%shipping" in shown) == (True, False, False)
    assert page.locator("#topics option").count() == len(shown)
    page.locator("#browse summary").click()
    follow(page, "#browse a:text('%DLQ%shipping')")
    assert texts(page, "#results .topic") == ["Orders"]


def test_key_leads_to_body_properties_and_timeline(page):
    assert search(page, key="order-1042") == [("Orders", "Redriven")]
    assert texts(page, "#results h2") == ["1 message"]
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
    assert texts(page, "#timeline pre") == [ERROR, ERROR]
    assert texts(page, "#body pre") == [
        ORDER.replace("{", "{\n  ").replace(", ", ",\n  ").replace("}", "\n}")
    ]
    follow(page, "#timeline a")
    assert (events(page), texts(page, "h1")) == (history, ["Message in Orders"])
    assert UNIQUE_KEY in texts(page, "#properties dd")


@pytest.mark.parametrize("viewport", [PHONE, DESKTOP], ids=["phone", "desktop"])
def test_every_column_is_on_screen(page, viewport):
    page.set_viewport_size(viewport)
    try:
        assert search(page, topic="Notes") == [
            ("Notes", "Stored"),
            ("Notes", "Cancelled"),
            ("Notes", "Stored"),
        ]
        boxes = [cell.bounding_box() for cell in page.locator("#results tbody tr:last-child td").all()]
        assert [0 < box["width"] <= viewport["width"] - box["x"] for box in boxes] == [True] * 5
    finally:
        page.set_viewport_size(PHONE)


def test_key_and_topic_find_a_pending_message_with_its_final_due_time(page):
    assert search(page, key="New York", topic="Later") == [("Later", "Scheduled")]
    assert texts(page, ".status time") == [moment(START_MS + 3 * 3_600_000)]
    assert search(page, key="New York", topic="Orders") == []


@pytest.mark.parametrize(
    ("fields", "found"),
    [
        ({"topic": "Pay"}, [("Pay", "Rolled back"), ("Pay", "Open transaction")]),
        ({"view": "half_messages", "topic": "Pay"}, [("Pay", "Open transaction")]),
        ({"view": "scheduled_messages", "key": "York"}, [("Later", "Scheduled")]),
        ({"view": "dead_letters", "group": "shipping", "topic": "Orders"}, [("Orders", "Redriven")]),
        ({"topic": "Typed", "group": "billing"}, [("Typed", "Filtered out"), ("Typed", "Consumed")]),
        ({"key": "order-1042", "group": "billing"}, [("Orders", "Not subscribed")]),
        ({"view": "unread", "topic": "Typed", "group": "billing"}, []),
        ({"view": "unread", "topic": "%RETRY%shipping", "group": "shipping"}, [("Orders", "Redriven")]),
        ({"view": "retries", "group": "billing"}, []),
        ({"topic": "People", "group": "billing"}, [("People", "Erased")]),
        ({"topic": "People", "group": "billing", "state": "erased"}, [("People", "Erased")]),
        ({"topic": "Cities", "state": "stored"}, [("Cities", "Stored")]),
        ({"state": "cancelled"}, [("Notes", "Cancelled")]),
        ({"state": "rolled_back", "topic": "Pay"}, [("Pay", "Rolled back")]),
        ({"state": "filtered_out", "topic": "Typed", "group": "audit"}, [("Typed", "Filtered out")]),
        ({"state": "consumed", "key": "typed"}, [("Typed", "Consumed")]),
    ],
)
def test_each_message_has_one_row_and_a_state(page, fields, found):
    assert search(page, **fields) == found


def test_store_id_and_producer_id_both_find_the_message(page):
    page.goto("/message?offset=0")
    assert search(page, id=page.locator("#fields code").inner_text().lower()) == [("Orders", "Redriven")]
    assert len(search(page, id=UNIQUE_KEY.lower(), topic="Orders", end=str(START_MS + 6_000))) == 1
    assert search(page, id="0" * 32) == []
    assert page.locator("#results").is_visible()


def test_upstream_id_finds_an_archived_message(page):
    assert search(page, id=UPSTREAM_ID) == [("Upstream", "Stored")]
    follow(page, "#results a")
    assert (texts(page, "#upstream"), texts(page, "#timeline time")) == (
        [UPSTREAM_ID],
        [moment(START_MS - 1_000)],
    )


def test_erased_message_has_a_page_but_no_content(page):
    assert search(page, topic="People") == [("People", "Erased")]
    follow(page, "#results a")
    assert (events(page), page.locator("#body").count()) == (["Scheduled", "Delivered", "Erased"], 0)
    assert page.request.get(page.url.replace("/message", "/body")).status == 404
    assert search(page, id=page.locator("#fields code").inner_text()) == [("People", "Erased")]


def test_time_range_is_inclusive(page):
    assert len(search(page, topic="Orders", begin=str(START_MS + 60_000), end="-10s")) == 1
    assert search(page, topic="Orders", begin=str(START_MS + 60_001)) == []
    assert len(search(page, topic="Orders", begin="2023-11-14", end="2023-11-14")) == 1


@pytest.mark.parametrize(
    ("fields", "counted_records", "heading"),
    [
        ({"topic": "Ticks", "begin": "-1h"}, 2 * TICKS, f"{TICKS} messages"),
        ({"key": "tick"}, 2 * TICKS, f"{TICKS} messages"),
        ({"topic": "Ticks"}, PAGE_SIZE + 2, f"At least {PAGE_SIZE + 2} messages"),
    ],
)
def test_pages_list_every_message_once(page, monkeypatch, fields, counted_records, heading):
    monkeypatch.setattr(results, "MAX_COUNTED_RECORDS", counted_records)
    search(page, **fields)
    assert texts(page, "#results h2") == [heading]
    bodies = texts(page, ".preview code")
    while page.locator("a[rel=next]").count():
        follow(page, "a[rel=next]")
        bodies += texts(page, ".preview code")
    assert bodies == [str(number) for number in reversed(range(TICKS))]


def test_body_search_ignores_case_and_compression(page):
    assert search(page, topic="Orders", text="ada BYRNE") == [("Orders", "Redriven")]
    assert len(search(page, topic="Notes", text='"tool": "needle"')) == 1
    assert len(search(page, topic="Notes", text="needle")) == 1
    follow(page, "#results a")
    with page.expect_download() as download:
        page.locator("#body a[download]").click()
    assert (download.value.path().read_bytes(), download.value.suggested_filename[-4:]) == (PACKED, ".txt")


def test_matches_are_highlighted(page):
    search(page, topic="Orders", key="order-1042", text="ada BYRNE")
    assert texts(page, "mark") == ["order-1042", "Ada Byrne"]
    assert texts(page, ".preview code")[0].endswith(ORDER[10:])


def test_body_search_finds_escaped_json(page):
    assert search(page, topic="Cities", text="Zürich") == [("Cities", "Stored")]
    assert (texts(page, "mark"), texts(page, ".preview code")) == ([r"Z\u00fcrich"], [CITY])


def test_highlighted_markup_stays_text(page):
    search(page, topic="Notes", text="<I>{{7*7}}")
    assert (texts(page, "mark"), texts(page, ".preview code")) == (["<i>{{7*7}}"], [MARKUP])
    assert page.locator("i").count() == 0


def test_body_search_states_its_bound_and_continues(page, monkeypatch):
    monkeypatch.setattr(matching, "MAX_SCANNED_BODIES", 10)
    search(page, topic="Ticks", text="4")
    assert texts(page, ".preview code") == ["54", "49", "48", "47", "46", "45"]
    assert "newest 10 log records" in page.locator(".bound").inner_text()
    follow(page, ".bound a")
    assert texts(page, ".preview code") == ["44", "43", "42", "41", "40"]


def test_message_page_has_typed_fields_and_groups(page):
    search(page, key="typed")
    follow(page, "#results a")
    assert texts(page, "#typed dd") == ["5.50", "[1,2]", "null"]
    assert texts(page, "#groups dt") == ["audit", "billing"]
    assert texts(page, "#groups .state") == ["Filtered out", "Consumed"]
    search(page, key="mistyped")
    follow(page, "#results a")
    assert "amount" in page.locator("#body .bound").inner_text()
    assert '"many"' in page.locator("#body pre").inner_text()


@pytest.mark.parametrize(
    ("key", "history"),
    [
        ("reminder", ["Scheduled", "Cancellation requested"]),
        ("imported", ["Stored", "Retry scheduled", "Delivered", "Dead-lettered"]),
    ],
)
def test_timeline_includes_records_without_lineage(page, key, history):
    assert len(search(page, key=key)) == 1
    follow(page, "#results a")
    assert events(page) == history
    follow(page, "#timeline a")
    assert events(page) == history


def test_markup_in_messages_and_input_stays_text(page):
    assert search(page, key=MARKUP) == [("Notes", "Stored")]
    assert (page.locator("input[name=key]").input_value(), page.locator("i").count()) == (MARKUP, 0)
    follow(page, "#results a")
    assert (page.locator("#body pre").inner_text(), page.locator("i").count()) == (MARKUP, 0)


@pytest.mark.parametrize(
    ("path", "status", "code"),
    [
        ("/search?topic=<i>Order", 400, "TOPIC_NOT_FOUND"),
        ("/search?key=a&key=b", 400, "INVALID_OPTION"),
        ("/search?topic=Orders&group=<i>", 400, "GROUP_NOT_FOUND"),
        ("/search?view=dead_letters&group=shiping", 400, "GROUP_NOT_FOUND"),
        ("/search?view=retries&group=shiping", 400, "GROUP_NOT_FOUND"),
        ("/search?view=unread&topic=Orders", 400, "MISSING_OPTION"),
        ("/search?topic=Orders&begin=20260303", 400, "INVALID_TIME"),
        ("/search?state=done", 400, "INVALID_OPTION"),
        ("/search?state=retrying&view=retries", 400, "CONFLICTING_OPTIONS"),
        ("/search/", 404, "BAD_INPUT"),
        ("/message", 400, "INVALID_OPTION"),
        ("/message?offset=1", 404, "MESSAGE_NOT_FOUND"),
    ],
)
def test_bad_input_shows_an_error(page, path, status, code):
    assert page.goto(path).status == status
    assert (page.get_by_role("alert").get_attribute("data-code"), page.locator("i").count()) == (code, 0)


@pytest.mark.parametrize(
    ("fields", "code", "marked"),
    [
        ({"topic": "Orders", "end": "2026"}, "INVALID_TIME", ["end"]),
        ({"topic": "Orders", "begin": "-2"}, "INVALID_TIME", ["begin"]),
        ({"topic": "Orders", "begin": "now", "end": "-1h"}, "INVALID_TIME", ["begin", "end"]),
        ({"topic": "Order"}, "TOPIC_NOT_FOUND", ["topic"]),
        ({"topic": "Orders", "group": "shiping"}, "GROUP_NOT_FOUND", ["group"]),
        ({"key": "a", "id": "b"}, "CONFLICTING_OPTIONS", ["key", "id"]),
        ({"view": "retries", "state": "stored"}, "CONFLICTING_OPTIONS", ["view", "state"]),
    ],
)
def test_error_and_its_field_are_on_a_phones_screen(page, fields, code, marked):
    page.set_viewport_size({"width": 390, "height": 600})
    try:
        assert search(page, **fields) == []
        invalid = page.locator("[aria-invalid=true]")
        assert [field.get_attribute("name") for field in invalid.all()] == marked
        assert page.get_by_role("alert").get_attribute("data-code") == code
        for element in (page.get_by_role("alert"), invalid.last):
            expect(element).to_be_in_viewport(ratio=0.99, timeout=60_000)
    finally:
        page.set_viewport_size(PHONE)


def test_other_methods_and_host_names_are_rejected(page):
    assert page.request.post("/search").status == 405
    assert page.request.get("/message?offset=0", headers={"Host": "elsewhere.example"}).status == 404


def test_error_page_keeps_the_suggested_topics(page):
    assert page.goto("/search?text=ada").status == 400
    assert page.locator("#topics option[value=Orders]").count() == 1


def test_request_without_the_token_gets_no_body(page, address):
    stranger = page.context.browser.new_page(base_url=address)
    response = stranger.request.get("/body?offset=0")
    assert (response.status, b"Ada" in response.body()) == (403, False)
    assert page.request.get("/body?offset=0").text() == ORDER
    stranger.close()
