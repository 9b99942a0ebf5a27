"""Ask connected producers about the transactions that they have left open, and discard those that stay open."""

import re
import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import islice

from commitlake.pipelines.brokers.gateway.connection import Connection
from commitlake.pipelines.brokers.gateway.limits import (
    CONNECTION_BYTES,
    FLUSH_BYTES,
    MAX_GROUPS_PER_CONNECTION,
)
from commitlake.pipelines.brokers.gateway.readings import GatewayReadings, Warnings
from commitlake.pipelines.brokers.gateway.transactions import FILE_ERRORS, OpenTransaction, Transactions
from commitlake.pipelines.errors import Command, StoreError, describe_failure
from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC, GROUP_CHARS
from commitlake.pipelines.storage.rocketmq.settings import Settings

# Sends wait while a pass runs, so it leaves the remaining transactions to the next one after this time.
PASS_SECONDS = 0.1
_NAMED = 5
_LIMIT_UNITS = {"transactionCheckMax": "check", "fileReservedTime": "hour"}
# A key that is complete, and needs no quoting in SQL or a shell.
_PLAIN_KEY = re.compile(r"[\w.:-]{1,100}")


class CheckBack:
    """Knows which connections belong to each producer group."""

    def __init__(self, transactions: Transactions, readings: GatewayReadings, warn: Warnings) -> None:
        self._transactions, self._readings, self._warn = transactions, readings, warn
        # Each group's connections, with the one that was asked longest ago first.
        self._producers: defaultdict[str, dict[Connection, None]] = defaultdict(dict)

    def set_groups(self, connection: Connection, groups: Iterable[str]) -> None:
        """Replace the producer groups of a connection."""
        wanted = set(
            islice((group for group in groups if len(group) <= GROUP_CHARS), MAX_GROUPS_PER_CONNECTION)
        )
        for group in connection.groups - wanted:
            del self._producers[group][connection]
            if not self._producers[group]:
                del self._producers[group]
        for group in wanted - connection.groups:
            self._producers[group][connection] = None
        connection.groups = wanted

    def run(self, settings: Settings, now_ms: int, on_unsent: Callable[[Connection], None]) -> bool:
        """Check or discard the transactions that are due, and return whether the inbox must be flushed."""
        deadline, sent_bytes = time.monotonic() + PASS_SECONDS, 0
        unreachable: list[OpenTransaction] = []
        discarded: dict[str, list[OpenTransaction]] = {}
        for transaction in [
            each for each in self._transactions.open.values() if each.is_due(settings, now_ms)
        ]:
            limit = transaction.reached_limit(settings, now_ms)
            if limit is None and transaction.group not in self._producers:
                unreachable.append(transaction)
            elif time.monotonic() < deadline and sent_bytes < FLUSH_BYTES:
                try:
                    if limit is not None:
                        self._transactions.discard(transaction)
                        discarded.setdefault(limit, []).append(transaction)
                    else:
                        sent_bytes += self._check(transaction, now_ms, on_unsent)
                except (*FILE_ERRORS, StoreError) as failure:
                    self._warn(
                        "check",
                        f"Cannot check the transaction {transaction.id}: {describe_failure(failure)}.",
                    )
                    self._transactions.forget_if_deleted(transaction)
        self._report_unreachable(unreachable)
        for limit, transactions in discarded.items():
            self._readings.discarded += len(transactions)
            self._warn.report(_discard_warning(transactions, limit, settings))
        return bool(sent_bytes or discarded)

    def _check(
        self, transaction: OpenTransaction, now_ms: int, on_unsent: Callable[[Connection], None]
    ) -> int:
        """Ask the group's producers in turn. A check counts only once a connection has taken it. Return its size."""
        connections = self._producers[transaction.group]
        connection = next((each for each in connections if len(each.unsent) < CONNECTION_BYTES), None)
        if connection is None:
            return 0
        connections[connection] = connections.pop(connection)
        request = self._transactions.check_request(transaction)
        connection.unsent += request
        on_unsent(connection)
        try:
            connection.send()
        except OSError:
            self.set_groups(connection, ())
            return 0
        self._transactions.count_check(transaction, now_ms)
        self._readings.checks += 1
        return len(request)

    def _report_unreachable(self, transactions: list[OpenTransaction]) -> None:
        self._readings.unreachable_transactions = len(transactions)
        if transactions:
            groups = listed(list(dict.fromkeys(each.group for each in transactions)), _NAMED)
            self._warn(
                "unreachable",
                f"Cannot check {_describe(transactions)}: no producer of group {groups} is connected. A restarted "
                "producer may connect only with its first send.",
            )


def _discard_warning(transactions: list[OpenTransaction], limit: str, settings: Settings) -> str:
    """The command selects one message, because the local transactions of the others may have failed."""
    is_single, key = len(transactions) == 1, transactions[0].key
    shown = key if is_single and _PLAIN_KEY.fullmatch(key) else "KEY"
    redrive = Command.of(
        "redrive", "STORE", "--where", f'topic = "{DISCARD_TOPIC}" AND unique_key = "{shown}"'
    )
    return (
        f"Discarded {_describe(transactions)} after {plural(settings[limit], _LIMIT_UNITS[limit])} ({limit}). To deliver "
        f"{'it' if is_single else 'one'}, run {redrive}."
    )


def _describe(transactions: list[OpenTransaction]) -> str:
    return f"{plural(len(transactions), 'open transaction')} ({listed(list(map(str, transactions)), _NAMED)})"
