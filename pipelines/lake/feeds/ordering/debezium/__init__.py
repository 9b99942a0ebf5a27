"""Order Debezium's records by their positions in the database's log. Start with `event_order.py`."""
