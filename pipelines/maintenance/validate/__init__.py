"""Row-level invariants of a store's tables, validated with Great Expectations, and the available repairs."""
