"""Layer 6: the exchange of messages with RocketMQ brokers."""
