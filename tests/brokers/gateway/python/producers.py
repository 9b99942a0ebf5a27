"""RocketMQ's Python client, and so its C++ client, driven by one JSON command per line. It connects only to loopback."""

import ctypes
import hashlib
import json
import os
import sys
import time

from rocketmq.client import Message, Producer, TransactionMQProducer, TransactionStatus
from rocketmq.exceptions import RocketMQException, ffi_check
from rocketmq.ffi import _CSendResult, dll

TIMEOUT_MS = 60_000


def start(producer):
    """With a name server's address, the client looks up no domain for one. It has no tracing."""
    producer.set_namesrv_addr(f"127.0.0.1:{sys.argv[1]}")
    producer.set_session_credentials(
        os.environ["ROCKETMQ_ACCESS_KEY"], os.environ["ROCKETMQ_SECRET_KEY"], "ALIYUN"
    )
    producer.start()
    return producer


def reply(**values):
    print("REPLY", json.dumps(values), flush=True)


def serve():
    """Run commands until the end of the input, or until a paused local transaction is resumed."""
    for command in map(json.loads, iter(sys.stdin.readline, "")):
        if (name := command.pop("do")) == "resume":
            return
        reply(**{"kinds": send_each_kind, "transact": transact}[name](**command))


def transact(topic, body, local, check, pause=False):
    def execute(*_):
        if pause:
            reply(paused=True)
            serve()
        return TransactionStatus[local]

    message = Message(topic)
    message.set_body(body)
    message.set_property("check", check)
    try:
        result = transactor.send_message_in_transaction(message, execute)
    except RocketMQException as failure:
        return {"failure": str(failure)}
    return {"key": result.msg_id, "offset": result.offset}


def send_each_kind(topic):
    sent = []

    def message(kind, size=100):
        created, body = (
            Message(topic),
            os.urandom(size // 2).hex().encode(),
        )  # a body ends at its first zero byte
        created.set_body(body)
        created.set_tags(kind)
        created.set_keys("order-1 客户-2")
        created.set_property("note", 'a "line"\nand 😀')
        sent.append({"kind": kind, "sha256": hashlib.sha256(body).hexdigest()})
        return created

    plain = start(Producer("plain", timeout=TIMEOUT_MS))
    for _ in range(8):
        plain.send_sync(message("synchronous"))
    plain.send_sync(message("compressed", 100_000))
    for _ in range(20):
        plain.send_oneway(message("one-way"))
    (delayed := message("delayed")).set_delay_time_level(17)
    plain.send_sync(delayed)
    (timed := message("timed")).set_property("TIMER_DELIVER_MS", str(time.time_ns() // 1_000_000 + 3_600_000))
    plain.send_sync(timed)
    # Only the C++ client has batches.
    batch = ctypes.c_void_p(dll.CreateBatchMessage())
    for _ in range(3):
        ffi_check(dll.AddMessage(batch, ctypes.c_void_p(message("batch")._handle)))
    ffi_check(dll.SendBatchMessage(ctypes.c_void_p(plain._handle), batch, ctypes.pointer(_CSendResult())))
    orderly = start(Producer("orderly", orderly=True, timeout=TIMEOUT_MS))
    for number in range(10):
        orderly.send_orderly_with_sharding_key(message("selected"), f"customer-{number % 5}")
    return {"sent": sent}


if __name__ == "__main__":
    transactor = start(
        TransactionMQProducer(
            "shop.orders",
            lambda message: TransactionStatus[message.get_property("check").decode()],
            timeout=TIMEOUT_MS,
        )
    )
    serve()
    os._exit(0)  # the client's threads would keep the process alive
