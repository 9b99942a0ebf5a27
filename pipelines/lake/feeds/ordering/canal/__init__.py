"""Order Canal's messages, which have no position in the binlog. Start with `event_order.py`."""
