"""Assign offsets and append to the commit log exactly once."""
