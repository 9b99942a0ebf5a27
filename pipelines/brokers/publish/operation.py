"""The publish operation: send the store's messages to a running RocketMQ cluster."""

import re
from collections.abc import Sequence
from dataclasses import dataclass, field, replace
from typing import Self

from commitlake.pipelines.brokers.publish.outgoing import cluster_name
from commitlake.pipelines.brokers.publish.publisher import Publisher
from commitlake.pipelines.brokers.publish.relay import relay
from commitlake.pipelines.brokers.publish.replay import Replay
from commitlake.pipelines.brokers.publish.sending import SendRules
from commitlake.pipelines.brokers.publish.spread import Spread
from commitlake.pipelines.brokers.remoting.access import Endpoint, resolve_access
from commitlake.pipelines.brokers.remoting.errors import raise_if_partial
from commitlake.pipelines.errors import BadInput, as_sentence
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.consume.options import conflict, expect_number
from commitlake.pipelines.messaging.consume.tasks.task_delivery import speculation_warning
from commitlake.pipelines.reading.query.predicate_warnings import warn_of_misses
from commitlake.pipelines.storage.rocketmq.names import SEND_FORBIDDEN, topic_name_violation
from commitlake.pipelines.storage.rocketmq.published import digest
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OMIT_IF_NONE, SUMMED, OperationResult
from commitlake.pipelines.storage.store.role import expect_master
from commitlake.pipelines.storage.views.read_only_sql import sql_errors


@dataclass(frozen=True)
class PublishResult(OperationResult):
    """The outcome of a publish run.

    Attributes:
        published: Messages that the cluster accepted; 0 in a dry run.
        rejected: Messages that the cluster rejected and that `skip_rejected` passed over.
        skipped: Messages that are not meant to be sent: filtered, internal, or archived from the target.
        failed_queues: Queues of a relay, or lanes of a replay, that stopped at a failure.
        matched: For a replay, the messages that match the predicate.
        already: For a replay, those that an earlier run with this id had sent, even if they have expired since.
        publish_id: For a replay, its idempotency key.
        cancelled: Messages that were left out because they are cancelled.
    """

    published: int = field(metadata=SUMMED)
    rejected: int = field(metadata=SUMMED)
    skipped: int = field(metadata=SUMMED)
    failed_queues: int
    matched: int | None = field(default=None, metadata=OMIT_IF_NONE)
    already: int | None = field(default=None, metadata=OMIT_IF_NONE)
    publish_id: str | None = field(default=None, metadata=OMIT_IF_NONE)
    cancelled: int = field(default=0, metadata=SUMMED)

    def followed_by(self, later: Self) -> Self:
        total = super().followed_by(later)
        # A replay counts the messages that it leaves out afresh in each round.
        if later.matched is None:
            return total
        return replace(total, skipped=later.skipped, cancelled=later.cancelled)


def publish(
    context: JobContext,
    namesrv: str | Sequence[str] | Endpoint,
    *,
    where: str | None = None,
    group: str | None = None,
    topic: str | None = None,
    to_topic: str | None = None,
    publish_id: str | None = None,
    dry_run: bool = False,
    rate: float | None = None,
    skip_rejected: bool = False,
    spread: str | None = None,
) -> PublishResult:
    """Send messages to a running RocketMQ cluster: replay a selection, or relay a topic as a consumer group.

    Delivery is at-least-once, and in order as `spread` defines it. Progress is committed about every 15 seconds, and the
    next run resumes from it. Keys are read from ROCKETMQ_ACCESS_KEY, ROCKETMQ_SECRET_KEY and ROCKETMQ_SECURITY_TOKEN.

    A message is not sent if it is cancelled for all groups or in a relay's group, nor is a retry or dead letter that is
    cancelled in its own group. A new cancellation applies from the next commit.

    Args:
        namesrv: HOST:PORT of the name servers or of a remoting proxy, or an `Endpoint` for TLS and namespaces.
        where: Replay the messages that match this SQL predicate over the view `messages`, once per publish id.
        group: Relay `topic` as this consumer group of the store.
        topic: The topic to relay.
        to_topic: The cluster's topic. Default: the same name, or in a replay the original topic of a dead letter.
        publish_id: A replay's idempotency key. Default: derived from `where`, `to_topic`, `namesrv` and the namespace.
        dry_run: Count a replay's messages and look up their topics, without sending.
        rate: Send at most this many messages per second.
        skip_rejected: Report a message that the cluster rejects for its own fault, and go on. By default its queue
            stops at it.
        spread: Which messages stay in order in one queue of the target. "origin": those of a message group, else of an
            upstream queue, else of a queue of the store. "keys": also those with the same first key. "queue": only
            those of a queue of the store. Default: as in earlier runs, or "origin".

    Raises:
        BadInput: If an option is invalid, or a target topic does not exist.
        PartialFailureError: If some queues stopped. The others were sent, and its `result` has the counts.
        StoreError: If no name server answers.
    """
    if (where is None) == (group is None) or (group is None) != (topic is None):
        raise conflict("Expected either --where, or --group with --topic.")
    if where is None and (dry_run or publish_id is not None):
        raise conflict("--dry-run and --publish-id need --where.")
    _validate(to_topic or topic, publish_id)
    expect_number("--rate", rate, 0.1)
    if spread is not None and spread not in Spread.__members__:
        raise BadInput(f"--spread is {spread!r}; expected one of {', '.join(Spread)}.", code="INVALID_OPTION")
    wanted = None if spread is None else Spread(spread)
    access = resolve_access(namesrv)
    expect_master(context.store.snapshot())
    if speculation_warning(context.spark.sparkContext.getConf().get("spark.speculation", "false")):
        context.warn(
            "spark.speculation may send messages twice and out of order. Set it to false for publish"
        )
    publisher = Publisher(context, SendRules(access, {}, rate, skip_rejected))
    if where is None:
        skipped, cancelled = relay(publisher, group or "", topic or "", to_topic, wanted)
        result = PublishResult(
            publisher.published, publisher.rejected, skipped, len(publisher.failures), cancelled=cancelled
        )
    else:
        name = publish_id or digest(where.strip(), to_topic, cluster_name(access))
        with sql_errors():  # the predicate may fail on a value
            counts = Replay(where, to_topic, name, wanted).run(publisher, dry_run)
        result = PublishResult(
            publisher.published,
            publisher.rejected,
            counts.skipped,
            len(publisher.failures),
            matched=counts.pending + counts.already + counts.skipped + counts.cancelled,
            already=counts.already,
            publish_id=name,
            cancelled=counts.cancelled,
        )
        warn_of_misses(context, context.store.snapshot(), where, bool(result.matched))
    raise_if_partial(
        f"{plural(len(publisher.failures), 'queue')} could not be published", publisher.failures, result
    )
    return result


def _validate(target: str | None, publish_id: str | None) -> None:
    if target is not None and (violation := topic_name_violation(target)):
        raise BadInput(as_sentence(violation), code="INVALID_TOPIC")
    if target in SEND_FORBIDDEN:
        raise BadInput(
            f"Topic {target!r} is internal to brokers; expected a topic that producers use.",
            code="INVALID_TOPIC",
        )
    if publish_id is not None and not re.fullmatch(r"[\w.:@/+-]{1,200}", publish_id):
        raise BadInput(
            f"--publish-id is {publish_id!r}; expected 1 to 200 letters, digits and _ . : @ / + -.",
            code="INVALID_OPTION",
        )
