"""Time each step of a message's life, beside a plain Delta append of the same messages.

    .venv/bin/python benchmarks/life_cycle.py [--messages 1000000] [--through library,command] [--only redrive,check]
                                              [--topics 3] [--warm-up 20000]

The messages differ in topic, body and properties. Each step handles all of them, and the run fails if it reports another
count. `--only` also runs the steps that lead up to the named ones. Through the library, all steps share a session, in which
they first run on `--warm-up` messages. As a command, each step includes the start of its JVM.

A line has the interface, the step, its CPU and wall seconds, and its CPU time as a multiple of the plain append's. The
script uses only the public interfaces, so it can also measure an earlier release.
"""

import argparse
import json
import math
import os
import random
import sys
import tempfile
import time
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import ExitStack
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import pyarrow as pa
import pyarrow.parquet as pq

import commitlake

sys.path.append(str(Path(__file__).resolve().parent.parent))
from benchmarks.figures import keep
from benchmarks.peer.usage import ProcessTree, TreeSampler

USER_CODE = """
from commitlake import ConsumeStatus, TransactionState
def accept(message):
    return ConsumeStatus.CONSUME_SUCCESS
def refuse(message):
    return ConsumeStatus.RECONSUME_LATER
def throw(message):
    raise ConnectionError("the bank is down")
def commit(message):
    return TransactionState.COMMIT
"""
PLAIN_APPEND = "spark.read.parquet({source!r}).write.format('delta').save({table!r})"
SETTINGS = {"retryDelayLevel": " ".join(["1s"] * 18), "transactionTimeOut": "1"}
SCHEMA = pa.schema(
    dict.fromkeys(("topic", "tags", "keys", "sharding_key", "body"), pa.string())
    | {"properties": pa.map_(pa.string(), pa.string())}
)
PROPERTY_NAMES = ("region", "tenant", "trace_id", "content-type", "schema_version", "source")
BATCH_MESSAGES, ROW_GROUPS = 1_000, 8
# Timed messages are due within this time, in another order than the log's.
LONGEST_DELAY_MS = 3_000


@dataclass(frozen=True)
class Step:
    """One call of a command, or of the method of the same name.

    Attributes:
        count_key: The key of the result that counts the messages. None for a validation.
        after: The step that prepares its store. A step without one gets a new store.
        source: Its input, in the work directory.
        wait_seconds: The time after which its messages are due.
    """

    job: str
    count_key: str | None
    after: str | None = None
    source: str | None = None
    options: Mapping[str, Any] = field(default_factory=dict)
    wait_seconds: float = 0
    count_per_message: int = 1


def _consumer(group: str, listener: str) -> dict[str, Any]:
    return {"group": group, "listener": f"life_cycle_code:{listener}", "max_reconsume_times": 1}


STEPS: Mapping[str, Step] = {
    "put": Step("put_messages", "appended", source="plain.parquet"),
    "dispatch": Step("dispatch", "queue_entries", "put"),
    "consume": Step("consume", "consumed", "dispatch", options=_consumer("shipping", "accept")),
    "validate": Step("validate", None, "dispatch", options={"full": True}),
    "send_back": Step("consume", "sent_back", "dispatch", options=_consumer("billing", "throw")),
    "deliver_retries": Step("deliver", "delivered", "send_back", wait_seconds=1.5),
    # A retry has one record for its wait, and one for its delivery.
    "dispatch_retries": Step("dispatch", "queue_entries", "deliver_retries", count_per_message=2),
    "dead_letters": Step(
        "consume", "dead_lettered", "dispatch_retries", options=_consumer("billing", "refuse")
    ),
    "redrive": Step("redrive", "redriven", "dead_letters", options={"where": "topic = '%DLQ%billing'"}),
    "put_jsonl": Step("put_messages", "appended", source="plain.jsonl"),
    "drain": Step("run_cycle", "queue_entries", source="inbox", options={"maintain": False}),
    "put_timed": Step("put_messages", "appended", source="timed.parquet"),
    "deliver_timed": Step("deliver", "delivered", "put_timed", wait_seconds=LONGEST_DELAY_MS / 1000 + 1),
    "put_half": Step("put_messages", "appended", source="half.parquet"),
    "check": Step(
        "check_transactions",
        "committed",
        "put_half",
        options={"checker": "life_cycle_code:commit", "producer_group": "shop"},
    ),
}


class Cost(NamedTuple):
    cpu_seconds: float
    seconds: float


def timed(work: Callable[[], Any]) -> tuple[Cost, Any]:
    """Return the cost of some work in this process and its descendants, and its result."""
    processes = TreeSampler(os.getpid())
    processes.sample()
    used, began = processes.cpu_seconds(), time.monotonic()
    try:
        result = work()
    finally:
        processes.stop()
    processes.sample()
    return Cost(processes.cpu_seconds() - used, time.monotonic() - began), result


class Library:
    """Calls the methods of `Store` in this process's session."""

    name = "library"

    def __init__(self, work: Path) -> None:
        self._spark = commitlake.spark_session("life cycle benchmark")
        self._work, self._stores = work, dict[Path, commitlake.Store]()

    def create(self, store: Path) -> None:
        self._stores[store] = commitlake.Store.create(self._spark, store, settings=SETTINGS)

    def call(self, store: Path, job: str, options: Mapping[str, Any]) -> tuple[Cost, Mapping[str, Any]]:
        named = dict(options)
        inputs = [named.pop("input")] if "input" in named else []
        with mock.patch.object(sys, "path", [str(self._work), *sys.path]):
            cost, result = timed(lambda: getattr(self._stores[store], job)(*inputs, **named))
        return cost, result.as_dict()

    def append(self, source: Path, table: Path) -> Cost:
        rows = self._spark.read.parquet(str(source))
        rows.write.format("delta").save(f"{table}-warm-up")  # the first append takes twice as long
        return timed(lambda: rows.write.format("delta").save(str(table)))[0]


class Command:
    """Starts a process per call."""

    name = "command"

    def __init__(self, work: Path) -> None:
        self._log = work / "command.log"

    def create(self, store: Path) -> None:
        settings = [f"--set={name}={value}" for name, value in SETTINGS.items()]
        self._run("-m", "commitlake", "create_store", "--store", store, *settings)

    def call(self, store: Path, job: str, options: Mapping[str, Any]) -> tuple[Cost, Mapping[str, Any]]:
        flags = [flag(name, value) for name, value in options.items()]
        if negations := {each for each in flags if each.startswith("--no-")}:
            # In a release whose option is off by default, it has no negation.
            self._run("-m", "commitlake", job, "--help")
            unknown = negations - {*self._log.read_text().split()}
            flags = [each for each in flags if each not in unknown]
        cost = self._run("-m", "commitlake", job, "--store", store, "--quiet", *flags)
        *_, result = (line for line in self._log.read_text().splitlines() if line.startswith("{"))
        return cost, json.loads(result)

    def append(self, source: Path, table: Path) -> Cost:
        statement = PLAIN_APPEND.format(source=str(source), table=str(table))
        return self._run("-c", f"import commitlake; spark = commitlake.spark_session(); {statement}")

    def _run(self, *arguments: object) -> Cost:
        with ProcessTree([sys.executable, *arguments], self._log) as process:
            used = process.finish()
        return Cost(used["CPU", "s"], used["time", "s"])


INTERFACES = {each.name: each for each in (Library, Command)}


def flag(name: str, value: object) -> str:
    name = name.replace("_", "-")
    if isinstance(value, bool):
        return f"--{name}" if value else f"--no-{name}"
    return f"--{name}={value}"


def with_preceding(names: Sequence[str], steps: Mapping[str, Any] = STEPS) -> list[str]:
    """Return the named steps and those that lead up to them, in the order in which they run."""
    needed = set(names)
    for name, step in reversed([*steps.items()]):
        if name in needed and step.after:
            needed.add(step.after)
    return [name for name in steps if name in needed]


def message(number: int, topic: str, draw: random.Random) -> dict[str, Any]:
    """Return a message with up to six properties. Its body has about 250 bytes on average, and at most 4,000."""
    note = draw.randbytes(min(math.ceil(draw.lognormvariate(4.2, 0.8)), 1_900)).hex()
    amount = draw.randrange(100_000) / 100
    if number % 5 == 0:
        body = f'Bestellung {number} über {amount} € für "张三"\n{note}'
    elif number % 5 == 1:
        body = f'{{"number": {number}, "items": [{{"price": {amount}}}, {{"gift": true}}], "note": "{note}"}}'
    else:
        body = f'{{"number": {number}, "amount": {amount}, "note": "{note}"}}'
    names = PROPERTY_NAMES[: draw.choice((0, 0, 0, 1, 2, 3, 6))]
    return {
        "topic": topic,
        "tags": draw.choice(("new", "paid", "shipped", None)),
        "keys": f"order-{number}" if number % 10 else f"order-{number} invoice-{number}",
        "sharding_key": f"customer-{draw.randrange(10_000)}" if number % 4 else None,
        "body": body,
        "properties": {name: note[: 2 + 5 * place] for place, name in enumerate(names)} or None,
    }


def message_groups(count: int, topics: Sequence[str]) -> Iterator[list[dict[str, Any]]]:
    """Yield the messages of each row group. Each topic has half as many as the one before it."""
    draw, size = random.Random(count), math.ceil(count / ROW_GROUPS)
    weights = [0.5**place for place in range(len(topics))]
    for start in range(0, count, size):
        numbers = range(start, min(start + size, count))
        chosen = draw.choices(topics, weights, k=len(numbers))
        yield [message(number, topic, draw) for number, topic in zip(numbers, chosen, strict=True)]


def write_inputs(work: Path, count: int, topics: Sequence[str], sources: set[str | None]) -> None:
    """Write the same messages to the Parquet files, and to the other sources that are needed."""
    producer, writers = commitlake.Producer(work / "inbox"), dict[str, pq.ParquetWriter]()
    with ExitStack() as files:
        lines = files.enter_context((work / "plain.jsonl").open("w", encoding="utf-8"))
        for rows in message_groups(count, topics):
            for name, table in parquet_tables(rows).items():
                if name not in writers:
                    writers[name] = files.enter_context(pq.ParquetWriter(work / name, table.schema))
                writers[name].write_table(table)
            if "plain.jsonl" in sources:
                lines.writelines(json.dumps(row, ensure_ascii=False) + "\n" for row in rows)
            if "inbox" in sources:
                for start in range(0, len(rows), BATCH_MESSAGES):
                    batch = rows[start : start + BATCH_MESSAGES]
                    producer.send_batch({**row, "keys": row["keys"].split()} for row in batch)


def parquet_tables(rows: Sequence[Mapping[str, Any]]) -> dict[str, pa.Table]:
    plain, count = pa.Table.from_pylist(rows, SCHEMA), len(rows)
    delays = random.Random(count).choices(range(1_000, LONGEST_DELAY_MS), k=count)
    half = plain.append_column("transaction", pa.repeat(True, count))
    return {
        "plain.parquet": plain,
        "timed.parquet": plain.append_column("delay_ms", pa.array(delays)),
        "half.parquet": half.append_column("producer_group", pa.repeat("shop", count)),
    }


def run_step(interface: Library | Command, store: Path, step: Step, inputs: Path, count: int) -> Cost:
    """Run a step and check its result. A cycle drains a bounded batch, so it is repeated until the inbox is empty."""
    options = dict(step.options)
    is_drain = step.job == "run_cycle"
    if step.source:
        options["inbox" if is_drain else "input"] = str(inputs / step.source)
    calls = [interface.call(store, step.job, options)]
    while is_drain and any((inputs / "inbox").glob("[!_.]*.jsonl")):
        calls.append(interface.call(store, step.job, options))
    costs, results = zip(*calls, strict=True)
    key, expected = (step.count_key, count * step.count_per_message) if step.count_key else ("broken", 0)
    counts = [result["dispatch"] for result in results] if is_drain else results
    if sum(each[key] for each in counts) != expected:
        raise SystemExit(f"{step.job}: expected {key} to be {expected:,}, found {results}")
    return Cost(*map(sum, zip(*costs, strict=True)))


def life_cycle(
    interface: Library | Command, work: Path, names: Sequence[str], count: int, topics: Sequence[str]
) -> Iterator[tuple[str, Cost]]:
    """Yield the cost of the plain append, and then of each step."""
    write_inputs(work, count, topics, {STEPS[name].source for name in names})
    yield "plain_append", interface.append(work / "plain.parquet", work / "plain")
    stores, groups = dict[str, Path](), set[str]()
    for name in names:
        step = STEPS[name]
        store = stores[name] = stores[step.after] if step.after else work / f"store-{name}"
        if not step.after:
            interface.create(store)
        if (group := step.options.get("group")) and group not in groups:
            groups.add(group)
            for topic in topics:
                interface.call(store, "subscribe", {"group": group, "topic": topic})
        time.sleep(step.wait_seconds)
        yield name, run_step(interface, store, step, work, count)


def measure(way: str, names: Sequence[str], count: int, topics: Sequence[str], warm_up: int) -> None:
    with tempfile.TemporaryDirectory(prefix="commitlake-bench-") as directory:
        work = Path(directory)
        (work / "life_cycle_code.py").write_text(USER_CODE)
        interface = INTERFACES[way](work)
        if warm_up and interface.name == Library.name:
            (work / "warm-up").mkdir()
            list(life_cycle(interface, work / "warm-up", names, warm_up, topics))
        costs = {}
        for name, cost in life_cycle(interface, work, names, count, topics):
            costs[name] = cost
            plain = costs["plain_append"].cpu_seconds
            print(
                f"{way:<8}{name:<17}{cost.cpu_seconds:7.1f} s CPU {cost.seconds:7.1f} s wall "
                f"{cost.cpu_seconds / plain:5.1f} ×",
                flush=True,
            )
            keep(f"life cycle, {way}: {name}", cost.cpu_seconds, "CPU s", plain_Delta_append=plain)


def main() -> None:
    options = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    options.add_argument("--messages", type=int, default=1_000_000)
    options.add_argument("--through", default=",".join(INTERFACES), help="interfaces, separated by commas")
    options.add_argument("--only", default=",".join(STEPS), help=f"some of {', '.join(STEPS)}")
    options.add_argument("--topics", type=int, default=3)
    options.add_argument("--warm-up", type=int, default=20_000, help="messages; 0 for no warm-up")
    asked = options.parse_args()
    ways, names = asked.through.split(","), asked.only.split(",")
    for given, known in ((ways, INTERFACES), (names, STEPS)):
        if unknown := {*given} - {*known}:
            options.error(f"{', '.join(sorted(unknown))}: expected some of {', '.join(known)}")
    topics = [f"orders-{number}" for number in range(asked.topics)]
    for way in ways:
        measure(way, with_preceding(names), asked.messages, topics, asked.warm_up)


if __name__ == "__main__":
    main()
