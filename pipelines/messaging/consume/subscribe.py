"""The subscribe operation: store a consumer group's filter on a topic."""

from dataclasses import dataclass
from pathlib import Path

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.offsets.committed import plan_record_filter
from commitlake.pipelines.messaging.consume.options import SubscriptionOptions
from commitlake.pipelines.messaging.consume.subscriptions.classes import find_class_filter, plan_upload
from commitlake.pipelines.messaging.consume.subscriptions.filter_checks import expect_tags, filter_required
from commitlake.pipelines.messaging.consume.subscriptions.filter_notes import (
    FilterNote,
    Setter,
    plan_noted_subscribe,
)
from commitlake.pipelines.messaging.consume.subscriptions.joining import new_subscription
from commitlake.pipelines.messaging.consume.subscriptions.stored import CLASS, stored_subscription
from commitlake.pipelines.messaging.retry.send_back import group_config, plan_group
from commitlake.pipelines.reading.filter.class_filters import UploadedClass, expect_uploads
from commitlake.pipelines.reading.filter.tags import ALL
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.role import expect_master


@dataclass(frozen=True)
class SubscribeResult(OperationResult):
    """The outcome of a subscription change.

    Attributes:
        subscriptions: The number of topics that the group now subscribes to.
    """

    subscriptions: int


def subscribe(
    context: JobContext,
    *,
    group: str,
    topic: str,
    filter: str | None = None,
    filter_type: str | None = None,
    filter_class: str | None = None,
) -> SubscribeResult:
    """Create or replace a consumer group's subscription to a topic. Idempotent.

    The filter applies to the group's consumers that have no filter of their own. From now on, the group has lag, and
    retention waits for it.

    Args:
        group: The consumer group. Created on first use.
        topic: The topic.
        filter: Tags joined by `||`, a SQL92 expression, or "MODULE:NAME" of a class. Default: "*", all messages.
            Required if the group already has a filter on the topic.
        filter_type: "TAG" (default), "SQL92" or "CLASS". Without it, a filter that looks like SQL92 or has a
            mistyped tag is refused.
        filter_class: "FILE:CLASS" of a class filter to upload to the store and use instead of `filter`. Requires the
            setting filterSupportUpload.

    Raises:
        BadInput: If the topic does not exist, the filter is invalid or missing, or the group cannot be created.
    """
    snapshot = context.store.snapshot()
    expect_master(snapshot)
    expect_topic(snapshot, topic)
    uploaded = None
    if filter_class is not None:
        expect_uploads(context.store.settings)
        uploaded = _read_class(topic, group, filter_class)
        filter_type, filter = CLASS, uploaded.class_name
    if filter is None:
        stored = stored_subscription(snapshot, group, topic)
        if stored is not None and not stored.selects_all:
            raise filter_required(stored)
        filter = ALL
    options = SubscriptionOptions(topic, filter_type, filter)
    subscription = new_subscription(snapshot, group, options, context.now_ms)
    note = FilterNote(Setter.subscribe, is_confirmed=bool(filter_type) or expect_tags(snapshot, subscription))
    group_config(snapshot, group)  # validates the group before the first write
    if uploaded is not None:
        context.commit(lambda snapshot: plan_upload(snapshot, uploaded))
    elif subscription.expression_type == CLASS:
        find_class_filter(snapshot, group, topic, filter)
    context.commit(lambda snapshot: plan_group(snapshot, group))
    context.commit(lambda snapshot: plan_record_filter(snapshot, subscription, context.now_ms))
    committed = context.commit(lambda snapshot: plan_noted_subscribe(snapshot, subscription, note))
    return SubscribeResult(**committed.result)


def _read_class(topic: str, group: str, filter_class: str) -> UploadedClass:
    path, colon, class_name = filter_class.rpartition(":")
    if not colon or not class_name.isidentifier():
        raise BadInput(f"--filter-class is {filter_class!r}; expected FILE:CLASS.", code="INVALID_OPTION")
    try:
        source = Path(path).read_text(encoding="utf-8-sig")
    except (OSError, UnicodeDecodeError) as failure:
        raise BadInput(
            f"--filter-class {filter_class!r}: {path} cannot be read ({failure}).", code="USER_CODE_NOT_FOUND"
        ) from failure
    return UploadedClass.of(topic, group, class_name, source)
