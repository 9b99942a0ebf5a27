"""The gateway's open transactions. Each is a hidden file in the inbox, which already has the committed form.

Every change is one rename or deletion within the inbox, so the first outcome wins even across a kill:

- A commit gives the file the name of an ordinary send, and a rollback deletes it.
- An UNKNOWN answer raises the count in the file's name.
- A discard, or a move to the store, replaces the content with a half message. The file is then released as a send.

The caller flushes the inbox afterwards.
"""

import os
import re
import time
from collections.abc import Callable, Mapping
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any

from commitlake.pipelines.brokers.gateway.limits import SHOWN_KEY_CHARS
from commitlake.pipelines.brokers.gateway.protocol import (
    BROKER_NAME,
    CHECK_TRANSACTION,
    offset_message_id,
    parse_properties,
)
from commitlake.pipelines.brokers.gateway.records import (
    MovedTransactions,
    Numbers,
    Outcome,
    RecentOutcomes,
    derived_number,
)
from commitlake.pipelines.brokers.remoting.frames import encode_request
from commitlake.pipelines.brokers.remoting.server import encode_record
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.messaging.inbox.directory import GATEWAY_HALF_NAME, GATEWAY_NUMBER
from commitlake.pipelines.messaging.inbox.writing import content_of, publish, rename, row_of, temporary_file
from commitlake.pipelines.storage.rocketmq.flags import PREPARED
from commitlake.pipelines.storage.rocketmq.limits import DISCARDED_BY, join_properties
from commitlake.pipelines.storage.rocketmq.settings import Settings

# A transaction moves to the store once nobody has answered for this long.
SILENT_HOURS = 72
CHECK_TIMES, IMMUNITY = "TRANSACTION_CHECK_TIMES", "CHECK_IMMUNITY_TIME_IN_SECONDS"
# The errors of a file that somebody has deleted or damaged.
FILE_ERRORS = (OSError, ValueError, LookupError, TypeError)


@dataclass(slots=True)
class OpenTransaction:
    """A half message that has no outcome yet. Its times are the gateway's, in epoch milliseconds.

    Attributes:
        number: Stands for both offsets of a broker's half message, by which producers refer to it.
        key: The start of its unique key.
        immunity_ms: The producer's own wait before the first check, which replaces transactionTimeOut.
        name: The name of its file.
        unknowns: How many checks were answered with UNKNOWN, the last at `answered_ms`.
        checked_ms: When the last check was sent, or 0.
        awaits_answer: Whether this process has sent a check since the last answer.
        is_leaving: Whether its file has the content for the store, and only has to be released.
    """

    number: int
    group: str
    topic: str
    key: str
    received_ms: int
    immunity_ms: int | None
    name: str = ""
    unknowns: int = 0
    answered_ms: int = 0
    checked_ms: int = 0
    awaits_answer: bool = False
    is_leaving: bool = False

    @classmethod
    def of(cls, number: int, topic: str, properties: Mapping[str, str], received_ms: int) -> OpenTransaction:
        seconds = properties.get(IMMUNITY, "")
        immunity_ms = int(seconds) * 1000 if re.fullmatch("[0-9]{1,10}", seconds) else None
        key = properties["UNIQ_KEY"][:SHOWN_KEY_CHARS]
        return cls(number, properties["PGROUP"], topic, key, received_ms, immunity_ms)

    def __str__(self) -> str:
        return f"{self.key!r} in topic {self.topic}"

    def name_after(self, unknowns: int, answered_ms: int) -> str:
        return f"_gateway-{self.number}-{self.received_ms}-{unknowns}-{answered_ms}.half"

    def is_due(self, settings: Settings, now_ms: int) -> bool:
        """Return whether the time for its outcome, or for its next check, has passed."""
        if self.checked_ms:
            return bool(now_ms >= self.checked_ms + settings["transactionCheckInterval"])
        wait_ms: int = settings["transactionTimeOut"] if self.immunity_ms is None else self.immunity_ms
        return now_ms >= self.received_ms + wait_ms

    def is_abandoned(self, now_ms: int) -> bool:
        """Return whether it should make room. The store observes the rest of a longer immunity."""
        return now_ms > max(self.received_ms, self.answered_ms) + SILENT_HOURS * 3_600_000


class Transactions:
    """The open transactions of an inbox, by number. The methods raise OSError, and then leave the transaction in `open`."""

    def __init__(self, inbox: Path, warn: Callable[[str], None]) -> None:
        self.open: dict[int, OpenTransaction] = {}
        self.outcomes, self.moved = RecentOutcomes(inbox), MovedTransactions(inbox)
        self._inbox, self._numbers = inbox, Numbers(inbox)
        with os.scandir(inbox) as entries:
            for found in filter(None, (GATEWAY_HALF_NAME.fullmatch(entry.name) for entry in entries)):
                try:
                    self._load(found)
                except FILE_ERRORS as failure:
                    warn(f"Ignoring the transaction in {inbox / found[0]}: {describe_failure(failure)}.")

    def _load(self, name: re.Match[str]) -> None:
        row, properties = _read(self._inbox / name[0])
        # The names of release 0.9.0 have a random id, and count the checks that were sent instead of the answers.
        has_number = name["answered_ms"] is not None
        number = int(name["id"]) if has_number else derived_number(name["id"])
        transaction = OpenTransaction.of(number, row["topic"], properties, int(name["received_ms"]))
        transaction.name, transaction.is_leaving = name[0], "transaction" in row
        if has_number:
            transaction.unknowns = int(name["unknowns"])
            transaction.checked_ms = transaction.answered_ms = int(name["answered_ms"])
        self.open[number] = transaction

    def begin(
        self, content: bytes | bytearray, topic: str, properties: Mapping[str, str], now_ms: int
    ) -> int:
        """Write a half message, and return its number."""
        transaction = OpenTransaction.of(self._numbers.take(now_ms), topic, properties, now_ms)
        transaction.name = transaction.name_after(0, 0)
        self._write(transaction, content)
        self.open[transaction.number] = transaction
        return transaction.number

    def commit(self, transaction: OpenTransaction) -> None:
        self.release(transaction)
        self.outcomes.note(transaction.number, Outcome.COMMITTED)

    def roll_back(self, transaction: OpenTransaction) -> None:
        with suppress(FileNotFoundError):
            (self._inbox / transaction.name).unlink()
        del self.open[transaction.number]
        self.outcomes.note(transaction.number, Outcome.ROLLED_BACK)

    def count_unknown(self, transaction: OpenTransaction, now_ms: int) -> None:
        """Record that a check was answered with UNKNOWN."""
        name = transaction.name_after(transaction.unknowns + 1, now_ms)
        rename(self._inbox / transaction.name, name)
        transaction.name, transaction.answered_ms = name, now_ms
        transaction.unknowns += 1

    def discard(self, transaction: OpenTransaction) -> None:
        """Hand a half message to the store as discarded."""
        row, properties = _read(self._inbox / transaction.name)
        self._leave(
            transaction, row, properties | {CHECK_TIMES: str(transaction.unknowns), DISCARDED_BY: "gateway"}
        )
        self.outcomes.note(transaction.number, Outcome.DISCARDED)

    def move_to_store(self, transaction: OpenTransaction, now_ms: int) -> None:
        """Hand a half message to the store, still open."""
        row, properties = _read(self._inbox / transaction.name)
        if now_ms >= transaction.received_ms + (transaction.immunity_ms or 0):
            properties.pop(IMMUNITY, None)  # after an immunity, the store would refuse `end_transactions`
        self.moved.add(transaction.number, transaction.group)
        self._leave(transaction, row, properties | {GATEWAY_NUMBER: str(transaction.number)})

    def release(self, transaction: OpenTransaction) -> None:
        """Turn a transaction's file into a send."""
        path = self._inbox / transaction.name
        os.utime(path, ns=(time.time_ns(),) * 2)  # file times order the sends of different processes
        publish(path)
        del self.open[transaction.number]

    def check_request(self, transaction: OpenTransaction) -> bytes:
        """Encode the request that asks a producer for the outcome."""
        row, properties = _read(self._inbox / transaction.name)
        number, key = transaction.number, properties["UNIQ_KEY"]
        fields = {"topic": row["topic"], "bname": BROKER_NAME, "transactionId": key, "msgId": key}
        fields |= {"offsetMsgId": offset_message_id(number)}
        fields |= {"commitLogOffset": str(number), "tranStateTableOffset": str(number)}
        properties |= {
            "TRAN_MSG": "true",
            "__transactionId__": key,
            CHECK_TIMES: str(transaction.unknowns + 1),
        }
        record = encode_record(
            row["topic"],
            row["queue_id"],
            number,
            row["body"],
            physical_offset=number,
            born=(row["born_timestamp"], bytes(8)),
            stored=(transaction.received_ms, bytes(8)),
            properties=join_properties(properties),
            flag=row["flag"],
            sys_flag=row["sys_flag"] | PREPARED,
        )
        return encode_request(CHECK_TRANSACTION, 0, fields, record, is_one_way=True)

    def forget_if_deleted(self, transaction: OpenTransaction) -> None:
        """Treat a transaction as rolled back if an operator has deleted its file."""
        if self._inbox.is_dir() and not os.path.lexists(self._inbox / transaction.name):
            self.open.pop(transaction.number, None)

    def _leave(
        self, transaction: OpenTransaction, row: Mapping[str, Any], properties: Mapping[str, str]
    ) -> None:
        half = {**row, "transaction": True, "properties_raw": join_properties(properties)}
        self._write(transaction, content_of([half]))
        transaction.is_leaving = True
        self.release(transaction)

    def _write(self, transaction: OpenTransaction, content: bytes | bytearray) -> None:
        with temporary_file(self._inbox, content) as (path, _):
            rename(path, transaction.name)


def _read(path: Path) -> tuple[dict[str, Any], dict[str, str]]:
    row = row_of(path.read_bytes())
    return row, parse_properties(row["properties_raw"])
