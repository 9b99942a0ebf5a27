"""Apache RocketMQ's message store as Delta tables and PySpark jobs."""
