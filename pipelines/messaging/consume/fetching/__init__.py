"""Read a group's messages from the log: size and filter the batches, and share the log's tail."""
