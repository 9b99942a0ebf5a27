"""Which tables `sync --snapshot` loads, without a database. tests/lake/feeds/test_loads.py has how a feed applies a load."""
