"""Import a RocketMQ store directory, once or continuously as a mirror of a live broker."""
