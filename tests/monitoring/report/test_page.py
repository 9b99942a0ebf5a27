"""The report's content and escaping, rendered from sample rows."""

import json
import re
from html.parser import HTMLParser
from urllib.parse import quote_plus

import pytest

from commitlake.pipelines.monitoring.report.log import MAX_BUCKETS, bucket_ms
from commitlake.pipelines.monitoring.report.overview import Overview, sections
from commitlake.pipelines.monitoring.report.queries import ROWS_SHOWN, ReportRows
from commitlake.pipelines.monitoring.report.render import render
from tests.monitoring.report.page_rows import EMPTY, FULL, NASTY, NOW, found

pytestmark = pytest.mark.quick


class Read(HTMLParser):
    """The parsed page: its tags with their attributes, its scripts and its visible text."""

    def __init__(self, page: str) -> None:
        super().__init__()
        self.tags: list[tuple[str, dict[str, str | None]]] = []
        self.scripts: list[tuple[dict[str, str | None], str]] = []
        self.words: list[str] = []
        self.feed(page)

    def handle_starttag(self, tag, attributes):
        self.tags.append((tag, dict(attributes)))

    def handle_data(self, data):
        if self.cdata_elem == "script":
            self.scripts.append((self.tags[-1][1], data))
        elif self.cdata_elem is None:
            self.words.append(data)

    @property
    def text(self) -> str:
        return " ".join(" ".join(self.words).split())


def page_of(rows, version=None) -> str:
    return render(Overview("/stores/<b>orders", NOW, sections(found(rows), NOW)), version)


@pytest.fixture(scope="module")
def full() -> str:
    return page_of(FULL)


def test_alerts_come_first(full):
    told = Read(full).text
    assert "Needs attention 3 messages not dispatched yet: run dispatch." in told
    assert "2 delayed messages overdue, by up to 2 min: run deliver." in told
    assert "3 dead letters not redriven" in told
    assert "1 transaction pending for more than a day" in told
    assert "The last run of deliver failed" in told
    assert "1 expectation not met in the latest validation." in told
    assert "has not reported for 1 h and is 1.0 kB behind; run replicate." in told
    assert "lag is 0 bytes." in told
    assert told.index("Needs attention") < told.index("Messages stored from")


def test_next_expiry_is_shown(full):
    told = Read(full).text
    assert "1 segment has expired. The next expires at 2026-11-21 10:00:00 UTC." in told
    told = Read(page_of({**FULL, "settings": []})).text
    assert "fileReservedTime is not set" in told


def test_empty_store_renders():
    told = Read(page_of(EMPTY)).text
    for sentence in (
        "Nothing needs attention.",
        "The log is empty: nothing has been put yet.",
        "No group has read anything yet.",
        "No delayed or timed message is waiting.",
        "No transaction is pending.",
        "The log has no segments yet.",
        "Nothing has failed: no retries, no dead letters, no rejected input.",
        "No run has written anything yet.",
        "All settings have their defaults.",
        "have not been checked yet: run validate.",
    ):
        assert sentence in told


def test_row_values_are_escaped(full):
    read = Read(full)
    assert NASTY in Read(full).text
    assert not [tag for tag, _ in read.tags if tag in ("img", "b", "iframe", "object")]
    assert not [name for _, attributes in read.tags for name in attributes if name.startswith("on")]
    run = [attributes for attributes, _ in read.scripts if attributes.get("type") is None]
    (own,) = run
    assert own["nonce"]
    # What is data stays data: every chart's rows are whole JSON.
    data = [
        json.loads(text) for attributes, text in read.scripts if attributes.get("type") == "application/json"
    ]
    assert any(NASTY in json.dumps(spec, ensure_ascii=False).replace('\\"', '"') for spec in data)


@pytest.mark.parametrize("version", [None, "1"])
def test_page_loads_no_external_resources(version):
    page = page_of(FULL, version)
    read = Read(page)
    loading = [
        (tag, attributes[name])
        for tag, attributes in read.tags
        for name in ("src", "href", "srcset", "data", "action", "poster")
        if attributes.get(name) and not (tag == "a" and attributes[name].startswith("#"))
    ]
    local = [
        link for link in loading if version and link[0] == "a" and re.match("/(search|message)", link[1])
    ]
    assert loading == [("link", "data:,"), *local]
    styles = "".join(re.findall(r"<style>(.*?)</style>", page, re.DOTALL))
    assert styles
    assert "url(" not in styles
    assert "@import" not in styles
    policy = next(attributes["content"] for tag, attributes in read.tags if "http-equiv" in attributes)
    assert policy.startswith("default-src 'none'; script-src 'nonce-")
    assert ("connect-src 'none'" in policy) == (version is None)


def test_served_report_links_to_messages():
    links = {attributes["href"] for tag, attributes in Read(page_of(FULL, "1")).tags if tag == "a"}
    nasty = quote_plus(NASTY)
    assert links >= {
        "/search",
        f"/search?topic={nasty}",
        "/search?topic=topic-5&group=shipping&view=unread",
        "/search?view=scheduled_messages&topic=topic-5",
        f"/search?view=half_messages&topic={nasty}",
        f"/search?view=dead_letters&group={nasty}&topic={nasty}",
        f"/search?view=retries&group={nasty}",
        "/message?offset=256",
    }


def test_system_topics_and_groups_are_folded_and_not_counted():
    topics, groups = (each for each in sections(found(FULL), NOW) if each.anchor in ("topics", "groups"))
    assert [table.is_folded for table in (*topics.tables, *groups.tables)] == [False, True, False, True]
    assert [row["topic"] for row in topics.tables[1].rows] == ["SCHEDULE_TOPIC_XXXX"]
    assert "SCHEDULE_TOPIC_XXXX" not in json.dumps(topics.charts[0].spec)
    assert [row["group"] for row in groups.tables[1].rows] == ["CID_RMQ_SYS_TRANS"]
    assert groups.lead.startswith("Total lag is 120 messages.")


@pytest.mark.parametrize(("now_ms", "is_listed"), [(NOW, True), (NOW - 2 * 3_600_000 - 1, False)])
def test_group_that_is_hours_behind_needs_attention(now_ms, is_listed):
    (groups,) = (each for each in sections(found(FULL), now_ms) if each.anchor == "groups")
    assert [NASTY in text and "CID_RMQ" not in text for text in groups.warnings] == [True] * is_listed


def test_every_figure_links_to_its_sql(full):
    read = Read(full)
    ids = [attributes["id"] for _, attributes in read.tags if "id" in attributes]
    assert len(ids) == len(set(ids))
    links = [attributes["href"][1:] for tag, attributes in read.tags if tag == "a"]
    assert set(links) <= set(ids)
    answers = found(FULL)
    assert {f"sql-{name}" for name in answers} <= set(ids)
    words = read.text
    for answer in answers.values():
        assert " ".join(answer.query.sql.split()) in words


def test_truncated_list_is_labelled():
    topics = [
        {"topic": f"t{n}", "queues": 1, "messages": 1, "largest_queue": 1, "last_message_ms": 1}
        | {"is_system": False, "topics": ROWS_SHOWN, "topics_with_messages": ROWS_SHOWN}
        for n in range(ROWS_SHOWN)
    ]
    assert "Only the first 200" in Read(page_of({**FULL, "topics": topics})).text
    assert "Only the first 200" not in Read(page_of({**FULL, "topics": topics[1:]})).text


def test_validation_section_is_omitted_without_its_table():
    without = {name: one for name, one in found(FULL).items() if not name.startswith("quality")}
    assert "Quality" not in [section.title for section in sections(without, NOW)]


@pytest.mark.parametrize("range_ms", [0, 999, 179_000, 180_000, 86_400_000, 10 * 365 * 86_400_000, 2**53])
def test_chart_over_time_has_a_bounded_number_of_bars(range_ms):
    assert range_ms // bucket_ms(range_ms) + 1 <= MAX_BUCKETS


def test_chart_data_matches_its_query():
    (growth,) = [section for section in sections(found(FULL), NOW) if section.anchor == "throughput"]
    messages, sizes = growth.charts
    for chart, name in ((messages, "messages"), (sizes, "bytes")):
        values = chart.spec["data"]["values"]
        assert [value[name] for value in values] == [row[name] for row in FULL["throughput"]]
        assert len(values) <= MAX_BUCKETS
    assert ReportRows(growth.queries[0], FULL["throughput"]).total("messages") == sum(
        value["messages"] for value in messages.spec["data"]["values"]
    )
