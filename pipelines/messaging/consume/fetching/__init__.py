"""Read a group's messages from the log: choose the replica, size the batches, and share the log's tail."""
