"""Escape control characters, so that message content cannot send commands to the terminal."""

import unicodedata

# The control characters that commitlake's own messages use.
_KEPT = "\n\t"


def printable(text: str) -> str:
    """Replace control characters with Python escape sequences.

    >>> printable("a\\x1b[2Jb\\u202ec\\n")
    'a\\\\x1b[2Jb\\\\u202ec\\n'
    """
    return "".join(character if _is_harmless(character) else _escaped(character) for character in text)


def _is_harmless(character: str) -> bool:
    return character in _KEPT or unicodedata.category(character) not in ("Cc", "Cf", "Cs")


def _escaped(character: str) -> str:
    return character.encode("unicode_escape").decode("ascii")
