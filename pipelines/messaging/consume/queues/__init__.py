"""Which queues a client reads, and its leases on them."""

Queue = tuple[str, int]  # (topic, queue_id)
# Message columns that are constant per queue, and therefore not sent to Python.
QUEUE_COLUMNS = ("topic", "queue_id", "max_unpacked_bytes")
