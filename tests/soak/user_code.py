"""The simulated application's listener and transaction checker."""

import os
from pathlib import Path
from typing import Any

from commitlake.pipelines.messaging.consume import ConsumeStatus, Message
from commitlake.pipelines.messaging.transaction import TransactionState
from tests.soak.journal import DIRECTORY_VARIABLE, Journal
from tests.soak.workload import MAIN_GROUP


def listen(message: Message, context: Any) -> ConsumeStatus:
    body, attempt = bytes(message.body).decode(), message.reconsume_times
    journal = Journal(Path(os.environ[DIRECTORY_VARIABLE]))
    journal.append("calls", group=context.group, body=body, attempt=attempt)
    if context.group == MAIN_GROUP and (
        body.endswith(":poison") or (body.endswith(":flaky") and not attempt)
    ):
        raise RuntimeError("simulated listener failure")
    return ConsumeStatus.CONSUME_SUCCESS


def check(message: Message) -> TransactionState:
    return TransactionState.COMMIT if b":commit:" in message.body else TransactionState.ROLLBACK
