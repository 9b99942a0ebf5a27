"""The simulated application's listener and transaction checker."""

import json
import os
from pathlib import Path
from typing import Any

from commitlake.pipelines.consume import ConsumeStatus, Message
from commitlake.pipelines.transaction import TransactionState
from tests.soak.workload import DAILY_GROUP


def listen(message: Message, context: Any) -> ConsumeStatus:
    body = bytes(message.body).decode()
    fails = context.group == DAILY_GROUP and (
        body.endswith(":poison") or (body.endswith(":flaky") and message.reconsume_times == 0)
    )
    with Path(os.environ["SOAK_DIRECTORY"], "calls.jsonl").open("a") as calls:
        calls.write(
            json.dumps({"group": context.group, "body": body, "attempt": message.reconsume_times}) + "\n"
        )
    if fails:
        raise RuntimeError("simulated listener failure")
    return ConsumeStatus.CONSUME_SUCCESS


def check(message: Message) -> TransactionState:
    return TransactionState.COMMIT if b":commit:" in message.body else TransactionState.ROLLBACK
