"""Build the tables derived from the commit log: `consume_queue`, `message_index`, `parked` and `claims`."""
