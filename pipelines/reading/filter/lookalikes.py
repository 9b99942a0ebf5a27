"""Recognize characters that are invisible or resemble ASCII, as an input method or a pasted text leaves them in a tag."""

import unicodedata

# Separators, controls, format characters and punctuation.
_CATEGORIES = ("Z", "Cc", "Cf", "P")
_BARS = "\u00a6\u01c0\u01c1\u2016\u2223\u2225\u2502\u2503\u2551\u2758\u4e28"
# Characters that Unicode's compatibility forms do not map to the ASCII that they resemble.
_ASCII = {
    **dict.fromkeys(_BARS, "|"),
    **dict.fromkeys('\u2018\u2019\u201a\u2032\u201c\u201d\u201e\u300c\u300d\u300e\u300f"', "'"),
    **dict.fromkeys("\u2217\u2731", "*"),
    "\u2212": "-",
    "\u3001": ",",
    "\u3002": ".",
    "\u3010": "[",
    "\u3011": "]",
    "\u300a": "<",
    "\u300b": ">",
}
# Blank letters and symbols, and the variation selectors.
_BLANK = "\u115f\u1160\u2800\u3164\uffa0" + "".join(map(chr, range(0xFE00, 0xFE10)))


def first_lookalike(tag: str) -> str | None:
    """Name the first character of a tag that is invisible, or resembles ASCII but is not.

    >>> first_lookalike("paid\\u00a0"), first_lookalike("d\\u00e9j\\u00e0 pay\\u00e9")
    ('U+00A0 NO-BREAK SPACE', None)
    """
    found = next(filter(_is_lookalike, tag), None)
    return found and f"U+{ord(found):04X} {unicodedata.name(found, '')}".rstrip()


def _is_lookalike(character: str) -> bool:
    if character.isascii():
        return not character.isprintable()
    return unicodedata.category(character).startswith(_CATEGORIES) or _plain(character).isascii()


def folded(tag: str) -> str:
    """Return a form in which tags are equal if they differ only in such characters, in surrounding quotes or in case.

    >>> folded("\\u201cOrder\\u2013Paid\\u200b\\u201d")
    'order-paid'
    """
    return " ".join(_plain(tag).split()).strip("' ").casefold()


def _plain(text: str) -> str:
    return "".join(map(_replacement, unicodedata.normalize("NFKC", text)))


def _replacement(character: str) -> str:
    category = unicodedata.category(character)
    if character in _BLANK or (category in ("Cc", "Cf") and not character.isspace()):
        return ""
    return "-" if category == "Pd" else _ASCII.get(character, character)
