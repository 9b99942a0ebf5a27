"""Derive SQL view names from topic names, and column names from body fields."""

import re
import zlib
from collections.abc import Collection, Sequence

from commitlake.pipelines.storage.views.read import BROKER_NAME, RELATIONS

VIEW_PREFIX = "topic_"
MESSAGE, BODY_ERROR = "message", "body_error"
# Hive metastores limit table names to 128 characters, and a checksum suffix takes 9.
_MAX_NAME_CHARACTERS = 119


def default_view_name(topic: str) -> str:
    """Return a topic's view name in the characters that every catalog accepts.

    >>> default_view_name("shop%Order-Events")
    'topic_shop_order_events'
    """
    return VIEW_PREFIX + re.sub("[^a-z0-9]", "_", topic.lower())


def unique_view_name(topic: str, taken: Collection[str]) -> str:
    """Return a topic's default view name, plus a checksum of the topic if that name is in use or too long."""
    name = default_view_name(topic)
    if name in taken or name in RELATIONS or len(name) > _MAX_NAME_CHARACTERS:
        return f"{name[:_MAX_NAME_CHARACTERS]}_{zlib.crc32(topic.encode()):08x}"
    return name


def column_names(fields: Sequence[str], reserved: Collection[str] = ()) -> dict[str, str]:
    """Map body fields to column names, prefixing `body_` to a field whose name the view already uses.

    >>> column_names(["level", "message"])
    {'level': 'level', 'message': 'body_message'}
    """
    taken, names = {MESSAGE, BODY_ERROR, BROKER_NAME, *reserved}, {}
    for field in fields:
        name = field
        while name.lower() in taken:
            name = f"body_{name}"
        taken.add(name.lower())
        names[field] = name
    return names
