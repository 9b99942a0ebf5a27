"""Transactions and their checks, on a clock that the tests move."""

import pytest

from commitlake.pipelines.brokers.gateway import checks, protocol
from commitlake.pipelines.brokers.gateway.protocol import DENIED, ILLEGAL, OK, UNAVAILABLE
from commitlake.pipelines.messaging.inbox.half_files import start_times_ms
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, ROLLED_BACK
from tests.brokers.gateway.serving import publish, send_fields, serving, wait_until
from tests.brokers.gateway.test_sends import waiting_bodies, waiting_properties
from tests.messaging.inbox.drains import left_in, waiting_rows


def after(clock, served, milliseconds):
    clock.now_ms += milliseconds
    served.await_tick()


def test_commit_takes_its_place_in_the_order_of_arrival(clock, client, inbox):
    transaction = client.begin(b"half", {"UNIQ_KEY": "K"})
    assert (waiting_rows(inbox), start_times_ms(inbox)) == ([], [clock.now_ms])
    fields = {"transactionId": transaction, "commitOrRollback": "8", "producerGroup": "g"}
    client.socket.sendall(
        client.encode(protocol.SEND_V2, send_fields(), b"before", is_one_way=True)
        + client.encode(protocol.END_TRANSACTION, fields, is_one_way=True)
    )
    client.send(b"after")
    assert waiting_bodies(inbox) == [b"before", b"half", b"after"]
    assert (waiting_properties(inbox)[1], waiting_rows(inbox)[1]["sys_flag"]) == (
        {"UNIQ_KEY": "K", "PGROUP": "g"},
        0,
    )


@pytest.mark.parametrize(
    ("outcomes", "bodies"),
    [
        ((COMMITTED, ROLLED_BACK, COMMITTED), [b"x"]),
        ((ROLLED_BACK, COMMITTED), []),
        ((PLAIN, COMMITTED), [b"x"]),
    ],
)
def test_first_outcome_wins_across_restarts(inbox, outcomes, bodies):
    with serving(inbox) as served:
        transaction = served.connect().begin()
    for outcome in outcomes:
        with serving(inbox) as served:
            assert served.connect().end(transaction, outcome).code == OK
    assert (waiting_bodies(inbox), len(left_in(inbox))) == (bodies, len(bodies))


def test_transactions_with_the_same_key_are_separate(client, inbox):
    first, second = (client.begin(body, {"UNIQ_KEY": "K"}) for body in (b"first", b"second"))
    client.end(first, ROLLED_BACK)
    client.end(second, COMMITTED)
    assert waiting_bodies(inbox) == [b"second"]


def test_another_group_cannot_end_a_transaction(client, inbox):
    assert client.end(client.begin(), COMMITTED, group="other").code == DENIED
    assert waiting_rows(inbox) == []


@pytest.mark.parametrize("fields", [{"properties": {"DELAY": "1"}}, {"properties": {}, "group": "a b"}])
def test_invalid_half_message_is_refused(client, inbox, fields):
    reply = client.send(**fields | {"properties": {"TRAN_MSG": "true", **fields["properties"]}})
    assert (reply.code, left_in(inbox)) == (ILLEGAL, [])


def test_checks_follow_the_stores_settings_and_end_in_a_discard(clock, inbox):
    publish(inbox, transactionTimeOut=1_000, transactionCheckInterval=5_000, transactionCheckMax=2)
    with serving(inbox) as served:
        client = served.connect()
        transaction = client.begin(b"body", {"UNIQ_KEY": "K"})
        for milliseconds, count in [(999, 0), (1, 1), (4_999, 1), (1, 2), (4_999, 2)]:
            after(clock, served, milliseconds)
            assert (client.checked(), waiting_rows(inbox)) == ([transaction] * count, [])
        after(clock, served, 1)
        client.end(transaction, COMMITTED)
    assert [row["transaction"] for row in waiting_rows(inbox)] == [True]
    assert waiting_properties(inbox)[0]["TRANSACTION_CHECK_TIMES"] == "2"
    assert "('K' in topic T) after 2 checks (transactionCheckMax). To deliver it," in served.warnings[-1]
    assert client.checks[0].is_one_way
    assert b"body" in client.checks[0].body


def test_immunity_replaces_the_timeout(clock, served, client):
    transaction = client.begin(properties={"CHECK_IMMUNITY_TIME_IN_SECONDS": "60"})
    after(clock, served, 59_999)
    assert client.checked() == []
    after(clock, served, 1)
    assert client.checked() == [transaction]


def test_only_sent_checks_count(clock, inbox):
    publish(inbox, transactionCheckMax=1)
    with serving(inbox) as served:
        sender, other = served.connect(), served.connect()
        transaction = sender.begin()
        other.heartbeat("another")
        sender.request(protocol.UNREGISTER, {"producerGroup": "g"})
        for _ in range(3):
            after(clock, served, 60_000)
        assert (sender.checked(), other.checked(), waiting_rows(inbox)) == ([], [], [])
        assert served.readings.unreachable_transactions == len(served.warnings) == 1
        other.heartbeat("another", "g")
        served.await_tick()
        assert other.checked() == [transaction]
        other.end(transaction, COMMITTED)
    assert waiting_bodies(inbox) == [b"x"]


def test_producers_of_a_group_are_asked_in_turn(clock, served):
    clients = [served.connect() for _ in range(3)]
    for each in clients:
        each.heartbeat("g")
    transaction = clients[0].begin()
    clients.pop(0).close()
    wait_until(lambda: served.readings.connections == 2)
    for _ in range(2):
        after(clock, served, 30_000)
    assert [each.checked() for each in clients] == [[transaction]] * 2


def test_check_count_survives_a_restart(clock, inbox):
    publish(inbox, transactionCheckMax=1, transactionCheckInterval=10**7)
    with serving(inbox) as served:
        served.connect().begin()
        after(clock, served, 6_000)
    with serving(inbox) as served:
        (client := served.connect()).heartbeat("g")
        served.await_tick()
        assert waiting_rows(inbox) == []
        after(clock, served, 2 * 10**7)
        assert (client.checked(), served.readings.discarded) == ([], 1)


def test_unreachable_transaction_is_discarded_after_the_retention(clock, inbox):
    publish(inbox, fileReservedTime=1)
    with serving(inbox) as served:
        served.connect().begin()
    with serving(inbox) as served:
        after(clock, served, 3_600_000)
        assert waiting_rows(inbox) == []
        after(clock, served, 1)
        assert waiting_properties(inbox)[0]["TRANSACTION_CHECK_TIMES"] == "0"
    assert "after 1 hour (fileReservedTime)" in served.warnings[-1]


def test_unreachable_transaction_is_named_after_a_restart(clock, inbox):
    with serving(inbox) as served:
        served.connect().begin(properties={"UNIQ_KEY": "K"}, topic="Orders")
    with serving(inbox) as served:
        after(clock, served, 6_000)
    assert "1 open transaction ('K' in topic Orders): no producer of group g is" in served.warnings[-1]


@pytest.mark.parametrize(
    ("keys", "shown"), [(["K"], "K"), (["it's"], "KEY"), (["K" * 200], "KEY"), ("AB", "KEY")]
)
def test_redrive_command_has_only_a_single_plain_key(clock, inbox, monkeypatch, keys, shown):
    monkeypatch.setattr(checks, "PASS_SECONDS", 600)
    publish(inbox, transactionCheckMax=0)
    with serving(inbox) as served:
        for key in keys:
            served.connect().begin(properties={"UNIQ_KEY": key})
        after(clock, served, 6_000)
    assert served.warnings[-1].endswith(f"""AND unique_key = "{shown}"'`.""")


@pytest.mark.parametrize(("hours", "open_ms"), [(1, 3_600_000), (0, 6_000)])
def test_immunity_ends_with_the_retention(clock, inbox, hours, open_ms):
    publish(inbox, fileReservedTime=hours)
    with serving(inbox) as served:
        served.connect().begin(properties={"CHECK_IMMUNITY_TIME_IN_SECONDS": "300000"})
        for milliseconds, discarded in [(open_ms, 0), (1, 1)]:
            after(clock, served, milliseconds)
            assert (served.readings.discarded, served.readings.checks) == (discarded, 0)


def test_open_transactions_are_limited(inbox):
    with serving(inbox, {"open_transactions": 2}) as served:
        client = served.connect()
        first, _ = client.begin(), client.begin()
        assert [client.send(properties={"TRAN_MSG": text}).code for text in ("true", "false")] == [
            UNAVAILABLE,
            OK,
        ]
        client.end(first, ROLLED_BACK)
        assert client.begin()


def test_deleted_or_damaged_files_do_not_stop_the_others(clock, inbox):
    with serving(inbox) as served:
        damaged, deleted, kept = (served.connect().begin() for _ in range(3))
    next(inbox.glob(f"*{damaged}*")).write_text("{")
    with serving(inbox) as served:
        next(inbox.glob(f"*{deleted}*")).unlink()
        (client := served.connect()).heartbeat("g")
        after(clock, served, 6_000)
        wait_until(lambda: served.readings.open_transactions == 1)
        assert wait_until(client.checked) == [kept]
    assert all(each in str(served.warnings) for each in (damaged, deleted))
