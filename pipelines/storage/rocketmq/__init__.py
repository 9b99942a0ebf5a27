"""RocketMQ's record format, names and settings, independent of how a store is kept."""
