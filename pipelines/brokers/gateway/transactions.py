"""The gateway's open transactions. Each is a hidden file in the inbox, which already has the committed form.

Every change is one rename or deletion within the inbox, so the first outcome wins even across a kill:

- A commit gives the file the name of an ordinary send, and a rollback deletes it.
- A check raises the count in the file's name.
- A discard replaces the content with a half message that the store puts into its discard topic, and then commits that.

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
    UNKNOWN_MESSAGE_ID,
    join_properties,
    parse_properties,
)
from commitlake.pipelines.brokers.remoting.frames import encode_request
from commitlake.pipelines.brokers.remoting.server import encode_record
from commitlake.pipelines.errors import describe_failure
from commitlake.pipelines.messaging.inbox.directory import GATEWAY_HALF_NAME
from commitlake.pipelines.messaging.inbox.writing import content_of, publish, rename, row_of, temporary_file
from commitlake.pipelines.storage.rocketmq.flags import PREPARED
from commitlake.pipelines.storage.rocketmq.limits import DISCARDED_BY
from commitlake.pipelines.storage.rocketmq.settings import Settings

HOUR_MS = 3_600_000
CHECK_TIMES = "TRANSACTION_CHECK_TIMES"
# The errors of a file that somebody has deleted or damaged.
FILE_ERRORS = (OSError, ValueError, LookupError, TypeError)


@dataclass(slots=True)
class OpenTransaction:
    """A half message that has no outcome yet. Its times are the gateway's, in epoch milliseconds.

    Attributes:
        key: The start of its unique key.
        immunity_ms: The producer's own wait before the first check, which replaces transactionTimeOut.
        checked_ms: When the last check was sent.
    """

    id: str
    group: str
    topic: str
    key: str
    received_ms: int
    immunity_ms: int | None
    checks: int = 0
    checked_ms: int = 0

    @classmethod
    def of(
        cls, transaction_id: str, topic: str, properties: Mapping[str, str], received_ms: int
    ) -> "OpenTransaction":
        seconds = properties.get("CHECK_IMMUNITY_TIME_IN_SECONDS", "")
        immunity_ms = int(seconds) * 1000 if re.fullmatch("[0-9]{1,12}", seconds) else None
        key = properties["UNIQ_KEY"][:SHOWN_KEY_CHARS]
        return cls(transaction_id, properties["PGROUP"], topic, key, received_ms, immunity_ms)

    def __str__(self) -> str:
        return f"{self.key!r} in topic {self.topic}"

    def file_name(self, checks: int | None = None) -> str:
        return f"_gateway-{self.id}-{self.received_ms}-{self.checks if checks is None else checks}.half"

    def is_due(self, settings: Settings, now_ms: int) -> bool:
        """Return whether the time for its outcome, or for the answer to its last check, has passed."""
        if self._is_old(settings, now_ms):
            return True
        if self.checks:
            return now_ms >= self.checked_ms + settings["transactionCheckInterval"]
        return now_ms >= self.received_ms + (
            settings["transactionTimeOut"] if self.immunity_ms is None else self.immunity_ms
        )

    def reached_limit(self, settings: Settings, now_ms: int) -> str | None:
        """Return the setting by which a transaction that is due must be discarded instead of checked."""
        if self._is_old(settings, now_ms):
            return "fileReservedTime"
        return "transactionCheckMax" if self.checks >= settings["transactionCheckMax"] else None

    def _is_old(self, settings: Settings, now_ms: int) -> bool:
        """No immunity outlasts the retention. Even the shortest retention leaves the producer time for its outcome."""
        longest_ms: int = max(settings["fileReservedTime"] * HOUR_MS, settings["transactionTimeOut"])
        return now_ms > self.received_ms + longest_ms


class Transactions:
    """The open transactions of an inbox, by id. The methods raise OSError, and then leave the transaction open."""

    def __init__(self, inbox: Path, warn: Callable[[str], None]) -> None:
        self.open: dict[str, OpenTransaction] = {}
        self._inbox = inbox
        with os.scandir(inbox) as entries:
            for found in filter(None, (GATEWAY_HALF_NAME.fullmatch(entry.name) for entry in entries)):
                try:
                    self._load(found)
                except FILE_ERRORS as failure:
                    warn(f"Ignoring the transaction in {inbox / found[0]}: {describe_failure(failure)}.")

    def _load(self, name: re.Match[str]) -> None:
        path = self._inbox / name[0]
        row, properties = _read(path)
        transaction = OpenTransaction.of(name["id"], row["topic"], properties, int(name["received_ms"]))
        # A rename sets this time.
        transaction.checks, transaction.checked_ms = int(name["checks"]), path.stat().st_ctime_ns // 1_000_000
        self.open[transaction.id] = transaction

    def begin(
        self, content: bytes | bytearray, topic: str, properties: Mapping[str, str], now_ms: int
    ) -> str:
        """Write a half message, and return its transaction's id, which cannot be guessed."""
        transaction = OpenTransaction.of(os.urandom(16).hex(), topic, properties, now_ms)
        self._write(transaction, content)
        self.open[transaction.id] = transaction
        return transaction.id

    def commit(self, transaction: OpenTransaction) -> None:
        path = self._inbox / transaction.file_name()
        os.utime(path, ns=(time.time_ns(),) * 2)  # file times order the sends of different processes
        publish(path)
        del self.open[transaction.id]

    def roll_back(self, transaction: OpenTransaction) -> None:
        with suppress(FileNotFoundError):
            (self._inbox / transaction.file_name()).unlink()
        del self.open[transaction.id]

    def discard(self, transaction: OpenTransaction) -> None:
        """Hand a half message to the store as discarded."""
        row, properties = _read(self._inbox / transaction.file_name())
        marks = {CHECK_TIMES: str(transaction.checks), DISCARDED_BY: "gateway"}
        row |= {"transaction": True, "properties_raw": join_properties(properties | marks)}
        self._write(transaction, content_of([row]))
        self.commit(transaction)

    def check_request(self, transaction: OpenTransaction) -> bytes:
        """Encode the request that asks a producer for the outcome."""
        row, properties = _read(self._inbox / transaction.file_name())
        fields = {"topic": row["topic"], "bname": BROKER_NAME, "transactionId": transaction.id}
        fields |= {"msgId": properties["UNIQ_KEY"], "offsetMsgId": UNKNOWN_MESSAGE_ID}
        fields |= {"commitLogOffset": "-1", "tranStateTableOffset": "-1"}
        # The Go client takes the id from a property, and ignores the header's.
        properties |= {
            "TRAN_MSG": "true",
            "__transactionId__": transaction.id,
            CHECK_TIMES: str(transaction.checks + 1),
        }
        record = encode_record(
            row["topic"],
            row["queue_id"],
            -1,
            row["body"],
            physical_offset=-1,
            born=(row["born_timestamp"], bytes(8)),
            stored=(transaction.received_ms, bytes(8)),
            properties=join_properties(properties),
            flag=row["flag"],
            sys_flag=row["sys_flag"] | PREPARED,
        )
        return encode_request(CHECK_TRANSACTION, 0, fields, record, is_one_way=True)

    def count_check(self, transaction: OpenTransaction, now_ms: int) -> None:
        """Record a check that was sent."""
        transaction.checked_ms = now_ms
        rename(self._inbox / transaction.file_name(), transaction.file_name(transaction.checks + 1))
        transaction.checks += 1

    def forget_if_deleted(self, transaction: OpenTransaction) -> None:
        """Treat a transaction as rolled back if an operator has deleted its file."""
        if self._inbox.is_dir() and not os.path.lexists(self._inbox / transaction.file_name()):
            self.open.pop(transaction.id, None)

    def _write(self, transaction: OpenTransaction, content: bytes | bytearray) -> None:
        with temporary_file(self._inbox, content) as (path, _):
            rename(path, transaction.file_name())


def _read(path: Path) -> tuple[dict[str, Any], dict[str, str]]:
    row = row_of(path.read_bytes())
    return row, parse_properties(row["properties_raw"])
