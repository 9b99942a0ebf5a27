"""Read-only queries: messages by id, key, offset or time, queue status, lineage and consumer lag."""
