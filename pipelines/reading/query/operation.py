"""The query operation: look up messages, queues and consumer groups in a store or a cluster."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from datetime import datetime
from enum import StrEnum
from pathlib import Path
from typing import Any

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.query.cluster import ClusterSpec
from commitlake.pipelines.reading.query.evaluate import materialize
from commitlake.pipelines.reading.query.kinds import BoundaryOption, QueryKind, QueryRequest
from commitlake.pipelines.reading.query.queues import (
    awaiting_dispatch,
    deliver_hint,
    dispatch_hint,
    scheduled_since_dispatch,
)
from commitlake.pipelines.reading.query.sources import resolve_as_of, stores_to_read
from commitlake.pipelines.storage.store.context import JobContext, resolve_time
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, PYTHON_ONLY, OperationResult
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.storage.views.answer import LookupResult, limit_plus_one
from commitlake.pipelines.storage.views.read import BROKER_NAME, STANDALONE, union_by_broker


@dataclass(frozen=True)
class QueryResult(OperationResult):
    """The outcome of a query.

    Attributes:
        kind: The kind of query.
        rows: The matching rows, in display order. Messages have the columns of the `messages` view.
        found: The number of rows.
        complete: False if the limit truncated the rows, or a queue was read while dispatch is behind.
        awaiting_dispatch: The number of stored messages that the answer omits because they are not in their queues yet.
            It excludes delayed messages, retries and half messages that await their due time or transaction.
        offset: For a `by-time` query, the queue offset of the first message at or after the requested time, or of the
            last one at or before it, depending on `boundary`.
        pull_status: For a `pull` query, the status that a RocketMQ broker would return, such as OFFSET_TOO_SMALL.
        next_offset: For a `pull` query, the queue offset at which the next fetch should start.
        response_code: For a `pull` query, RocketMQ's response code if the topic is not readable.
        remark: Why messages are missing or not readable.
        elected: For an `election` query, the id of the replica that would become the master, if any.
        elected_uri: The URI of that replica.
        brokers: For a query over a cluster, each broker's own `offset`, `remark` and `keys`, by broker name.
        keys: For a `consumer-status` query of a group with `fair_by`, the ten keys that are furthest behind, and up to ten
            held keys. Each has `group`, `property`, `value`, the number of messages `behind`, `held_until_ms`, and a
            `remark` that says why a value is null.
    """

    kind: QueryKind = field(metadata=PYTHON_ONLY)
    rows: DataFrame = field(metadata=PYTHON_ONLY)
    found: int
    complete: bool
    awaiting_dispatch: int | None = field(default=None, metadata=OMIT_IF_NONE)
    offset: int | None = field(default=None, metadata=OMIT_IF_NONE)
    pull_status: str | None = field(default=None, metadata=OMIT_IF_NONE)
    next_offset: int | None = field(default=None, metadata=OMIT_IF_NONE)
    response_code: int | None = field(default=None, metadata=OMIT_IF_NONE)
    remark: str | None = field(default=None, metadata=OMIT_IF_NONE)
    elected: str | None = field(default=None, metadata=OMIT_IF_NONE)
    elected_uri: str | None = field(default=None, metadata=OMIT_IF_NONE)
    brokers: Mapping[str, Mapping[str, Any]] | None = field(default=None, metadata=OMIT_IF_NONE)
    keys: Sequence[Mapping[str, Any]] | None = field(default=None, metadata=OMIT_IF_NONE)

    def as_dict(self) -> dict[str, Any]:
        """Return the fields that the CLI prints as JSON. `election` includes `elected` and `elected_uri` even if null."""
        winner = {"elected": self.elected, "elected_uri": self.elected_uri}
        return super().as_dict() | (winner if self.kind == QueryKind.election else {})


def query(
    context: JobContext,
    kind: QueryKind | str,
    key: str | None = None,
    *,
    topic: str | None = None,
    queue_id: int | None = None,
    offset: int | None = None,
    max_messages: int | None = None,
    keys_from: str | Path | None = None,
    group: str | None = None,
    timestamp: int | str | datetime | None = None,
    boundary: BoundaryOption | str | None = None,
    begin: int | str | datetime | None = None,
    end: int | str | datetime | None = None,
    limit: int | None = None,
    as_broker: bool = False,
    as_of: int | str | datetime | None = None,
    replica: str | None = None,
    cluster: ClusterSpec | None = None,
) -> QueryResult:
    """Look up messages by id, key, offset or time, or report on queues, consumer groups and replicas.

    Id and key lookups see the whole log. Queries about queues see only dispatched messages.

    Args:
        kind: `by-id`, `by-key`, `by-unique-key`, `by-offset`, `by-time`, `pull`, `topic-status`,
            `consumer-progress`, `consumer-status`, `trace` or `election`.
        key: A message id, a producer-generated unique key, or one of a message's keys.
        topic: The topic to search. For id and key lookups, it includes its delayed messages and open transactions.
        queue_id: The queue within the topic.
        offset: A queue offset or, for by-offset without a topic, a physical offset.
        max_messages: The batch size of pull. Default: 32.
        keys_from: A text file with one key per line, for by-key and by-unique-key.
        group: The consumer group, for consumer-progress and consumer-status.
        timestamp: The store time that by-time searches for.
        boundary: `lower` (default) for the first message at or after that time, `upper` for the last at or before it.
        begin: The earliest store time for by-key, inclusive.
        end: The latest store time for by-key, inclusive.
        limit: The most rows to return.
        as_broker: Make by-key answer as a broker would: with hash collisions, and without waiting messages.
        as_of: Answer topic-status or consumer-progress as of this time.
        replica: The replica to read: `master`, `auto` or a replica id.
        cluster: Query these stores together and add `broker_name`. Not available for pull and election.

    Raises:
        BadInput: If an option is missing or does not apply to the kind, or the topic or queue does not exist.
    """
    kind = _choice(QueryKind, "kind", kind)
    if cluster is not None and kind in (QueryKind.pull, QueryKind.election):
        raise BadInput(
            f"query {kind} applies to one broker; use --store, not --cluster.", code="CONFLICTING_OPTIONS"
        )
    stores = stores_to_read(context, cluster, replica)
    first = next(iter(stores.values()))
    request = QueryRequest(
        kind,
        topic=topic,
        queue_id=queue_id,
        offset=offset,
        max=max_messages,
        key=key,
        keys_from=None if keys_from is None else str(keys_from),
        group=group,
        timestamp=resolve_time(context, "--timestamp", timestamp, store=first),
        boundary=None if boundary is None else _choice(BoundaryOption, "boundary", boundary),
        begin=resolve_time(context, "--begin", begin, store=first),
        end=resolve_time(context, "--end", end, store=first),
        limit=limit,
        as_broker=as_broker,
        as_of=resolve_as_of(context, first, as_of),
        now_ms=context.now_ms,
    )
    answers = _answers(stores, request)
    rows, found, is_truncated = _merge(stores, answers, request)
    behind = [stores[broker] for broker, answer in answers.items() if not answer.complete]
    details: dict[str, Any] = {broker: answer.result for broker, answer in answers.items() if answer.result}
    return QueryResult(
        kind,
        rows,
        found,
        complete=not behind and not is_truncated,
        awaiting_dispatch=sum(_report_undispatched(context, store, request) for store in behind) or None,
        **(details.get(STANDALONE, {}) if cluster is None else {"brokers": details or None}),
    )


def _answers(stores: Mapping[str, StoreTables], request: QueryRequest) -> dict[str, LookupResult]:
    """Query every store. A topic or queue needs to exist on only one of them."""
    answers, absent = {}, {}
    for broker, store in stores.items():
        try:
            answers[broker] = request.answer(store.snapshot())
        except BadInput as error:
            if error.code not in ("TOPIC_NOT_FOUND", "QUEUE_NOT_FOUND"):
                raise
            absent[error.code] = error
    if not answers:
        raise absent.get("QUEUE_NOT_FOUND") or absent["TOPIC_NOT_FOUND"]
    return answers


def _merge(
    stores: Mapping[str, StoreTables], answers: Mapping[str, LookupResult], request: QueryRequest
) -> tuple[DataFrame, int, bool]:
    """Combine the brokers' query results. Returns the rows, their number and whether the limit truncated them."""
    frames, found, limit = {}, 0, request.row_limit
    for broker, answer in answers.items():
        frames[broker], count = materialize(limit_plus_one(answer.rows, limit), stores[broker].settings)
        found += count
    rows = union_by_broker(frames)
    if len(frames) > 1:
        rows = _in_cluster_order(rows, request)
    if limit is not None and found > limit:
        return rows.limit(limit), limit, True
    return rows, found, False


def _in_cluster_order(rows: DataFrame, request: QueryRequest) -> DataFrame:
    if "store_timestamp" not in rows.columns:
        names = ("group", "client_id", "topic", BROKER_NAME, "queue_id")
        return rows.orderBy(*(name for name in names if name in rows.columns))
    # Offsets of different brokers are not comparable, so messages are merged by store time.
    is_lookup = request.kind in (QueryKind.by_id, QueryKind.by_key, QueryKind.by_unique_key)
    direction = F.desc if is_lookup and not request.as_broker else F.asc
    keys = ["key"] if request.keys_from else []
    return rows.orderBy(*keys, direction("store_timestamp"), BROKER_NAME, direction("physical_offset"))


def _report_undispatched(context: JobContext, store: StoreTables, request: QueryRequest) -> int:
    if request.as_broker or request.as_of is not None:  # dispatching would not change these answers
        return 0
    snapshot = store.snapshot()
    count = awaiting_dispatch(snapshot, None if request.topic is None else [request.topic])
    if count:
        context.info(dispatch_hint(count, store.uri))
    if request.topic is None and (scheduled := scheduled_since_dispatch(snapshot)):
        context.info(deliver_hint(scheduled, store.uri))
    return count


def _choice[Choice: StrEnum](choices: type[Choice], name: str, value: str) -> Choice:
    try:
        return choices(str(value).replace("_", "-"))
    except ValueError:
        raise BadInput(
            f"{name} is {value!r}; expected one of {', '.join(choices)}.", code="INVALID_OPTION"
        ) from None
