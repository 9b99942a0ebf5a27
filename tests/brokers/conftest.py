"""Fixtures for the tests of the remoting client, archive and publish."""

import pytest

from commitlake.pipelines.brokers.remoting.access import ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN
from tests.brokers.remoting import fake_cluster


@pytest.fixture
def cluster(monkeypatch):
    """A fake cluster with the brokers `a` and `b`, and no keys in the environment."""
    for name in (ACCESS_KEY, SECRET_KEY, SECURITY_TOKEN):
        monkeypatch.delenv(name, raising=False)
    with fake_cluster.fake_cluster() as started:
        yield started


@pytest.fixture
def closed_port():
    with fake_cluster.closed_port() as address:
        yield address
