"""The interface through which a consumer has its listener called: in Spark tasks, or in the group's own processes."""

from abc import ABC, abstractmethod
from collections.abc import Mapping, Sequence
from typing import Any

from commitlake.pipelines.messaging.consume.offsets.tracker import OffsetTracker
from commitlake.pipelines.messaging.consume.options import CallOptions
from commitlake.pipelines.messaging.consume.run import ConsumerRun
from commitlake.pipelines.messaging.consume.subscriptions.stored import Subscription
from commitlake.pipelines.reading.filter.class_filters import ClassFilter
from commitlake.pipelines.storage.store.snapshot import Snapshot


class Delivery(ABC):
    """Reads a consumer's queues and calls its listener. Only a `PushDelivery` has calls between two polls."""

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
        """Deliver the messages that are readable now, and settle the calls that have ended."""

    @abstractmethod
    def needs_poll(self, snapshot: Snapshot) -> bool:
        """Return whether there are messages to read, results to settle, or a failure to report."""

    @abstractmethod
    def release(self) -> None:
        """Settle for the last time under the current lease."""

    @abstractmethod
    def forget(self) -> None:
        """Drop all state of the last poll, including any unsettled results."""
