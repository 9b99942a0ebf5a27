"""Version 0.1 import path. New code imports from `commitlake`."""

from commitlake.pipelines.brokers.broker_files.data_source import RocketmqStore

__all__ = ["RocketmqStore"]
