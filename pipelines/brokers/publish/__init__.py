"""Send a store's messages to a running RocketMQ cluster."""
