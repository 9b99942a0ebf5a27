"""Export a store as a RocketMQ store directory, or selected messages as rows."""
