"""When a read may begin."""

import re

import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.workflows.mysql import visibility


class Server:
    """Answers from functions of the seconds that have been slept."""

    def __init__(self, monkeypatch, **state):
        self.now, self.state = 0.0, state
        monkeypatch.setattr(visibility, "time", self)

    def monotonic(self):
        return self.now

    def sleep(self, seconds):
        self.now += seconds

    def __call__(self, sql):
        state = {name: value(self.now) for name, value in self.state.items()}
        if "semi_sync" in sql:
            status = {"wait_sessions": state.get("waiting", 0), "yes_tx": state.get("acknowledged", 0)}
            return [
                {"variable_name": f"Rpl_semi_sync_source_{name}", "value": str(n)}
                for name, n in status.items()
            ]
        if "REPLICA" in sql:
            return [{"seconds_behind_source": state["lag"]}] if "lag" in state else []
        assert "XA" in sql
        return [{"data": name} for name in state.get("prepared", ())]


@pytest.mark.parametrize(
    ("state", "seconds"),
    [
        ({}, 0),
        ({"waiting": lambda now: int(now < 10)}, 10),
        ({"waiting": lambda _: 2, "acknowledged": int}, 3),
        ({"lag": lambda _: "30"}, 31),
        ({"prepared": lambda now: ["a"] if now < 5 else ["b"]}, 5),
    ],
)
def test_read_waits_for_what_canal_has_seen(state, seconds, monkeypatch):
    visibility.await_visibility(server := Server(monkeypatch, **state))
    assert server.now - visibility.COMMIT_SECONDS == pytest.approx(seconds, abs=0.3)


@pytest.mark.parametrize("state", [{"lag": lambda _: None}, {"waiting": lambda _: 1}])
def test_server_that_stays_behind_is_not_read(state, monkeypatch):
    with pytest.raises(StoreError) as raised:
        visibility.await_visibility(Server(monkeypatch, **state))
    assert raised.value.code == "DATABASE_NOT_READY"


def test_stopped_named_connection_of_mariadb_is_a_replica(monkeypatch):
    server = Server(monkeypatch)

    def mariadb(sql):
        if "SLAVE" not in sql:
            return server(sql)
        is_all = re.sub(r"/\*![0-9]{5} .*?\*/|/\*M!|\*/", "", sql).split() == [
            "SHOW",
            "ALL",
            "SLAVES",
            "STATUS",
        ]
        return [{"connection_name": "west", "seconds_behind_master": None}] * is_all

    with pytest.raises(StoreError, match="replication is stopped"):
        visibility.await_visibility(mariadb)
