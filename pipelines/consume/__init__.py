"""Reading as a consumer group: who reads which queue, what a listener says, how far each has come."""

from commitlake.pipelines.consume.allocation import allocate
from commitlake.pipelines.consume.status import ConsumeStatus
from commitlake.pipelines.log.message import Message

__all__ = ["ConsumeStatus", "Message", "allocate"]
