"""Retries, dead letters and redrive of messages that a consumer group failed to process."""
