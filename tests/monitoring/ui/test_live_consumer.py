"""The browser in Chromium, beside a running queue service whose listener fails."""

from concurrent.futures import ThreadPoolExecutor

import pytest

from commitlake import ConsumeStatus, Runner, Store
from commitlake.jobs.launch.live_page import LivePage
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.routes import search_routes
from tests.monitoring.report.page_rows import EMPTY
from tests.monitoring.report.test_page import page_of
from tests.monitoring.ui.test_browser import events, follow, page, search, texts

__all__ = ["page"]
pytestmark = pytest.mark.slow

CONSUMERS = f"""
[groups.shipping]
topic = "Orders"
from = "first"
listener = "{__name__}:ship"
max_reconsume_times = 1
"""


def ship(message):
    if message.body == b"no address":
        raise ValueError("the order has no address")
    return ConsumeStatus.CONSUME_SUCCESS


@pytest.fixture(scope="module")
def queue(spark, tmp_path_factory):
    store = Store.create(spark, tmp_path_factory.mktemp("live") / "store", settings={"retryDelayLevel": "1s"})
    store.send("Orders", "complete", keys="good")
    return store


@pytest.fixture(scope="module")
def address(queue):
    with LivePage(0, search_routes(Run("ui", queue.uri, None, quiet=True), ActiveSearches())) as live:
        live.show(page_of(EMPTY, live.next_version))
        yield live.address


def test_failing_message_is_never_shown_as_consumed(queue, page, tmp_path):
    (tmp_path / "consumers.toml").write_text(CONSUMERS)
    queue.send("Orders", "no address", keys="bad")
    runner, seen = Runner(0.5), [search(page, key="bad")[0][1]]
    with ThreadPoolExecutor(1) as pool:
        service = pool.submit(
            runner.run, queue.run_cycle, consumers=str(tmp_path / "consumers.toml"), maintain=False
        )
        try:
            while seen[-1] != "Dead-lettered" and not service.done():
                ((_, state),) = search(page, key="bad")
                seen.append(state)
            while not search(page, topic="Orders", group="shipping", state="consumed") and not service.done():
                pass
            assert texts(page, "#results td.keys") == ["good"]
            assert search(page, topic="Orders", state="dead_lettered") == [("Orders", "Dead-lettered")]
            follow(page, "#results a")
        finally:
            runner.stop()
        service.result()

    assert seen == sorted(seen, key=["Stored", "Waiting", "Retrying", "Dead-lettered"].index)
    assert events(page) == ["Stored", "Failed", "Retry scheduled", "Delivered", "Failed", "Dead-lettered"]
    assert texts(page, "#timeline pre") == ["ValueError: the order has no address"] * 2
    assert texts(page, "#groups .note") == ["after 2 attempts"]
