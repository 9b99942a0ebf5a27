"""The `demo` command."""

import shlex
from pathlib import Path
from typing import Annotated, Any

import typer

from commitlake.jobs.launch.cli import run
from commitlake.jobs.launch.setup_command import setup_command
from commitlake.pipelines.engine.runtime.sample import prepare_demo_directory

TOUR = (
    ("Import a RocketMQ 5.3.3 broker's store into Delta tables, keeping its offsets.",
     "import_store --store {dir}/store --from {dir}/broker/store"),
    ("Append new messages, then update the consume queues and the key index.",
     "run_cycle --store {dir}/store --input {dir}/messages.jsonl"),
    ("Look up messages by key.",
     "query --store {dir}/store by-key --topic OrderTopic --key order-9001"),
    ("Read a queue, starting at its last imported message.",
     "query --store {dir}/store pull --topic OrderTopic --queue-id 0 --offset 92 --max 4"),
    ("Query all messages with SQL.",
     'sql --store {dir}/store "SELECT topic, tags, count(*) AS messages, max(store_time) AS last FROM messages '
     "WHERE topic NOT LIKE 'rmq%' GROUP BY ALL ORDER BY messages DESC LIMIT 8\""),
    ("Write a self-contained HTML report.",
     "report --store {dir}/store --out {dir}/report.html"),
    ("Infer a schema from a topic's JSON bodies.",
     "topics --store {dir}/store infer-schema OrderTopic --out {dir}/orders.ddl"),
    ("Record it, which gives the topic a typed view.",
     "topics --store {dir}/store body-schema OrderTopic --schema {dir}/orders.ddl"),
    ("Query the bodies' fields as columns.",
     'sql --store {dir}/store "SELECT o.order, amount, reason, message.tags, message.store_time '
     'FROM topic_OrderTopic o WHERE o.order > 9000 ORDER BY message.physical_offset"'),
)  # fmt: skip

NEXT_STEPS = """
The Delta tables are in {dir}/store, and the report is {dir}/report.html. Try next:
  commitlake query --store {dir}/store topic-status --topic OrderTopic
  commitlake sql --store {dir}/store "SELECT * FROM message_lineage LIMIT 5"
  commitlake put_messages --store {dir}/store --input your.jsonl
  commitlake --help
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
    """Import a sample broker store, append to it and query it."""
    prepare_demo_directory(directory)
    quoted = shlex.quote(str(directory))
    for explanation, template in TOUR:
        command = template.format(dir=quoted)
        print(f"\n# {explanation}\n$ commitlake {command}", flush=True)
        try:
            run(shlex.split(command))  # In this process, so that all steps share one Spark session.
        except SystemExit as step_exit:
            if step_exit.code:
                raise
    print(NEXT_STEPS.format(dir=quoted))
    return {"store": str(directory / "store"), "report": str(directory / "report.html")}
