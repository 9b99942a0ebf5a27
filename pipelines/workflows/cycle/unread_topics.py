"""Warn when a send creates a topic that none of a service's groups reads, which is often due to a misspelt name."""

from collections.abc import Sequence

from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments
from commitlake.pipelines.messaging.consume.subscriptions.stored import read_subscriptions
from commitlake.pipelines.messaging.inbox.result import InboxResult
from commitlake.pipelines.storage.rocketmq.names import group_of_retry_topic
from commitlake.pipelines.storage.store.context import JobContext


def warn_of_unread_topics(
    context: JobContext, drained: InboxResult | None, consumers: Sequence[ConsumerArguments]
) -> None:
    """Name each topic that a drain has created and no consumer reads. A service without groups says nothing."""
    if drained is None or not drained.created_topics or not consumers:
        return
    # A consumer without a topic reads all of its group's subscriptions.
    groups = {each.group for each in consumers if each.topic is None}
    read = {each.topic for each in read_subscriptions(context.store.snapshot()) if each.group in groups}
    read |= {each.topic for each in consumers if each.topic is not None}
    for topic in drained.created_topics:
        if topic not in read and group_of_retry_topic(topic) is None:
            context.warn(
                f"A send has created the topic {topic}, which no group of this service reads. They read "
                f"{', '.join(sorted(read)) or 'no topic'}. If the name is misspelt, correct the sender, and send its "
                "messages again."
            )
