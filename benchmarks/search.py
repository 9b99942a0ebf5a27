"""Measure the response times of message search in `commitlake ui`, over HTTP.

    .venv/bin/python benchmarks/search.py [--messages 1000000] [--rounds 7]

The store has dispatched 300-byte messages in 20 topics, and one dead letter. Each kind of request is timed on an idle
server, while the report refreshes in the same Spark session, and after `maintain` has compacted the log.
"""

import argparse
import hashlib
import itertools
import statistics
import sys
import tempfile
import time
from pathlib import Path
from urllib.request import urlopen

from commitlake import Store
from commitlake.jobs.launch.live_page import LivePage
from commitlake.jobs.launch.run import Run
from commitlake.jobs.launch.session import session
from commitlake.pipelines.monitoring.report.operation import render_report, report
from commitlake.pipelines.monitoring.ui.activity import ActiveSearches
from commitlake.pipelines.monitoring.ui.routes import search_routes
from commitlake.pipelines.storage.store.threads import spark_thread_pool

sys.path.insert(0, str(Path(__file__).parent.parent))
from benchmarks.figures import keep
from benchmarks.put_messages import messages, new_store


def paths(number: int, dead_letter_offset: int) -> dict[str, str]:
    """Return one request of each kind. The searches find the message with this number, or others in its topic."""
    return {
        "search by key": f"/search?key=order-{number % 100_000}",
        "search by id": f"/search?id={hashlib.md5(str(number).encode()).hexdigest().upper()}",
        "search by topic and time": f"/search?topic=topic-{number % 20:02d}&begin=-1h",
        "search by body text": f"/search?topic=topic-{number % 20:02d}&text=e",
        "message page with timeline": f"/message?offset={dead_letter_offset}",
    }


def response_seconds(url: str) -> float:
    started = time.monotonic()
    with urlopen(url) as response:
        assert b"/message?offset=" in response.read(), f"{url} lists no message"
    return time.monotonic() - started


def record(name: str, seconds: list[float]) -> None:
    print(
        f"  {name:<40} median {statistics.median(seconds):5.2f} s, slowest {max(seconds):5.2f} s", flush=True
    )
    keep(name, statistics.median(seconds), "s", slowest=max(seconds))


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("--messages", type=int, default=1_000_000)
    parser.add_argument("--rounds", type=int, default=7)
    options = parser.parse_args()

    spark = session("search benchmark")
    with tempfile.TemporaryDirectory() as work:
        store = Store(spark, new_store(spark, Path(work, "store")).uri)
        store.put_messages(messages(spark, options.messages, hot=False), batch_id="benchmark")
        store.send_back(spark.sql("SELECT 0L AS physical_offset, -1 AS delay_level"), group="shipping")
        store.dispatch()
        ((dead_letter_offset,),) = store.commitlog.agg({"physical_offset": "max"}).collect()
        rounds = [paths(7_919 * n % options.messages, dead_letter_offset) for n in range(options.rounds)]
        run = Run("ui", store.uri, None, quiet=True)
        searches = ActiveSearches()
        with LivePage(0, search_routes(run, searches)) as live, spark_thread_pool(spark) as background:
            live.show(report(run).html)
            print(f"{options.messages:,} messages, {options.rounds} rounds, no warm-up requests")
            for name in rounds[0]:
                record(name, [response_seconds(live.address_of(each[name])) for each in rounds])
            refresh = background.submit(render_report, run, None, None, None, searches.wait_until_idle)
            seconds = []
            for path in itertools.cycle(rounds[0].values()):
                seconds.append(response_seconds(live.address_of(path)))
                if refresh.done():
                    break
            refresh.result()
            record("search during a report refresh", seconds)
            print(f"  the refresh took {sum(seconds):.0f} s")
            store.maintain()
            for name in rounds[0]:
                record(
                    f"{name}, compacted", [response_seconds(live.address_of(each[name])) for each in rounds]
                )


if __name__ == "__main__":
    main()
