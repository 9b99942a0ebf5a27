"""A client of RocketMQ's remoting protocol, and the `rocketmq` data source."""
