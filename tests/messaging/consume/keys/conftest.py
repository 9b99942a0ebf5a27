import pytest

from commitlake import Store
from commitlake.pipelines.messaging.consume.keys import backlog
from tests.messaging.consume.keys.groups import Tenants


@pytest.fixture
def tenants(spark, new_store, tmp_path, monkeypatch):
    """A store without topics, in which a key lags from its fifth message on."""
    for name, value in {"_SHARE": 4, "_FEWEST_CALLS": 1, "_FIRST_ENTRIES": 20, "_COUNTED_FROM": 10}.items():
        monkeypatch.setattr(backlog, name, value)
    (directory := tmp_path / "listener").mkdir()
    group = Tenants(Store(spark, new_store().uri), directory, monkeypatch)
    yield group
    group.set()
    group.stop_all()
