"""The result of `run_cycle`."""

from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from commitlake.pipelines.lake.targets.result import MaterializeResult
from commitlake.pipelines.maintenance.maintain.operation import MaintainResult
from commitlake.pipelines.messaging.consume.result import ConsumeResult
from commitlake.pipelines.messaging.delay.operation import DeliverResult
from commitlake.pipelines.messaging.inbox.result import InboxResult
from commitlake.pipelines.messaging.produce.operation import PutResult
from commitlake.pipelines.messaging.transaction.operation import (
    CheckTransactionsResult,
    EndTransactionsResult,
)
from commitlake.pipelines.storage.dispatch.operation import DispatchResult
from commitlake.pipelines.storage.store.result import COMBINE, NESTED, OMIT_IF_NONE, SUMMED, OperationResult

_BY_GROUP: dict[str, Any] = {
    COMBINE: lambda earlier, later: {group: each.followed_by(later[group]) for group, each in earlier.items()}
}


@dataclass(frozen=True, kw_only=True)
class CycleResult(OperationResult):
    """The outcome of a cycle: each step's result, summed over all rounds.

    Attributes:
        inbox: Result of draining the inbox; None without `inbox`.
        put_messages: Result of the put; None without an input.
        dispatch: Result of the dispatches.
        deliver: Result of delivering due messages.
        end_transactions: Result of the end requests; None without `ends`.
        check_transactions: Result of the checks; None without `checker` or `outcomes`.
        materialize: Result of refreshing the materialized tables; None without `materialize`.
        consumers: The result of each consumer group; None without `consumers`.
        maintain: Result of the last maintenance; None if none was due.
        grown_topics: The topics whose consume queues have grown during the run or since `grown_since`, except system and
            retry topics. None if there are none. `--every` reports them only with `--grown-since`.
        rounds: Number of rounds.
        ticks: Number of cycles that `run_cycle --every` ran; otherwise None.
    """

    inbox: InboxResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    put_messages: PutResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    dispatch: DispatchResult = field(metadata=NESTED)
    deliver: DeliverResult = field(metadata=NESTED)
    end_transactions: EndTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    check_transactions: CheckTransactionsResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    materialize: MaterializeResult | None = field(default=None, metadata=OMIT_IF_NONE | NESTED)
    consumers: Mapping[str, ConsumeResult] | None = field(default=None, metadata=OMIT_IF_NONE | _BY_GROUP)
    maintain: MaintainResult | None = field(default=None, metadata=OMIT_IF_NONE)
    grown_topics: tuple[str, ...] | None = field(default=None, metadata=OMIT_IF_NONE)
    rounds: int = field(metadata=SUMMED)
    ticks: int | None = field(default=None, metadata=OMIT_IF_NONE | SUMMED)

    def as_dict(self) -> dict[str, Any]:
        groups = {group: result.as_dict() for group, result in (self.consumers or {}).items()}
        return super().as_dict() | ({"consumers": groups} if groups else {})


def empty_result(dispatched_to: int) -> CycleResult:
    return CycleResult(
        dispatch=DispatchResult(0, 0, dispatched_to), deliver=DeliverResult(0, 0, None), rounds=0
    )
