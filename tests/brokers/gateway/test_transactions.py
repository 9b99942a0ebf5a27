"""Transactions and their checks, on a clock that the tests move."""

import errno
import json
import os

import pytest

from commitlake.pipelines.brokers.gateway import checks, protocol, records, transactions
from commitlake.pipelines.brokers.gateway.protocol import DENIED, ILLEGAL, OK, TOO_LATE, UNAVAILABLE
from commitlake.pipelines.messaging.inbox.directory import GATEWAY_MOVED, GATEWAY_NUMBER, GATEWAY_NUMBERS_FILE
from commitlake.pipelines.messaging.inbox.half_files import start_times_ms
from commitlake.pipelines.messaging.inbox.writing import content_of
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, PREPARED, ROLLED_BACK
from commitlake.pipelines.storage.rocketmq.limits import join_properties
from tests.brokers.gateway.serving import end_fields, json_frame, publish, send_fields, serving, wait_until
from tests.brokers.gateway.test_sends import waiting_bodies, waiting_properties
from tests.messaging.inbox.drains import left_in, waiting_rows

HOUR_MS = 3_600_000


def after(clock, served, milliseconds):
    clock.now_ms += milliseconds
    served.await_tick()


def test_commit_takes_its_place_in_the_order_of_arrival(clock, client, inbox):
    transaction = client.begin(b"half", {"UNIQ_KEY": "K"})
    assert (waiting_rows(inbox), start_times_ms(inbox)) == ([], [clock.now_ms])
    fields = end_fields(transaction, COMMITTED)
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
    ("ends", "bodies"),
    [
        ([(COMMITTED, OK), (ROLLED_BACK, TOO_LATE), (COMMITTED, OK), (PLAIN, OK)], [b"x"]),
        ([(ROLLED_BACK, OK), (COMMITTED, TOO_LATE), (ROLLED_BACK, OK)], []),
        ([(PLAIN, OK), (PREPARED, OK), (COMMITTED, OK)], [b"x"]),
    ],
)
def test_first_outcome_wins_across_restarts(inbox, ends, bodies):
    with serving(inbox) as served:
        transaction = served.connect().begin()
    for outcome, code in ends:
        with serving(inbox) as served:
            assert served.connect().end(transaction, outcome).code == code
        assert len(served.warnings) == (code != OK)
    assert (waiting_bodies(inbox), len(left_in(inbox))) == (bodies, len(bodies))


def test_reply_and_check_have_the_number_and_the_unique_key(clock, served, client):
    fields = client.send(properties={"TRAN_MSG": "true", "UNIQ_KEY": "K"}).fields
    number = int(fields["queueOffset"])
    assert 0 < number < 2**53
    assert (fields["msgId"], fields["transactionId"]) == (f"{number:032X}", "K")
    after(clock, served, 6_000)
    assert client.checked() == [number]
    (check,) = client.checks
    names = ("tranStateTableOffset", "offsetMsgId", "transactionId", "msgId")
    assert [check.fields[name] for name in names] == [str(number), fields["msgId"], "K", "K"]
    assert check.body[20:36] == number.to_bytes(8) * 2
    assert b"__transactionId__\x01K\x02" in check.body


def test_number_is_never_used_again(clock, inbox, monkeypatch):
    monkeypatch.setattr(records, "RESERVED_NUMBERS", 2)
    numbers = []
    for change_ms in (0, 0, -HOUR_MS, 2 * HOUR_MS):
        clock.now_ms += change_ms
        if change_ms > 0:  # as in an inbox that was created again
            (inbox / GATEWAY_NUMBERS_FILE).unlink()
        with serving(inbox) as served:
            client = served.connect()
            for _ in range(3):
                numbers.append(client.begin())
                client.end(numbers[-1], ROLLED_BACK)
    assert numbers == sorted(set(numbers))


def test_end_request_that_matches_nothing_warns(served, client):
    number = client.begin()
    for unknown in (number + 1, -1, "0" * 32):
        assert client.end(unknown, COMMITTED, msgId="K").code == TOO_LATE
    assert "the commit of 'K' by group 'g' matches no" in served.warnings[-1]
    assert served.readings.open_transactions == 1


def test_dotnet_client_is_checked_and_commits(clock, served, inbox):
    """It leaves out the header's zeros, capitalizes names and booleans, and sends no commit log offset."""
    number, client = served.connect().begin(group="shop.orders"), served.connect()
    served.clients[0].request(protocol.UNREGISTER, {"producerGroup": "shop.orders"})
    heartbeat = {"ClientID": "c", "ProducerDataSet": [{"GroupName": "shop.orders"}], "ConsumerDataSet": []}
    client.socket.sendall(json_frame({"code": protocol.HEARTBEAT}, json.dumps(heartbeat).encode()))
    assert client.reply().code == OK
    after(clock, served, 6_000)
    assert client.checked() == [number]
    assert (
        client.end(number, COMMITTED, "shop.orders", commitLogOffset=0, fromTransactionCheck="True").code
        == OK
    )
    assert waiting_bodies(inbox) == [b"x"]


def leave_as_in_0_9_0(inbox, transaction_id, key, received_ms, checks=0):
    row = {
        "topic": "T",
        "queue_id": 0,
        "sys_flag": 0,
        "born_timestamp": received_ms,
        "flag": 0,
        "body": key.encode(),
    }
    row["properties_raw"] = join_properties({"UNIQ_KEY": key, "PGROUP": "g"})
    (inbox / f"_gateway-{transaction_id}-{received_ms}-{checks}.half").write_bytes(content_of([row]))


def test_transactions_of_the_earlier_release_end_by_id_key_or_check(clock, inbox):
    publish(inbox, transactionCheckMax=2)
    for digit, key in zip("abc", ("by id", "by key", "by check"), strict=True):
        leave_as_in_0_9_0(inbox, digit * 32, key, clock.now_ms, checks=14)
    with serving(inbox) as served:
        (client := served.connect()).heartbeat("g")
        assert client.end("a" * 32, COMMITTED).code == client.end("", ROLLED_BACK, msgId="by key").code == OK
        after(clock, served, 6_000)
        (number,) = client.checked()
        client.answer(number, PLAIN)  # its 14 checks may have had no answer
    with serving(inbox) as served:
        assert served.connect().answer(number, COMMITTED).code == OK
    assert 0 < number < 2**53
    assert (waiting_bodies(inbox), len(left_in(inbox))) == ([b"by id", b"by check"], 2)


def test_transactions_with_the_same_key_are_separate(client, inbox):
    first, second = (client.begin(body, {"UNIQ_KEY": "K"}) for body in (b"first", b"second"))
    client.end(first, ROLLED_BACK)
    client.end(second, COMMITTED)
    assert waiting_bodies(inbox) == [b"second"]


def test_another_group_cannot_end_a_transaction(client, inbox):
    assert client.end(client.begin(), COMMITTED, group="other").code == DENIED
    assert waiting_rows(inbox) == []


@pytest.mark.parametrize(
    "fields",
    [
        {"properties": {"DELAY": "1"}},
        *({"properties": {}, "group": name} for name in ("", "a\x02b", "g" * 256)),
    ],
)
def test_invalid_half_message_is_refused(client, inbox, fields):
    reply = client.send(**fields | {"properties": {"TRAN_MSG": "true", **fields["properties"]}})
    assert (reply.code, left_in(inbox)) == (ILLEGAL, [])


def test_checks_follow_the_stores_settings_and_unknown_answers_end_in_a_discard(clock, inbox):
    publish(inbox, transactionTimeOut=1_000, transactionCheckInterval=5_000, transactionCheckMax=1)
    with serving(inbox) as served:
        client = served.connect()
        transaction = client.begin(b"body", {"UNIQ_KEY": "K"})
        for milliseconds, count in [(999, 0), (1, 1), (4_999, 1), (1, 2)]:
            after(clock, served, milliseconds)
            assert (client.checked(), waiting_rows(inbox)) == ([transaction] * count, [])
            client.answer(transaction, PLAIN)
        assert "'K' in topic T after 2 UNKNOWN answers (transactionCheckMax is 1)" in served.warnings[-1]
        late = client.end(transaction, COMMITTED, msgId="K")
        assert (late.code, "redrive" in late.remark, client.end(transaction, ROLLED_BACK).code) == (
            TOO_LATE,
            True,
            OK,
        )
    assert [row["transaction"] for row in waiting_rows(inbox)] == [True]
    assert waiting_properties(inbox)[0]["TRANSACTION_CHECK_TIMES"] == "2"
    assert client.checks[0].is_one_way
    assert b"body" in client.checks[0].body


@pytest.mark.parametrize("answer", ["none", "the checker's exception", "the sender's UNKNOWN"])
def test_only_an_unknown_answer_uses_up_a_check(clock, inbox, answer):
    publish(inbox, transactionCheckMax=0)
    with serving(inbox) as served:
        transaction = (client := served.connect()).begin()
        for _ in range(3):
            after(clock, served, 60_000)
            if answer == "the sender's UNKNOWN":
                client.end(transaction, PLAIN, fromTransactionCheck="false")
            elif answer != "none":
                header = {
                    "code": protocol.END_TRANSACTION,
                    "remark": "checkLocalTransactionState Exception: down",
                }
                header["extFields"] = end_fields(transaction, PLAIN, fromTransactionCheck="true")
                client.socket.sendall(json_frame(header))
                assert client.reply().code == OK
        assert client.checked() == [transaction] * 3
        client.answer(transaction, COMMITTED)
    assert ["transaction" in row for row in waiting_rows(inbox)] == [False]


def test_immunity_replaces_the_timeout(clock, served, client):
    transaction = client.begin(properties={"CHECK_IMMUNITY_TIME_IN_SECONDS": "60"})
    after(clock, served, 59_999)
    assert client.checked() == []
    after(clock, served, 1)
    assert client.checked() == [transaction]


def test_check_waits_for_a_producer_of_the_group(clock, inbox):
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


def test_count_of_unknown_answers_survives_a_restart(clock, inbox):
    publish(inbox, transactionCheckMax=1)
    with serving(inbox) as served:
        transaction = served.connect().begin()
    for discarded in (0, 1):
        with serving(inbox) as served:
            (client := served.connect()).heartbeat("g")
            after(clock, served, 60_000)
            client.answer(transaction, PLAIN)
            assert served.readings.discarded == len(waiting_rows(inbox)) == discarded


def test_transaction_moves_to_the_store_after_72_hours_without_an_answer(clock, served, client, inbox):
    transaction = client.begin(properties={"CHECK_IMMUNITY_TIME_IN_SECONDS": "60"})
    after(clock, served, HOUR_MS)
    client.answer(transaction, PLAIN)
    after(clock, served, 72 * HOUR_MS)
    assert (waiting_rows(inbox), served.readings.oldest_open_transaction_age_seconds) == ([], 73 * 3_600)
    after(clock, served, 1)
    assert [row["transaction"] for row in waiting_rows(inbox)] == [True]
    (properties,) = waiting_properties(inbox)
    assert (properties.keys(), properties[GATEWAY_NUMBER]) == (
        {"UNIQ_KEY", "PGROUP", GATEWAY_NUMBER},
        str(transaction),
    )
    readings = served.readings
    assert (
        readings.moved_transactions,
        readings.discarded,
        readings.oldest_open_transaction_age_seconds,
    ) == (1, 0, 0)
    assert "end_transactions" in served.warnings[-1]


def test_producers_are_asked_first_after_a_long_outage(clock, inbox):
    with serving(inbox) as served:
        answered, silent = served.connect().begin(b"answered"), served.connect().begin(b"silent")
    clock.now_ms += 100 * HOUR_MS
    with serving(inbox) as served:
        after(clock, served, checks.RECONNECT_MS - 1)
        (client := served.connect()).heartbeat("g")
        wait_until(lambda: sorted(client.checked()) == [answered, silent])
        client.answer(answered, COMMITTED)
        after(clock, served, 1)
    assert ["transaction" in row for row in waiting_rows(inbox)] == [False, True]


@pytest.mark.parametrize(
    ("first", "second", "state"), [(COMMITTED, ROLLED_BACK, "commit"), (ROLLED_BACK, COMMITTED, "rollback")]
)
def test_first_late_end_is_left_for_the_drain(clock, inbox, first, second, state):
    with serving(inbox) as served:
        transaction = served.connect().begin()
        after(clock, served, 73 * HOUR_MS)
    with serving(inbox) as served:
        client = served.connect()
        assert client.end(transaction, first, group="other").code == DENIED
        assert [client.end(transaction, each).code for each in (PLAIN, first, first, second)] == [
            OK,
            OK,
            OK,
            TOO_LATE,
        ]
    assert [name for name in left_in(inbox) if name.startswith("_")] == [f"_gateway-{transaction}.{state}"]


def test_records_of_moved_transactions_expire(clock, inbox):
    for _ in range(2):
        for path in inbox.glob(f"{GATEWAY_MOVED}/*"):
            os.utime(path, (path.stat().st_mtime - records.MOVED_SECONDS - 1,) * 2)
        with serving(inbox) as served:
            transaction = served.connect().begin()
            after(clock, served, 73 * HOUR_MS)
    assert os.listdir(inbox / GATEWAY_MOVED) == [str(transaction)]


def test_interrupted_move_is_finished_before_a_commit(clock, inbox):
    def fail(_):
        raise OSError(errno.EIO, os.strerror(errno.EIO))

    with pytest.MonkeyPatch.context() as patch, serving(inbox) as served:
        transaction = served.connect().begin()
        patch.setattr(transactions, "publish", fail)
        after(clock, served, 73 * HOUR_MS)
    assert waiting_rows(inbox) == []
    with serving(inbox) as served:
        assert served.connect().end(transaction, COMMITTED).code == OK
    assert [row["transaction"] for row in waiting_rows(inbox)] == [True]
    assert (inbox / f"_gateway-{transaction}.commit").exists()


def test_unreachable_transaction_is_named_after_a_restart(clock, inbox):
    with serving(inbox) as served:
        served.connect().begin(properties={"UNIQ_KEY": "K"}, topic="Orders")
    with serving(inbox) as served:
        after(clock, served, 6_000)
    assert "1 open transaction ('K' in topic Orders): no producer of group g is" in served.warnings[-1]


@pytest.mark.parametrize(("key", "shown"), [("K", "K"), ("it's", "KEY"), ("K" * 200, "KEY")])
def test_redrive_command_has_only_a_plain_key(clock, inbox, key, shown):
    publish(inbox, transactionCheckMax=0)
    with serving(inbox) as served:
        transaction = (client := served.connect()).begin(properties={"UNIQ_KEY": key})
        after(clock, served, 6_000)
        assert client.checked() == [transaction]
        client.answer(transaction, PLAIN)
    assert served.warnings[-1].endswith(f"""AND unique_key = "{shown}"'`.""")


def test_long_immunity_goes_on_in_the_store(clock, served, client, inbox):
    client.begin(properties={"CHECK_IMMUNITY_TIME_IN_SECONDS": "300000"})
    after(clock, served, 73 * HOUR_MS)
    assert (waiting_properties(inbox)[0]["CHECK_IMMUNITY_TIME_IN_SECONDS"], client.checked()) == (
        "300000",
        [],
    )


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
    assert all(str(each) in str(served.warnings) for each in (damaged, deleted))
