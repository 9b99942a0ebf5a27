"""A group's topics and filters: store them, check them, and apply them to messages."""

from commitlake.pipelines.messaging.consume.subscriptions.stored import (
    SQL92,
    TAG,
    Selection,
    Subscription,
    read_subscriptions,
)

__all__ = ["SQL92", "TAG", "Selection", "Subscription", "read_subscriptions"]
