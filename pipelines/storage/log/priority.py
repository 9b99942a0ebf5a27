"""A message's priority, which is RocketMQ's property. Producers and the gateway use this, so it must not import Spark."""

import re
from collections.abc import Mapping

from commitlake.pipelines.storage.rocketmq.settings import INT_MAX, Settings

PRIORITY = "_SYS_MSG_PRIORITY_"
PRIORITY_PATTERN = r"\+?[0-9]{1,10}"
# A field of a send request, in which `Producer` names the argument that chose the queue. RocketMQ's clients cannot say.
QUEUE_CHOSEN_BY = "commitlakeQueueChosenBy"

INVALID_PRIORITY = f"priority is %s; expected a whole number from 0 to {INT_MAX}"
TWO_PRIORITIES = f"priority and the property {PRIORITY} differ; give one"
NO_PRIORITIES = (
    "topic %s has no priorities; omit the priority, or give the topic levels with the option --priorities of "
    "`topics create` or `topics update`"
)
QUEUE_FOLLOWS_PRIORITY = "topic %s has priorities, which choose the queue; omit %s"


def lowest_priority(levels: int, settings: Settings) -> int:
    """Return the level that consumers take last, which is that of a message without a priority."""
    return 0 if settings["priorityOrderAsc"] else levels - 1


def priority_of(properties: Mapping[str, str]) -> int | None:
    """Return the priority among a message's properties, or None if it is absent or invalid.

    >>> [priority_of({PRIORITY: text}) for text in ("3", "-1", "high", "2147483648")], priority_of({})
    ([3, None, None, None], None)
    """
    text = properties.get(PRIORITY, "")
    return int(text) if re.fullmatch(PRIORITY_PATTERN, text) and int(text) <= INT_MAX else None
