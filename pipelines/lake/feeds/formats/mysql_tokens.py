"""Split MySQL text into tokens, and read them from left to right."""

import re
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from typing import Literal

_TOKEN = re.compile(
    r"""(?P<skipped>\s+|/\*M?!\d*|/\*.*?\*/|\*/|(?:--(?=\s)|\#)[^\n]*)
    |(?P<name>`(?:[^`]|``)*`)
    |(?P<text>'(?:[^'\\]|\\.|'')*'|"(?:[^"\\]|\\.|"")*")
    |(?P<word>\d+\.\d*(?:[eE][-+]?\d+)?(?![\w$`])|[\w$\u0080-\uffff]+)
    |(?P<sign>.)""",
    re.VERBOSE | re.DOTALL,
)
_ESCAPES = {"0": "\0", "b": "\b", "n": "\n", "r": "\r", "t": "\t", "Z": "\x1a", "%": "\\%", "_": "\\_"}


class MysqlSyntaxError(ValueError):
    """The text is not a statement or type that this parser knows."""


@dataclass(frozen=True)
class Token:
    """A bare word, a quoted name, a string, a punctuation mark, or the tokens `inside` a pair of parentheses."""

    kind: Literal["word", "name", "text", "sign", "group"]
    value: str = ""
    inside: tuple[Token, ...] = ()

    @property
    def keyword(self) -> str:
        return self.value.upper() if self.kind in ("word", "sign") else ""


def tokenize(sql: str) -> tuple[Token, ...]:
    """Return the tokens without comments. The content of a comment like `/*!50100 ... */` counts, as in MySQL."""
    levels: list[list[Token]] = [[]]
    for found in _TOKEN.finditer(sql):
        text = found[0]
        if text == "(":
            levels.append([])
        elif text == ")" and len(levels) > 1:
            inside = tuple(levels.pop())
            levels[-1].append(Token("group", inside=inside))
        elif found.lastgroup == "name":
            levels[-1].append(Token("name", text[1:-1].replace("``", "`")))
        elif found.lastgroup == "text":
            levels[-1].append(Token("text", _unescaped(text)))
        elif found.lastgroup != "skipped":
            levels[-1].append(Token("word" if found.lastgroup == "word" else "sign", text))
    if len(levels) > 1:
        raise MysqlSyntaxError("a parenthesis is not closed")
    return tuple(levels[0])


def _unescaped(quoted: str) -> str:
    quote = quoted[0]
    return re.sub(
        rf"\\(.)|{quote}{quote}",
        lambda found: quote if found[1] is None else _ESCAPES.get(found[1], found[1]),
        quoted[1:-1],
        flags=re.DOTALL,
    )


class TokenReader:
    """A cursor over tokens."""

    def __init__(self, tokens: Sequence[Token]) -> None:
        self.rest = list(tokens)

    @property
    def keyword(self) -> str:
        """The next token in upper case, if it is a bare word or a sign."""
        return self.rest[0].keyword if self.rest else ""

    def accept(self, *phrases: str) -> bool:
        """Skip the first of the phrases that comes next, and return whether one did."""
        for words in map(str.split, phrases):
            if [token.keyword for token in self.rest[: len(words)]] == words:
                del self.rest[: len(words)]
                return True
        return False

    def take(self) -> Token:
        if not self.rest:
            raise MysqlSyntaxError("the text ends early")
        return self.rest.pop(0)

    def name(self) -> str:
        token = self.take()
        if token.kind in ("sign", "group") or not token.value:
            raise MysqlSyntaxError("a name is missing")
        return token.value

    def group(self) -> TokenReader | None:
        """Read a pair of parentheses, if one comes next."""
        return TokenReader(self.take().inside) if self.rest and self.rest[0].kind == "group" else None

    def split(self, separator: str = ",") -> Iterator[TokenReader]:
        """Divide the remaining tokens at a sign, leaving out empty parts."""
        part: list[Token] = []
        for token in (*self.rest, Token("sign", separator)):
            if token.keyword != separator:
                part.append(token)
            elif part:
                yield TokenReader(part)
                part = []
