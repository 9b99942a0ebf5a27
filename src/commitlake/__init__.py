"""Apache RocketMQ's message store as Delta tables and PySpark jobs."""

__version__ = "0.2.0"
