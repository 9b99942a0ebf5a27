"""The recipe in docs/gateway.md: Canal's own parser and producer keep a table equal to MySQL, without a broker."""

import shlex
import subprocess
from contextlib import contextmanager
from pathlib import Path

import pytest

from commitlake.pipelines.brokers.remoting.access import Keys
from tests.brokers.gateway.java_producers import QUICK, loopback_options
from tests.brokers.gateway.serving import GatewayProcess
from tests.brokers.gateway.test_sends import waiting_bodies
from tests.databases.servers import wait_until
from tests.databases.shop import LiveShop, live_servers
from tests.prerequisites import installed
from tests.test_quickstart import blocks_of

pytestmark = pytest.mark.slow

PAGE = "docs/gateway.md"
BY_KEY = "canal.mq.partitionsNum=4\ncanal.mq.partitionHash=.*\\\\..*:$pk$\n"


@contextmanager
def canal(directory, database, gateway, more_settings):
    """Start Canal with the settings of the two guides, and yield its log."""
    (general,), (own,) = blocks_of("docs/change-feeds.md", "properties"), blocks_of(PAGE, "properties")
    settings, log = directory / "canal.properties", directory / "canal.log"
    settings.write_text("\n".join((general, own, more_settings)).replace("localhost:9876", gateway.address))
    command = [
        "java", *QUICK, *loopback_options(directory, gateway.port), "-Duser.timezone=GMT+08:00",
        "-cp", f"{installed('canal-producer')}/*", Path(__file__).with_name("canal-producer") / "CanalProducer.java",
        settings, str(database.port), database.run("SHOW BINARY LOGS")[0][0],
    ]  # fmt: skip
    with (
        log.open("w") as output,
        subprocess.Popen(command, stdout=output, stderr=output, cwd=directory) as process,
    ):
        try:
            yield log
        finally:
            process.kill()


def one_round_of(name):
    """Return the arguments of a command on the page, without `--every`."""
    lines = "\n".join(blocks_of(PAGE, "sh")).replace("\\\n", " ").splitlines()
    words = shlex.split(next(line for line in lines if line.startswith(f"commitlake {name} ")))
    return words[1 : words.index("--every")]


@pytest.mark.parametrize("routing", ["", BY_KEY], ids=["one queue", "by key"])
def test_table_equals_mysql_through_a_kill_of_the_gateway(commitlake, tmp_path, monkeypatch, routing):
    monkeypatch.chdir(tmp_path)
    inbox = tmp_path / "inbox"
    assert commitlake("create_store", "--store", "store").exit_status == 0
    with (
        live_servers(tmp_path / "servers") as servers,
        GatewayProcess(inbox, keys=Keys("shop", "the-secret")) as gateway,
    ):
        shop = LiveShop(servers, send=None)
        shop.run.sql("RESET MASTER TO 40")
        shop.add_orders()

        def assert_equal_after(mark):
            """The marks have different keys, so that every queue gets one."""
            shop.run.sql(*(f"UPDATE orders SET buyer = '{mark}' WHERE id = {key}" for key in range(1, 9)))
            arrived = wait_until(
                lambda: b"".join(waiting_bodies(inbox)).count(f'"{mark}"'.encode()) >= 8, 300
            )
            assert arrived, log.read_text()[-3000:]
            assert commitlake(*one_round_of("run_cycle")).result["inbox"]["rejected"] == 0
            assert commitlake(*one_round_of("materialize")).exit_status == 0
            assert shop.difference(tmp_path / "lake", "orders") == ""

        with canal(tmp_path, shop.run.database, gateway, routing) as log:
            assert_equal_after("first")
            gateway.kill()
            shop.run.sql(
                "UPDATE orders SET total = total + 1 WHERE id % 3 = 0",
                "DELETE FROM orders WHERE id > 2900",
                "UPDATE orders SET id = id + 10000 WHERE id BETWEEN 100 AND 120",
            )
            assert wait_until(lambda: "a batch has failed" in log.read_text(), 300)
            gateway.start()
            shop.run.sql(
                "ALTER TABLE orders ADD note VARCHAR(9)", "UPDATE orders SET note = '订单' WHERE id % 7 = 0"
            )
            assert_equal_after("second")
        assert gateway.stop()["refused"] == 0
    listed = commitlake("tables", "--store", "store", "--output", "json").result
    assert (listed["listed"], listed["problems"]) == (1, 0)
