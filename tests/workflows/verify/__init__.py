"""The decisions of `verify`, and its wait during an outage or a deferred rewrite. tests/databases has the live tests."""
