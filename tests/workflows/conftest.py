"""Fixtures for the tests of `sync`."""

from tests.brokers.conftest import closed_port, cluster

__all__ = ["closed_port", "cluster"]
