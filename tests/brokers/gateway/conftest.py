import pytest

from commitlake.pipelines.brokers.gateway import broker, server
from tests.brokers.gateway.installing import install_wheel
from tests.brokers.gateway.serving import serving
from tests.messaging.inbox.conftest import inbox, opened  # noqa: F401


@pytest.fixture(autouse=True)
def _quick_ticks(monkeypatch):
    monkeypatch.setattr(server, "TICK_SECONDS", 0.005)
    monkeypatch.setattr(server, "STOP_SECONDS", 0)  # a `Producer` keeps its idle connections open


@pytest.fixture(scope="session")
def installed(tmp_path_factory):
    return install_wheel(tmp_path_factory.mktemp("installed"))


@pytest.fixture
def served(inbox):  # noqa: F811
    with serving(inbox) as running:
        yield running


@pytest.fixture
def client(served):
    return served.connect()


class Clock:
    def __init__(self):
        self.now_ms = broker.system_time_ms()


@pytest.fixture
def clock(monkeypatch):
    """The gateway's time, which stands still until the test changes `now_ms`."""
    stopped = Clock()
    monkeypatch.setattr(broker, "system_time_ms", lambda: stopped.now_ms)
    return stopped
