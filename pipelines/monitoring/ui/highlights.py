"""Split displayed text at the matches of a search. The template escapes each part, so this module builds no HTML."""

import re

from commitlake.pipelines.monitoring.ui.body_text import text_pattern

# Consecutive parts of a text, each with whether it is a match.
TextParts = list[tuple[str, bool]]


def split_at_text(body: str, text: str | None) -> TextParts:
    """Split a body at each occurrence of the searched text, in any case and any of its spellings.

    >>> split_at_text("Ada and ada", "ADA")
    [('Ada', True), (' and ', False), ('ada', True)]
    """
    if not text:
        return [(body, False)]
    return _split(body, text_pattern(text))


def split_at_key(keys: str, key: str | None) -> TextParts:
    """Split space-separated keys at the searched key, which matches only whole keys and in the same case.

    >>> split_at_key("order-1 order-12", "order-1")
    [('order-1', True), (' order-12', False)]
    """
    if not key:
        return [(keys, False)]
    return _split(keys, f"(?<![^ ]){re.escape(key)}(?![^ ])")


def _split(text: str, pattern: str) -> TextParts:
    return [(part, index % 2 == 1) for index, part in enumerate(re.split(f"({pattern})", text)) if part]
