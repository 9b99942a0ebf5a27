"""Mutation fuzzing of the parsers that need no Spark session: `python -m tests.fuzz TARGET --seconds 600`."""
