"""Archive the topics of a running RocketMQ cluster into a store."""
