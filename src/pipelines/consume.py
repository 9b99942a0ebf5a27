"""Version 0.1 import path. New code imports from `commitlake`."""

from commitlake.pipelines.messaging.consume import ConsumeStatus, Message, allocate

__all__ = ["ConsumeStatus", "Message", "allocate"]
