"""The `demo` command: three days of a small shop, which scripts/record_shop.py recorded on a real broker."""

import io
import shlex
import signal
import sys
import textwrap
import threading
from contextlib import nullcontext, redirect_stdout, suppress
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.cli import run
from commitlake.jobs.launch.session import session
from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.brokers.recorded_shop import serve_shop
from commitlake.pipelines.engine.runtime.sample import prepare_demo_directory

# Commands that depend on the time run just after the recording ends, so the story is the same on any date.
TAKEOVER, FIXED, REPORTED = (f"2026-03-04T21:{minute}:00Z" for minute in ("00", "05", "10"))


# RocketMQ's port for name servers, which the manual's examples use.
DEFAULT_PORT = 9876

# Each step is a sentence and its commands.
STORY: tuple[tuple[str, *tuple[str, ...]], ...] = (
    (
        "A shop sent its orders and payments through RocketMQ for three days. commitlake takes over from its broker:\n"
        "import the broker's files into a store, which is a directory of Delta tables.",
        "import_store --store {dir}/store --from {dir}/broker/store",
    ),
    (
        "Put. A cycle appends the messages of a new order, 1091, to the commit log. It also delivers due messages,\n"
        "checks open transactions, and dispatches the log to the consume queues. --now keeps the story's clock.",
        f"""run_cycle --store {{dir}}/store --input {{dir}}/messages.jsonl \\
    --checker shop=commitlake.sample.shop:check_payment --no-maintain --now {TAKEOVER}""",
    ),
    (
        "Delay. Each order has a payment timeout, which consumers cannot see until it is due.",
        'sql --store {dir}/store "SELECT keys, real_topic, due_time FROM scheduled_messages ORDER BY due_time"',
    ),
    (
        "Failure, retry and dead letter. The group shipping had no carrier to Peru, so order 1042 failed.\n"
        "The broker retried it, and finally moved it to the group's dead-letter topic. Each step is a row of the log.",
        """sql --store {dir}/store "SELECT store_time, topic, reconsume_times AS failures FROM messages
    WHERE array_contains(keys, 'order-1042') AND tags = 'paid' AND due_ms IS NULL ORDER BY physical_offset\"""",
    ),
    (
        "Redrive. Shipping now has a carrier, so append its dead letter again, and run its Python listener.",
        f"""redrive --store {{dir}}/store --where "topic = '%DLQ%shipping'" --now {FIXED}""",
        "dispatch --store {dir}/store",
        f"""consume --store {{dir}}/store --group shipping --topic OrderTopic --filter paid \\
    --listener commitlake.sample.shop:ship --now {FIXED}""",
    ),
    (
        "Transaction check. Consumers see a payment only once it is committed, but the payment service crashed\n"
        "during order 1090. The cycle above asked the shop's checker, and committed that payment late.",
        """sql --store {dir}/store "SELECT keys, born_time AS sent, store_time AS committed FROM messages
    WHERE topic = 'PaymentTopic' ORDER BY physical_offset DESC LIMIT 3\"""",
    ),
    (
        "Write a report of throughput, consumer lag and failures.",
        f"report --store {{dir}}/store --out {{dir}}/report.html --now {REPORTED}",
    ),
    (
        "Sync. If you keep your broker, sync copies its messages and turns each topic into tables.\n"
        "This is a recording of the shop before the takeover, served on this machine over RocketMQ's protocol.",
        "sync --store {dir}/archive --namesrv {address} --to {dir}/lake --topic OrderTopic,Binlog",
        "tables --store {dir}/archive",
    ),
    (
        "OrderTopic has a JSON message for each step of an order. sync has inferred the columns and their types.",
        """sql --store {dir}/archive "SELECT order_id, status, country, amount, items[0].sku AS first_item
    FROM lake.ordertopic WHERE order_id = 1001 ORDER BY message.born_time\"""",
    ),
    (
        "Binlog is a change feed: the inserts, updates and deletes in the shop's MySQL database, as Canal sent them.\n"
        "sync has made a copy of each MySQL table, so here an order has one row, with its latest status.",
        """sql --store {dir}/archive "SELECT status, count(*) AS orders, sum(amount) AS amount
    FROM lake.shop_orders GROUP BY status ORDER BY orders DESC, status\"""",
    ),
)

LAST_STEP = """
# The story stops here, so the browser's report shows order 1091's payment and two timeouts as overdue.
# Your turn: run this command, choose "Find a message", and search for order-1017, order-1042 or order-1090.
$ commitlake ui --store {dir}/store
# Or query the tables:
$ commitlake sql --store {dir}/archive "SELECT * FROM lake.shop_stock"
# To run sync yourself, keep the recording available at localhost:9876:
$ commitlake demo --serve
"""


@setup_command
def demo(
    directory: Annotated[
        Path,
        typer.Option(
            "--dir",
            metavar="DIR",
            help="The demo's directory. A second run replaces the stores and tables in it.",
        ),
    ] = Path("demo"),
    serve: Annotated[
        bool,
        typer.Option(
            "--serve",
            help="Only serve the recording, as a read-only RocketMQ cluster on localhost, until Ctrl-C.",
        ),
    ] = False,
    port: Annotated[
        int | None,
        typer.Option(
            min=0,
            max=65_535,
            help=f"The recording's port. Default: {DEFAULT_PORT} with --serve, else a free one.",
        ),
    ] = None,
) -> dict[str, Any]:
    """Follow a small shop's messages through the queue, and then sync its topics to tables."""
    if serve:
        return _serve(DEFAULT_PORT if port is None else port)
    with serve_shop(port or 0) as address:
        prepare_demo_directory(directory)
        print("Starting Spark. The demo takes about two minutes.", flush=True)
        # All steps share this session. By itself, sync would prepare for a large backlog.
        session("commitlake demo", is_small=True, is_short=True)
        for sentence, *commands in STORY:
            print(f"\n{textwrap.indent(sentence, '# ')}")
            for command in commands:
                _run_command(command, directory, address)
    print(LAST_STEP.format(dir=shlex.quote(str(directory))))
    return {
        "store": str(directory / "store"),
        "report": str(directory / "report.html"),
        "archive": str(directory / "archive"),
        "lake": str(directory / "lake"),
    }


def _serve(port: int) -> dict[str, Any]:
    """Serve the recording until Ctrl-C or SIGTERM."""
    with serve_shop(port) as address, suppress(KeyboardInterrupt):
        signal.signal(signal.SIGTERM, signal.default_int_handler)
        print(
            f"Serving a read-only recording of a shop's RocketMQ messages at {address}; press Ctrl-C to stop.\n"
            f"In another terminal, run: commitlake sync --store store --namesrv {address} --to lake",
            file=sys.stderr,
            flush=True,
        )
        threading.Event().wait()
    return {"namesrv": address}


def _run_command(template: str, directory: Path, address: str) -> None:
    """Print a command and run it in this process."""
    print(f"$ commitlake {template.format(dir=shlex.quote(str(directory)), address=address)}", flush=True)
    words = shlex.split(template.replace("\\\n", ""))
    arguments = [word.format(dir=directory, address=address) for word in words]
    # --quiet would hide the cycle's counts, what each topic becomes, and the list of tables.
    quiet = [] if words[0] in ("run_cycle", "sync", "tables") else ["--quiet"]
    # A program that reads stdout gets each command's JSON result. On a terminal they would bury the tables.
    with redirect_stdout(io.StringIO()) if sys.stdout.isatty() else nullcontext():
        try:
            run([*arguments, *quiet])
        except SystemExit as step_exit:
            if step_exit.code:
                raise
