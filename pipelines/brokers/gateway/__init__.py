"""A server that accepts the sends of RocketMQ's producers into an inbox. It must not import Spark."""
