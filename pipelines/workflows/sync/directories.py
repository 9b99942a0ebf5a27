"""Choose the directory of each topic's table, and of the change feeds, in the lake."""

import re
import zlib
from collections.abc import Callable, Collection

from commitlake.pipelines.lake.feeds.summaries import FORMATS

# The formats of change feeds. All topics of one format share a directory of this name.
FEED_FORMATS = tuple(FORMATS)
# File systems allow 255 bytes, and a dead-letter topic's name can be that long.
_MAX_CHARACTERS = 200


def directory_names(topic: str) -> tuple[str, str]:
    """Return a topic's usual directory, and the one that it gets if that is taken.

    Engines decode `%` in paths and skip names that start with `_`, so neither is used.

    >>> directory_names("%DLQ%shipping")[0], directory_names("Orders")
    ('DLQ_shipping', ('Orders', 'Orders_e283f8d8'))
    """
    name = re.sub(r"[^A-Za-z0-9_-]", "_", topic).lstrip("_-")[:_MAX_CHARACTERS] or "topic"
    return name, f"{name}_{zlib.crc32(topic.encode()):08x}"


def choose_directory(topic: str, existing: Collection[str], topic_in: Callable[[str], str | None]) -> str:
    """Return the directory that has the topic's table, or else one that differs from all others in more than case.

    The choice depends only on the lake, so it is the same after a restart and from another replica.

    Args:
        existing: The names in the lake.
        topic_in: Returns the topic of the table in one of those, or None if it has none.
    """
    usual, unique = directory_names(topic)
    for name in (usual, unique):
        if name in existing and topic_in(name) == topic:
            return name
    rivals = [name for name in existing if name.lower() == usual.lower()]
    is_taken = any(name != usual or topic_in(name) is not None for name in rivals)
    return unique if is_taken or usual.lower() in FEED_FORMATS else usual
