"""Consumer groups: queue allocation, delivery to listeners, and offsets."""

from commitlake.pipelines.messaging.consume.allocation import allocate
from commitlake.pipelines.messaging.consume.status import ConsumeStatus
from commitlake.pipelines.storage.log.message import Message

__all__ = ["ConsumeStatus", "Message", "allocate"]
