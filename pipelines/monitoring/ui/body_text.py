"""Decide which bodies contain a searched text. The search, its excerpts and its highlights share these rules."""

import json
import re
from functools import reduce
from operator import or_

from pyspark.sql import Column
from pyspark.sql import functions as F

# Java's regular expressions recurse for each group, and the pattern has one per character.
MAX_SEARCHED_CHARS = 1_000


def spellings(text: str) -> list[str]:
    """Return the texts to search for. A message's page indents JSON, so text copied from it also gets a compact form."""
    compact = re.sub(r'("(?:[^"\\]|\\.)*"?)|\s+', r"\1", text) if '":' in text else text
    return list(dict.fromkeys((text, compact)))


def text_pattern(text: str) -> str:
    r"""Build a regular expression, for Java and Python, that matches a text in any case and with any JSON escapes.

    >>> re.findall(text_pattern("zü/"), r"ZÜ/ Z\u00fc/ z\u00DC\/ zu/")
    ['ZÜ/', 'Z\\u00fc/', 'z\\u00DC\\/']
    """
    literal = [re.escape(each) for each in spellings(text)]
    escaped = ["".join(map(_in_json, each)) for each in spellings(text)]
    return f"(?iu:{'|'.join((*literal, *escaped))})"


def contains_text(body: Column, text: str) -> Column:
    """Test whether a binary body contains a text. Only bodies with a backslash need the slower `text_pattern`."""
    decoded = body.cast("string")
    is_literal = reduce(or_, (F.contains(F.lower(decoded), F.lower(F.lit(each))) for each in spellings(text)))
    return is_literal | (decoded.contains("\\") & decoded.rlike(text_pattern(text)))


def _in_json(character: str) -> str:
    """Match each way to write a character in a JSON string. No form is a prefix of another, so none backtracks."""
    cases = {each for each in (character, character.lower(), character.upper()) if len(each) == 1}
    forms = {re.sub("(....)", r"\\u\1", each.encode("utf-16-be").hex()) for each in cases}
    forms.add(r"\/" if character == "/" else json.dumps(character, ensure_ascii=False)[1:-1])
    if character != "\\":
        forms.add(character)
    return f"(?:{'|'.join(map(re.escape, sorted(forms)))})"
