"""Fixtures for the tests against real servers."""

from contextlib import ExitStack

import pytest

from tests.brokers.remoting.real_cluster import ADMIN, real_cluster


@pytest.fixture(scope="module")
def start_cluster(tmp_path_factory):
    """Start real servers, which run until the module's tests end."""
    with ExitStack() as started:

        def start(version, *brokers, settings=None):
            directory = tmp_path_factory.mktemp("rocketmq")
            return started.enter_context(real_cluster(version, directory, brokers, settings=settings))

        yield start


@pytest.fixture
def use_keys(monkeypatch):
    """Set the administrator's keys, and return a function that sets others."""

    def use(keys):
        for name, value in keys.items():
            monkeypatch.setenv(name, value)

    use(ADMIN)
    return use
