"""The interface between the workloads and the two systems that are compared."""

import time
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from itertools import islice
from pathlib import Path
from typing import Any, Protocol

import psutil

# The period of the rounds of `sync`, and of Flink's checkpoints.
EVERY_SECONDS = 10


@dataclass(frozen=True)
class Task:
    """The job that a side runs.

    Attributes:
        case: canal, json, steady or snapshot.
        messages: The size of a backlog, after which the job ends. Zero if there is no backlog.
        mysql_port: The database of a snapshot.
    """

    case: str
    topic: str
    messages: int = 0
    mysql_port: int = 0


class Side(Protocol):
    """A broker, and the system that turns its topics into tables. Each run writes below its own directory, `work`.

    Attributes:
        commits: The pattern of a table's commit files.
    """

    name: str
    commits: str
    broker: psutil.Process

    def create(self, topic: str, queues: int) -> None:
        """Create a topic."""

    def send(self, topic: str, queue: int, bodies: Sequence[str]) -> None:
        """Send one batch, and wait for its acknowledgement."""

    def command(self, task: Task, work: Path) -> list[object]:
        """Return the command to measure."""

    def orders_table(self, work: Path) -> Path:
        """Return the directory of the feed table shop.orders."""

    def rows(self, work: Path) -> Iterator[Sequence[Any]]:
        """Read the rows of all tables, each with its table's name first."""


def fill(
    sides: Sequence[Side], topic: str, queues: int, bodies: Iterator[str], per_batch: int = 1000
) -> None:
    """Create a topic on each side, and send the same batches to its queues in turn."""
    for side in sides:
        side.create(topic, queues)
    for number, batch in enumerate(iter(lambda: list(islice(bodies, per_batch)), [])):
        for side in sides:
            side.send(topic, number % queues, batch)
    time.sleep(2)  # RocketMQ builds its consume queues in the background
