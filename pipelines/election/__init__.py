"""Rank the replicas of a store for reading and for promotion."""
