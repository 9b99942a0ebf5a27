"""Ask connected producers about the transactions that they have left open, and move abandoned ones to the store.

A check costs a transaction nothing. Only its answer counts, which `ending.py` applies.
"""

import time
from collections import defaultdict
from collections.abc import Callable, Iterable
from itertools import islice

from commitlake.pipelines.brokers.gateway.connection import Connection
from commitlake.pipelines.brokers.gateway.limits import (
    CONNECTION_BYTES,
    FLUSH_BYTES,
    MAX_GROUP_BYTES,
    MAX_GROUPS_PER_CONNECTION,
)
from commitlake.pipelines.brokers.gateway.readings import GatewayReadings, Warnings
from commitlake.pipelines.brokers.gateway.transactions import (
    FILE_ERRORS,
    SILENT_HOURS,
    OpenTransaction,
    Transactions,
)
from commitlake.pipelines.errors import StoreError, describe_failure
from commitlake.pipelines.formatting import listed, plural
from commitlake.pipelines.storage.rocketmq.settings import Settings

# Sends wait while a pass runs, so it leaves the remaining transactions to the next one after this time.
PASS_SECONDS = 0.1
# After a start, the producers get this long to reconnect and answer before any transaction moves to the store.
RECONNECT_MS = 600_000
_NAMED = 5


class CheckBack:
    """Knows which connections belong to each producer group."""

    def __init__(
        self, transactions: Transactions, readings: GatewayReadings, warn: Warnings, started_ms: int
    ) -> None:
        self._transactions, self._readings, self._warn = transactions, readings, warn
        self._moves_from_ms = started_ms + RECONNECT_MS
        # Each group's connections, with the one that was asked longest ago first.
        self._producers: defaultdict[bytes, dict[Connection, None]] = defaultdict(dict)

    def set_groups(self, connection: Connection, groups: Iterable[str]) -> None:
        """Replace the producer groups of a connection."""
        self._set(connection, map(_encoded, groups))

    def join(self, connection: Connection, group: str) -> None:
        self._set(connection, (_encoded(group), *connection.groups))

    def leave(self, connection: Connection, group: str) -> None:
        self._set(connection, connection.groups - {_encoded(group)})

    def run(self, settings: Settings, now_ms: int, on_unsent: Callable[[Connection], None]) -> bool:
        """Check or move the transactions that are due, and return whether the inbox must be flushed."""
        deadline, sent_bytes = time.monotonic() + PASS_SECONDS, 0
        transactions, may_move = list(self._transactions.open.values()), now_ms >= self._moves_from_ms
        unreachable: list[OpenTransaction] = []
        moved: list[OpenTransaction] = []
        for transaction in transactions:
            leaves = transaction.is_leaving or (may_move and transaction.is_abandoned(now_ms))
            if not leaves and not transaction.is_due(settings, now_ms):
                continue
            if not leaves and _encoded(transaction.group) not in self._producers:
                unreachable.append(transaction)
            elif time.monotonic() < deadline and sent_bytes < FLUSH_BYTES:
                try:
                    if transaction.is_leaving:
                        self._transactions.release(transaction)
                    elif leaves:
                        self._transactions.move_to_store(transaction, now_ms)
                        moved.append(transaction)
                    else:
                        sent_bytes += self._check(transaction, now_ms, on_unsent)
                except (*FILE_ERRORS, StoreError) as failure:
                    self._warn(
                        "check",
                        f"Cannot check the transaction in {transaction.name}: {describe_failure(failure)}.",
                    )
                    self._transactions.forget_if_deleted(transaction)
        oldest_ms = min((each.received_ms for each in self._transactions.open.values()), default=now_ms)
        self._readings.oldest_open_transaction_age_seconds = max(0, now_ms - oldest_ms) / 1000
        self._report_unreachable(unreachable)
        self._report_moved(moved)
        return len(self._transactions.open) < len(transactions)

    def _set(self, connection: Connection, groups: Iterable[bytes]) -> None:
        wanted = set(
            islice((group for group in groups if len(group) <= MAX_GROUP_BYTES), MAX_GROUPS_PER_CONNECTION)
        )
        for group in connection.groups - wanted:
            del self._producers[group][connection]
            if not self._producers[group]:
                del self._producers[group]
        for group in wanted - connection.groups:
            self._producers[group][connection] = None
        connection.groups = wanted

    def _check(
        self, transaction: OpenTransaction, now_ms: int, on_unsent: Callable[[Connection], None]
    ) -> int:
        """Ask the group's producers in turn, and return the size of the check if a connection has taken it."""
        connections = self._producers[_encoded(transaction.group)]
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
        transaction.checked_ms, transaction.awaits_answer = now_ms, True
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

    def _report_moved(self, transactions: list[OpenTransaction]) -> None:
        self._readings.moved_transactions += len(transactions)
        if transactions:
            self._warn.report(
                f"Moved {_describe(transactions)} to the store's half_messages, because no producer has answered for "
                f"{SILENT_HOURS} hours. The gateway sends no further checks, so use a --checker or "
                "`commitlake end_transactions`."
            )


def _encoded(group: str) -> bytes:
    """As text, a name with a single emoji would take four bytes per character."""
    return group.encode(errors="replace")


def _describe(transactions: list[OpenTransaction]) -> str:
    return f"{plural(len(transactions), 'open transaction')} ({listed(list(map(str, transactions)), _NAMED)})"
