"""The base class of operations."""

from collections.abc import Sequence
from dataclasses import dataclass, field
from random import Random
from typing import ClassVar, Self

from tests.model.deployment import Deployment

TARGETS = {"append", "upsert", "feed"}
# The state in a store's own directory, which replication and backups copy. Only a feed reads the log's topic `binlog`.
STORE = {"log", "binlog", "positions", "schemas", "erasures", "queues", "groups"}


@dataclass(frozen=True)
class Outcome:
    """A step's expected report and side effects outside the tables.

    Attributes:
        delivered: The numbers of the messages that a listener or the brokers get.
        lost: The upstream messages that are counted as lost.
        completed: The days of the erasures that it completes in the master.
        cancelled: The number of messages that it cancels.
        lag: The possible lags of the consumer group afterwards, if the step reports one.
        warns: Whether it must warn of its effect on consumers.
    """

    delivered: Sequence[int] = ()
    lost: int = 0
    completed: set[int] = field(default_factory=set)
    cancelled: int = 0
    lag: range | None = None
    warns: bool = False


@dataclass(frozen=True)
class Operation:
    """An operation with its arguments, which makes one step of a run.

    Attributes:
        reads, writes: The state that it uses. Runs must cover the pairs of operations that share any.
        kill: If set, a first attempt is killed after this fraction of its commits, and the step is then repeated.
    """

    name: ClassVar[str]
    reads: ClassVar[set[str]] = set()
    writes: ClassVar[set[str]] = set()
    can_be_killed: ClassVar[bool] = True
    kill: float | None = field(default=None, kw_only=True)

    @property
    def variant(self) -> str:
        """A word for its arguments, by which a script can ask for them."""
        return ""

    @classmethod
    def choose(cls, model: Deployment, chance: Random) -> Self | None:
        """Return a step with random arguments, or None if it cannot run now or would have nothing to do."""
        raise NotImplementedError

    def apply(self, model: Deployment, observed: Sequence[int]) -> Outcome | None:
        """Change the model. `observed` is the real `Outcome.delivered`, for the choices that are the product's."""
        raise NotImplementedError
