"""The Lark grammar of SQL92 filters (docs/rocketmq/consume-filter-ha.md 4.2).

RocketMQ parses the longest valid prefix and ignores the rest, so `a = 1 garbage` means `a = 1`. It looks one token ahead:
an illegal character is an error directly after that prefix, but not later.
"""

from collections.abc import Collection
from functools import cache

from lark import Lark, Token, Tree
from lark.exceptions import UnexpectedCharacters, UnexpectedToken

from commitlake.pipelines.reading.filter.errors import FilterSyntaxError

# Named terminals are kept in the tree and quoted ones are dropped. Keywords are lexed as NAME and retyped by _keyword.
GRAMMAR = r"""
start: any_of

?any_of: all_of ("OR" all_of)*

?all_of: equality ("AND" equality)*

?equality: comparison
    | equality "=" comparison                                         -> equal
    | equality "<>" comparison                                        -> not_equal
    | equality "IS" "NULL"                                            -> is_null
    | equality "IS" "NOT" "NULL"                                      -> is_not_null

?comparison: unary
    | comparison (GREATER | AT_LEAST | LESS | AT_MOST) unary          -> ordered
    | comparison [NOT] (CONTAINS | STARTSWITH | ENDSWITH) STRING      -> search
    | comparison "BETWEEN" unary "AND" unary                          -> between
    | comparison "NOT" "BETWEEN" unary "AND" unary                    -> not_between
    | comparison "IN" "(" STRING ("," STRING)* ")"                    -> one_of
    | comparison "NOT" "IN" "(" STRING ("," STRING)* ")"              -> none_of

?unary: "+" unary
    | "-" unary                                                       -> negative
    | "NOT" unary                                                     -> negation
    | primary

?primary: STRING                                                      -> string
    | INTEGER                                                         -> integer
    | FLOAT                                                           -> float
    | "TRUE"                                                          -> true
    | "FALSE"                                                         -> false
    | "NULL"                                                          -> null
    | NAME                                                            -> name
    | "(" any_of ")"

NOT: "NOT"
CONTAINS: "CONTAINS"
STARTSWITH: "STARTSWITH"
ENDSWITH: "ENDSWITH"
GREATER: ">"
AT_LEAST: ">="
LESS: "<"
AT_MOST: "<="

NAME: /[A-Za-z_$][A-Za-z0-9_$]*/
STRING: /'(''|[^'])*'/
INTEGER: /0|[1-9][0-9]*[lL]?/
FLOAT.1: /([0-9]+\.[0-9]*|\.[0-9]+)([eE][+-]?[0-9]+)?|[0-9]+[eE][+-]?[0-9]+/  // outranks INTEGER: longest match wins

BLANK: /[ \t\n\r\f]+/
LINE_COMMENT: /--[^\n\r]*[\n\r]/
BLOCK_COMMENT: /\/\*.*?\*\//s
%ignore BLANK
%ignore LINE_COMMENT
%ignore BLOCK_COMMENT
"""
KEYWORDS = {
    "NOT", "AND", "OR", "BETWEEN", "IN", "TRUE", "FALSE", "NULL", "IS", "CONTAINS", "STARTSWITH", "ENDSWITH"
}  # fmt: skip
TERMINAL_NAMES = {
    "NAME": "a name",
    "STRING": "a string",
    "INTEGER": "a number",
    "FLOAT": "a number",
    "$END": "the end",
}
FOUND_CHARS = 40


def read_tree(expression: str) -> Tree[Token]:
    """Parse the longest valid prefix of an expression.

    Raises:
        FilterSyntaxError: If no prefix is valid, or an illegal character occurs in it or directly after it.
    """
    parser = _parser().parse_interactive(expression)
    unread: Token | None = None
    try:
        for _ in parser.iter_parse():
            pass
    except UnexpectedCharacters as stop:
        start = stop.pos_in_stream or 0
        raise syntax_error(
            expression, start, _describe_terminals(parser.accepts()), expression[start:]
        ) from None
    except UnexpectedToken as stop:
        unread = stop.token  # the text before it may be a complete filter
    try:
        return parser.feed_eof()
    except UnexpectedToken:
        expected = _describe_terminals(parser.accepts())
        if unread is None:
            raise syntax_error(expression, len(expression), expected) from None
        raise syntax_error(expression, unread.start_pos or 0, expected, unread) from None


def syntax_error(expression: str, start: int, expected: str, found: str = "") -> FilterSyntaxError:
    """Build the error for the unexpected text `found` at the zero-based position `start`."""
    if not found:
        return FilterSyntaxError(f"Expected {expected}; found the end.")
    lines = expression[:start].split("\n")
    line = f"line {len(lines)}, " if "\n" in expression else ""
    shown = found if len(found) <= FOUND_CHARS else found[:FOUND_CHARS] + "…"
    return FilterSyntaxError(f'Expected {expected}; found "{shown}" at {line}character {len(lines[-1]) + 1}.')


@cache
def _parser() -> Lark:
    # Like RocketMQ's lexer, the basic lexer is independent of the parser's state.
    return Lark(
        GRAMMAR, parser="lalr", lexer="basic", lexer_callbacks={"NAME": _keyword}, propagate_positions=True
    )


def _keyword(name: Token) -> Token:
    word = name.upper()
    return name.update(type=word) if word in KEYWORDS else name


def _describe_terminals(terminals: Collection[str]) -> str:
    """List the tokens that the parser expected, for a syntax error: `a name, NOT or (`."""
    patterns = {terminal.name: terminal.pattern.value for terminal in _parser().terminals}
    words = {TERMINAL_NAMES.get(name) or patterns[name] for name in terminals}
    in_order = sorted(words, key=lambda word: (not word[0].isalpha(), word.isupper(), word))
    return " or ".join(filter(None, [", ".join(in_order[:-1]), in_order[-1]]))
