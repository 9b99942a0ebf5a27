"""The `demo` command: three days of a small shop, which scripts/record_shop.py recorded on a real broker."""

import io
import shlex
import sys
import textwrap
from contextlib import nullcontext, redirect_stdout
from dataclasses import dataclass
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.cli import run
from commitlake.jobs.launch.output import show
from commitlake.jobs.launch.session import session
from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.engine.runtime.sample import prepare_demo_directory
from commitlake.pipelines.storage.store.store import absolute

# Commands that depend on the time run just after the recording ends, so the story is the same on any date.
TAKEOVER, FIXED, REPORTED = (f"2026-03-04T21:{minute}:00Z" for minute in ("00", "05", "10"))


@dataclass(frozen=True)
class TableQuery:
    """A query in which `{table}` is the materialized table at `path` in the demo's directory."""

    path: str
    sql: str


REVENUE = """SELECT date(paid_at) AS day, count(*) AS payments, sum(amount) AS revenue
    FROM {table} GROUP BY day ORDER BY day"""

# Each step is a sentence and its commands.
STORY: tuple[tuple[str, *tuple[str | TableQuery, ...]], ...] = (
    (
        "A shop ran on a RocketMQ broker for three days. Import the broker's files into Delta tables.",
        "import_store --store {dir}/store --from {dir}/broker/store",
        """sql --store {dir}/store "SELECT topic, tags, count(*) AS messages FROM messages
    WHERE topic LIKE '%Topic' GROUP BY ALL ORDER BY topic, messages DESC, tags\"""",
    ),
    (
        "Order 1017 was never paid. A message that was delayed by 30 minutes made the shop cancel it.\n"
        "A waiting message has a row of its own, with a due_ms. physical_offset is a row's position in the log.",
        """sql --store {dir}/store "SELECT topic, tags, born_time AS sent, store_time AS delivered FROM messages
    WHERE array_contains(keys, 'order-1017') AND due_ms IS NULL ORDER BY physical_offset\"""",
    ),
    (
        "The payment service crashed in a transaction, so consumers cannot see the payment for order 1090.\n"
        "RocketMQ calls it a half message.",
        'sql --store {dir}/store "SELECT keys, real_topic, producer_group, born_time AS sent FROM half_messages"',
    ),
    (
        "commitlake takes over. It asks the shop about order 1090, learns that it was charged, and commits the payment.\n"
        "It also appends a new order, 1091, and notes that this ends the import. --now keeps the story's clock.\n"
        "Delivery skips 92 delayed messages and retries, because the broker had delivered them before the import.",
        f"""run_cycle --store {{dir}}/store --input {{dir}}/messages.jsonl \\
    --checker shop=commitlake.sample.shop:check_payment --now {TAKEOVER}""",
        """sql --store {dir}/store "SELECT keys, purpose, store_time FROM messages
    WHERE topic = 'PaymentTopic' ORDER BY physical_offset DESC LIMIT 3\"""",
    ),
    (
        "Order 1042 had no carrier to Peru. Shipping failed three times and left a dead letter. Redrive it.",
        f"""redrive --store {{dir}}/store --where "topic = '%DLQ%shipping'" --group-only --now {FIXED}""",
        """sql --store {dir}/store "SELECT store_time, topic, reconsume_times AS failures, purpose FROM messages
    WHERE array_contains(keys, 'order-1042') AND tags = 'paid' AND due_ms IS NULL ORDER BY physical_offset\"""",
    ),
    (
        "dispatch shows new messages to consumers. Shipping resumes at the broker's offsets, and now has a carrier.",
        "dispatch --store {dir}/store",
        f"""consume --store {{dir}}/store --group shipping --topic OrderTopic --filter paid \\
    --listener commitlake.sample.shop:ship --now {FIXED}""",
    ),
    (
        "Write a report of throughput, consumer lag and failures.",
        f"report --store {{dir}}/store --out {{dir}}/report.html --now {REPORTED}",
    ),
    (
        "Turn the payments into a plain Delta table with typed columns, and sum the revenue with any engine.",
        "topics --store {dir}/store body-schema PaymentTopic --schema {dir}/payments.ddl",
        "materialize --store {dir}/store --topic PaymentTopic --to {dir}/payments",
        TableQuery("payments", REVENUE),
    ),
    (
        "Canal sends the changes to the shop's MySQL database: three products are added, a teapot is sold, and the\n"
        "kettle is removed. This change feed becomes a copy of the table, with its columns, types and key.",
        f"put_messages --store {{dir}}/store --input {{dir}}/binlog.jsonl --now {REPORTED}",
        "dispatch --store {dir}/store",
        "materialize --store {dir}/store --topic Binlog --changes canal --to {dir}/mysql",
        TableQuery("mysql/shop/stock", "SELECT sku, in_stock FROM {table} ORDER BY sku"),
    ),
)

LAST_STEP = """
# The story stops here, so the browser's report shows order 1091's payment and two timeouts as overdue.
# Your turn: run this command, choose "Find a message", and search for order-1017, order-1042 or order-1090.
$ commitlake ui --store {dir}/store
"""


@setup_command
def demo(
    directory: Annotated[
        Path,
        typer.Option(
            "--dir", metavar="DIR", help="The demo's directory. A second run replaces the store in it."
        ),
    ] = Path("demo"),
) -> dict[str, Any]:
    """Import a small shop's broker, and follow its orders through delays, transactions and retries."""
    prepare_demo_directory(directory)
    quoted = shlex.quote(str(directory))
    for sentence, *commands in STORY:
        print(f"\n{textwrap.indent(sentence, '# ')}")
        for command in commands:
            if isinstance(command, TableQuery):
                _run_query(command, directory)
            else:
                _run_command(command, directory)
    print(LAST_STEP.format(dir=quoted))
    return {"store": str(directory / "store"), "report": str(directory / "report.html")}


def _run_command(template: str, directory: Path) -> None:
    """Print a command and run it in this process, so that all steps share one Spark session."""
    print(f"$ commitlake {template.format(dir=shlex.quote(str(directory)))}", flush=True)
    arguments = [word.format(dir=directory) for word in shlex.split(template.replace("\\\n", ""))]
    # A program that reads stdout gets each command's JSON result. On a terminal they would bury the tables.
    with redirect_stdout(io.StringIO()) if sys.stdout.isatty() else nullcontext():
        try:
            run([*arguments, "--quiet"])
        except SystemExit as step_exit:
            if step_exit.code:
                raise


def _run_query(query: TableQuery, directory: Path) -> None:
    """Query a materialized table with Spark itself, because `sql` reads only a store."""
    path = directory / query.path
    print(f"spark-sql> {query.sql.format(table=f'delta.`{path}`')}", flush=True)
    spark = session("commitlake demo")
    table = spark.read.format("delta").load(absolute(spark, str(path)))
    show(spark.sql(query.sql, table=table), "table")
