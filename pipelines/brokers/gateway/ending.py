"""Apply a producer's end request. The first commit, rollback or discard of a transaction counts."""

import re

from commitlake.pipelines.brokers.gateway.limits import SHOWN_KEY_CHARS
from commitlake.pipelines.brokers.gateway.protocol import DENIED, TOO_LATE, Refusal
from commitlake.pipelines.brokers.gateway.readings import GatewayReadings, Warnings
from commitlake.pipelines.brokers.gateway.records import FIRST_DERIVED_NUMBER, Outcome, derived_number
from commitlake.pipelines.brokers.gateway.requests import EndRequest
from commitlake.pipelines.brokers.gateway.transactions import OpenTransaction, Transactions
from commitlake.pipelines.errors import Command
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED
from commitlake.pipelines.storage.rocketmq.names import DISCARD_TOPIC

# A key that is complete, and needs no quoting in SQL or a shell.
_PLAIN_KEY = re.compile(r"[\w.:-]{1,100}")
_RANDOM_ID = re.compile(r"[0-9a-f]{32}")


class Ending:
    """Ends transactions. The caller flushes the inbox afterwards."""

    def __init__(self, transactions: Transactions, readings: GatewayReadings, warn: Warnings) -> None:
        self._transactions, self._readings, self._warn = transactions, readings, warn

    def apply(self, request: EndRequest, max_unknowns: int, now_ms: int) -> None:
        """Raises Refusal if the request neither takes effect nor repeats an outcome, or OSError."""
        number = request.number or self._number_without_offsets(request)
        if number is None:
            raise _no_match(request)
        transaction = self._transactions.open.get(number)
        if transaction is not None and transaction.is_leaving:
            self._transactions.release(transaction)
            transaction = None
        if transaction is None:
            self._apply_late(number, request)
            return
        _expect_group(transaction.group, request)
        if request.outcome == COMMITTED:
            self._transactions.commit(transaction)
        elif request.outcome is not None:
            self._transactions.roll_back(transaction)
        elif request.is_answer and transaction.awaits_answer:
            self._count_unknown(transaction, max_unknowns, now_ms)

    def _number_without_offsets(self, request: EndRequest) -> int | None:
        """Identify a transaction that release 0.9.0 began with the offsets -1: by its id, or by a key that is unique."""
        if _RANDOM_ID.fullmatch(request.transaction_id):
            return derived_number(request.transaction_id)
        found = [
            number
            for number, each in self._transactions.open.items()
            if number >= FIRST_DERIVED_NUMBER
            and (each.group, each.key) == (request.group, request.unique_key)
        ]
        return found[0] if len(found) == 1 else None

    def _count_unknown(self, transaction: OpenTransaction, max_unknowns: int, now_ms: int) -> None:
        transaction.awaits_answer = False
        self._transactions.count_unknown(transaction, now_ms)
        if transaction.unknowns > max_unknowns:  # as in the store
            self._transactions.discard(transaction)
            self._readings.discarded += 1
            self._warn.report(
                f"Discarded the transaction {transaction} after {plural(transaction.unknowns, 'UNKNOWN answer')} "
                f"(transactionCheckMax is {max_unknowns}). To deliver it, run {_redrive(transaction.key)}."
            )

    def _apply_late(self, number: int, request: EndRequest) -> None:
        """Handle a request for a transaction that has left the gateway."""
        commits = request.outcome == COMMITTED
        if (earlier := self._transactions.outcomes.of(number)) is not None:
            if request.outcome is not None and commits != (earlier is Outcome.COMMITTED):
                advice = f"; to deliver it, run {_redrive(request.unique_key)}" * (
                    earlier is Outcome.DISCARDED
                )
                raise Refusal(
                    TOO_LATE, f"{_describe(request)} came after the transaction was {earlier}{advice}"
                )
        elif (group := self._transactions.moved.group_of(number)) is not None:
            _expect_group(group, request)
            if request.outcome is not None:
                self._transactions.moved.forward_end(number, commits)
                self._transactions.outcomes.note(
                    number, Outcome.COMMITTED if commits else Outcome.ROLLED_BACK
                )
        else:
            raise _no_match(request)


def _expect_group(group: str, request: EndRequest) -> None:
    if group != request.group:
        raise Refusal(DENIED, "the transaction belongs to another producer group")


def _no_match(request: EndRequest) -> Refusal:
    return Refusal(
        TOO_LATE, f"{_describe(request)} matches no open or recently ended transaction, so it has no effect"
    )


def _describe(request: EndRequest) -> str:
    kind = {None: "UNKNOWN answer", COMMITTED: "commit"}.get(request.outcome, "rollback")
    return (
        f"the {kind} of {request.unique_key[:SHOWN_KEY_CHARS]!r} by group {request.group[:SHOWN_KEY_CHARS]!r}"
    )


def _redrive(key: str) -> Command:
    shown = key if _PLAIN_KEY.fullmatch(key) else "KEY"
    return Command.of("redrive", "STORE", "--where", f'topic = "{DISCARD_TOPIC}" AND unique_key = "{shown}"')
