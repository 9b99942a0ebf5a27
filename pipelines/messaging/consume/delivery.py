"""The interface through which a consumer has its listener called: in Spark tasks, or in the group's own processes."""

import math
from abc import ABC, abstractmethod
from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Any

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.queues import Queue
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.storage.store.snapshot import Snapshot


class Delivery(ABC):
    """Reads a consumer's queues and calls its listener. The defaults suit one whose calls end with their batch.

    One thread at a time may poll and close it. Any thread may use its properties, `drop_outdated` and `kill`.
    """

    # Whether the calls occupy Spark's task slots.
    needs_slot = True

    @property
    def is_busy(self) -> bool:
        """Whether a call is running outside a poll, or will start without one."""
        return False

    @property
    def oldest_call_seconds(self) -> float:
        """How long the oldest such call has lasted, or 0."""
        return 0.0

    @property
    def held_error(self) -> StoreError | None:
        """The reason why some queues wait, while the others continue."""
        return None

    @abstractmethod
    def prepare(self, options: CallOptions) -> Any:
        """Return the user's hook, for the messages that are sent back.

        Raises:
            BadInput: If the listener cannot be loaded, or the options do not apply to it.
        """

    @abstractmethod
    def read(
        self,
        run: ConsumerRun,
        trackers: Sequence[OffsetTracker],
        class_filters: Mapping[Subscription, ClassFilter],
    ) -> None:
        """Deliver the messages that are readable now."""

    @abstractmethod
    def needs_poll(self, snapshot: Snapshot) -> bool:
        """Return whether there are messages to read, results to settle, or a failure to report."""

    @abstractmethod
    def forget(self) -> None:
        """Drop all state of the last poll, including any unsettled results."""

    def settle(self, next_in_seconds: float = math.inf) -> None:
        """Send back the failures so far, and commit the offsets that follow from the finished calls.

        Args:
            next_in_seconds: When the next settlement will come. Failures may wait for it, and their queues' offsets too.
        """

    def commit(self, run: ConsumerRun, trackers: Sequence[OffsetTracker]) -> None:
        """End a poll: settle what `read` has left, and raise the failure that has stopped the calls, if any."""

    def release(self) -> None:
        """Settle for the last time under the current lease."""
        self.forget()

    def drop_outdated(self, snapshot: Snapshot) -> None:
        """Drop the buffered messages that a change in the store affects."""

    def drain_others(self, kept: Collection[Queue], held: Collection[Queue]) -> set[Queue]:
        """See `MessagePool.drain_others`."""
        return set()

    def halt(self, seconds: float) -> bool:
        """Start no further call, and wait up to some time for the running ones. Return whether they have ended."""
        return True

    def finish(
        self, hand_over: Callable[[], bool], release_others: Callable[[Collection[Queue]], None]
    ) -> None:
        """Continue with the buffered messages for a few seconds, wait for the running calls, and settle them.

        Args:
            hand_over: Polls, to release the drained queues. Returns False if none is left to hand over.
            release_others: See `QueueShare`.
        """

    def kill(self) -> None:
        """End the running calls now, and ignore their results."""

    def close(self) -> None:
        """End the listener's processes. A call that is still running is killed."""
