"""Version 0.1 import path. New code uses `commitlake.pipelines.consume`."""

from commitlake.pipelines.consume import ConsumeStatus, Message, allocate

__all__ = ["ConsumeStatus", "Message", "allocate"]
