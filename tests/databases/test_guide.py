"""The example in docs/change-feeds.md prints what the page shows, with a real MySQL, Canal and Hive metastore."""

import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from contextlib import ExitStack

import pytest

from tests.brokers.conftest import cluster
from tests.brokers.remoting.real_cluster import free_ports
from tests.databases.servers import wait_until
from tests.databases.shop import ACCOUNT, LiveShop, live_servers
from tests.lake.metastore import metastore
from tests.scenarios.processes import start
from tests.test_quickstart import blocks_of
from tests.transcripts import assert_printed, run_block

__all__ = ["cluster"]
pytestmark = pytest.mark.slow

PAGE = "docs/change-feeds.md"


def run_sql(shop, block):
    shop.run.sql(*filter(None, map(str.strip, block.split(";"))))


def arguments_of(block, addresses):
    """Parse the command in a code block, and substitute the test servers' addresses."""
    exports, _, command = block.replace("\\\n", " ").partition("commitlake ")
    assert set(re.findall(r"(\w+)=", exports)) == set(ACCOUNT)
    return [addresses.get(word, word) for word in shlex.split(command)]


def test_example_prints_what_the_page_shows(cluster, spark, tmp_path, monkeypatch):
    existing, update, *_ = blocks_of(PAGE, "sql")
    start_sync, query, *_ = blocks_of(PAGE, "sh")
    _diagram, loaded, updated, queried, *_ = blocks_of(PAGE, "text")
    port, printed = free_ports(["metastore"])["metastore"], []
    monkeypatch.chdir(tmp_path)
    for name, value in ACCOUNT.items():
        monkeypatch.setenv(name, value)
    cluster.create("Binlog", 1, brokers="a")

    def send(messages):
        for each in messages:
            cluster.a.add("Binlog", 0, each.body, stored_ms=each.sent_ms - 2_000)

    def collect(stream):
        for line in stream:
            printed.append(line.strip().replace(str(tmp_path), "/data"))

    def await_lines(*lines, since=0):
        """Concurrent steps can print them in any order."""
        wait_until(lambda: {*lines} <= {*printed[since:]} or sync.poll() is not None, 300)
        assert {*lines} <= {*printed[since:]}, "\n".join(printed)

    with ExitStack() as stack:
        stack.enter_context(metastore(tmp_path / "metastore", port))
        shop = LiveShop(stack.enter_context(live_servers(tmp_path / "servers")), send)
        run_sql(shop, existing)
        shop.start_canal()
        shop.run.sql("UPDATE shop.orders SET status = 'open' WHERE id = 2")  # Canal's first message
        shop.settle()
        addresses = {
            "localhost:9876": cluster.address,
            "jdbc:mysql://localhost:3306/shop": shop.url,
            "thrift://localhost:9083": f"thrift://127.0.0.1:{port}",
        }
        arguments = arguments_of(start_sync, addresses)
        arguments[arguments.index("--every") + 1] = "1"  # to save time
        sync = stack.enter_context(start(*arguments))
        stack.callback(lambda: sync.poll() is None and os.killpg(sync.pid, signal.SIGKILL))
        threading.Thread(target=collect, args=[sync.stderr], daemon=True).start()
        await_lines(*loaded.splitlines(), "the tables have caught up with the cluster")

        before = len(printed)
        run_sql(shop, update)
        shop.settle()
        await_lines(*updated.splitlines(), since=before)

        assert_printed(queried, run_block(query))
        assert shop.difference(tmp_path / "lake", "orders") == ""
        sync.terminate()
        assert sync.wait(60) == 0, "\n".join(printed)

        (by_name,) = blocks_of("docs/running-a-lake.md", "python")
        by_name = by_name.replace("localhost:9083", f"127.0.0.1:{port}")
        shown = subprocess.run([sys.executable, "-c", by_name], capture_output=True, text=True, check=False)
        rows = re.findall(r"^\| *(\d+)\| *(\w+)\| *([\d.]+)\|", shown.stdout, re.MULTILINE)
        assert sorted(rows) == [("1", "paid", "30.00"), ("2", "paid", "12.50")], shown
