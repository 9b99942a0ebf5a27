"""Version 0.1 import path. New code uses `commitlake.pipelines.broker_files.data_source`."""

from commitlake.pipelines.broker_files.data_source import RocketmqStore

__all__ = ["RocketmqStore"]
