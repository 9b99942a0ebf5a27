"""Retention: re-append pending messages, then delete expired commit log segments."""
