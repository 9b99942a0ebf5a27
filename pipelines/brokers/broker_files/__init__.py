"""Read a RocketMQ broker's commit log, consume queues and configuration as a restarted broker would."""
