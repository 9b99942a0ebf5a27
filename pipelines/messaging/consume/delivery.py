"""The interface through which a consumer has its listener called: in Spark tasks, or in the group's own processes."""

import math
from abc import ABC, abstractmethod
from collections.abc import Collection, Mapping, Sequence
from typing import Any, Protocol

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.storage.store.snapshot import Snapshot


class JobSchedule(Protocol):
    """The schedule of the job that polls a consumer. Any thread may use it.

    Attributes:
        stopped_at: The `time.monotonic` at which the job was told to stop, or infinity.
    """

    stopped_at: float

    def wake(self) -> None:
        """Poll before the next interval."""


class Handover(Protocol):
    """How a stopping consumer gives up its queues while some still have calls."""

    def poll_for_handover(self) -> bool:
        """Release the drained queues if the consumer rebalances. Return False if it does not, or has none left."""

    def release_others(self, busy: Collection[Queue]) -> None:
        """Commit all offsets, and release the queues whose lock names are not `busy`."""


class Delivery(ABC):
    """Reads a consumer's queues and calls its listener. The defaults suit a delivery that has no calls between polls.

    One thread at a time may poll and close it. Any thread may call the methods that say so.

    Attributes:
        needs_task_slots: Whether the calls occupy Spark's task slots.
    """

    needs_task_slots: bool

    @property
    @abstractmethod
    def hook(self) -> Any:
        """The user's hook, for the messages that are sent back."""

    @abstractmethod
    def read(
        self,
        run: ConsumerRun,
        trackers: Sequence[OffsetTracker],
        class_filters: Mapping[Subscription, ClassFilter],
    ) -> None:
        """Deliver the messages that are readable now, and settle the calls that have ended."""

    @abstractmethod
    def needs_poll(self, snapshot: Snapshot) -> bool:
        """Return whether there are messages to read, results to settle, or a failure to report."""

    @abstractmethod
    def release(self) -> None:
        """Settle for the last time under the current lease."""

    @property
    def is_busy(self) -> bool:
        """Whether a call is running outside a poll, or will start without one. Any thread may ask."""
        return False

    @property
    def oldest_call_seconds(self) -> float:
        """How long the oldest such call has lasted, or 0. Any thread may ask."""
        return 0.0

    @property
    def send_back_error(self) -> StoreError | None:
        """The failure that holds some queues, while the others continue. Any thread may ask."""
        return None

    def expect_suitable(self, options: CallOptions) -> None:
        """Raise BadInput if the listener cannot be loaded, or the options do not apply to it."""
        return

    def settle(self, next_in_seconds: float = math.inf) -> None:
        """Send back the failures so far, and commit the offsets that follow from the finished calls.

        Args:
            next_in_seconds: When the next settlement will come. Failures may wait for it, and their queues' offsets too.
        """
        return

    def drop_outdated(self, snapshot: Snapshot) -> None:
        """Drop the buffered messages that a change in the store affects. Any thread may call this."""
        return

    def forget(self) -> None:
        """Drop all buffers, with their results."""
        return

    def drain_others(self, kept: Collection[Queue], held: Collection[Queue]) -> Collection[Queue]:
        """Drain all queues except `kept` for a handover. Return those that are not drained yet, if their lock is `held`."""
        return ()

    def halt(self, seconds: float) -> bool:
        """Start no further call, and wait up to some time for the running ones. Return whether they have ended."""
        return True

    def finish(self, handover: Handover) -> None:
        """Go on with the buffered messages for a few seconds, wait for the running calls, and settle them."""
        return

    def kill(self) -> None:
        """End the running calls now, and ignore their results. Any thread may call this."""
        return

    def close(self) -> None:
        """End the processes. A call that is still running is killed."""
        return
