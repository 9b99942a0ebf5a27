"""Derive one target from the typed view of one topic."""
