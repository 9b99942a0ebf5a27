"""The rows of `in_flight`. The column `tries` has a message's failed attempts, and is 0 or negated for a hold."""

from dataclasses import dataclass

from pyspark.sql import Row

ATTEMPTS_SQL = "abs(CAST(tries AS BIGINT))"


@dataclass(frozen=True, order=True)
class Wait:
    """A message that blocks its queue until its next attempt at `due_ms`.

    Attributes:
        attempts: Its failed attempts. Positive, unless it holds its group.
        holds_group: Its listener has raised RetryLater, which uses no attempt.
    """

    queue_offset: int
    attempts: int
    due_ms: int
    holds_group: bool = False

    @classmethod
    def of(cls, row: Row) -> Wait:
        return cls(row.queue_offset, abs(row.tries), row.due_ms, holds_group=row.tries <= 0)

    def as_row(self, group: str, queue: tuple[str, int]) -> tuple[str, str, int, int, int, int]:
        tries = -self.attempts if self.holds_group else self.attempts
        return group, *queue, self.queue_offset, tries, self.due_ms


# The messages of the listener call that blocks a queue, in offset order.
Waits = tuple[Wait, ...]
