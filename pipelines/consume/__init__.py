"""Consumer groups: queue allocation, delivery to listeners, and offsets."""

from commitlake.pipelines.consume.allocation import allocate
from commitlake.pipelines.consume.status import ConsumeStatus
from commitlake.pipelines.log.message import Message

__all__ = ["ConsumeStatus", "Message", "allocate"]
