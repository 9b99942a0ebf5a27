"""The syntax tree of SQL92 filters, and RocketMQ's semantic checks on it (docs/rocketmq/consume-filter-ha.md 4.2)."""

from dataclasses import dataclass, fields

from lark import Token, Transformer, v_args
from lark.exceptions import VisitError

from commitlake.pipelines.reading.filter.errors import FilterSyntaxError
from commitlake.pipelines.reading.filter.sql92_grammar import read_tree, syntax_error

LONG_MAX = 2**63 - 1
# At about 150 levels, Catalyst's recursion overflows the JVM stack.
MAX_DEPTH = 64
# BETWEEN repeats its left operand, so nesting it there grows the tree exponentially. Ordinary filters stay below one.
MAX_NODES_PER_CHAR = 4
_TOO_DEEP = (
    f"Expected conditions nested at most {MAX_DEPTH} levels deep; found more: use fewer parentheses and NOTs."
)
SMALLEST_FLOAT, LARGEST_FLOAT = 4.9e-324, 1.7976931348623157e308


class Node:
    """An expression in a filter."""


class Condition(Node):
    """An expression that evaluates to true, false or null."""


@dataclass(frozen=True)
class Literal(Node):
    value: str | int | float | bool | None


@dataclass(frozen=True)
class Name(Node):
    """A property reference, which evaluates to a string, or to null if the property is missing."""

    name: str


@dataclass(frozen=True)
class UnaryMinus(Node):
    of: Node


@dataclass(frozen=True)
class NameAsCondition(Condition):
    """A bare property used as a condition. It is never true, because properties are strings."""

    of: Name


@dataclass(frozen=True)
class Not(Condition):
    of: Node


@dataclass(frozen=True)
class AllOf(Condition):
    terms: tuple[Node, ...]


@dataclass(frozen=True)
class AnyOf(Condition):
    terms: tuple[Node, ...]


@dataclass(frozen=True)
class Equality(Condition):
    left: Node
    right: Node


@dataclass(frozen=True)
class IsNull(Condition):
    of: Node


@dataclass(frozen=True)
class Comparison(Condition):
    left: Node
    sign: str  # > >= < <=
    right: Node


@dataclass(frozen=True)
class Search(Condition):
    of: Node
    how: str  # CONTAINS, STARTSWITH, ENDSWITH
    text: str
    is_negated: bool  # differs from Not: on null, both the search and its negation are false


@dataclass(frozen=True)
class OneOf(Condition):
    of: Name
    texts: tuple[str, ...]


def parse(expression: str) -> Node:
    """Parse a filter. As in RocketMQ, text after the longest valid prefix is ignored.

    Raises FilterSyntaxError if RocketMQ would reject the filter, or it is nested too deeply.

    >>> parse("a = 1 and so on")
    AllOf(terms=(Equality(left=Name(name='a'), right=Literal(value=1)), NameAsCondition(of=Name(name='so'))))
    """
    try:
        parsed: Node = _TreeBuilder().transform(read_tree(expression))
        _expect_within_limits(parsed, MAX_NODES_PER_CHAR * len(expression))
        return parsed
    except RecursionError:
        raise FilterSyntaxError(_TOO_DEEP) from None
    except VisitError as failure:
        if isinstance(failure.orig_exc, RecursionError):
            raise FilterSyntaxError(_TOO_DEEP) from None
        if not isinstance(failure.orig_exc, _SemanticError):
            raise failure.orig_exc from None
        meta = failure.obj if isinstance(failure.obj, Token) else failure.obj.meta
        start = meta.start_pos or 0
        raise syntax_error(
            expression, start, str(failure.orig_exc), expression[start : meta.end_pos]
        ) from None


def _expect_within_limits(parsed: Node, max_nodes: int) -> None:
    level, depth, nodes = [parsed], 0, 0
    while level:
        depth, nodes = depth + 1, nodes + len(level)
        if depth > MAX_DEPTH:
            raise FilterSyntaxError(_TOO_DEEP)
        if nodes > max_nodes:
            raise FilterSyntaxError(
                "Expected a property or a number before BETWEEN; found deeply nested BETWEEN conditions."
            )
        level = [part for node in level for part in _parts(node)]


def _parts(node: Node) -> list[Node]:
    values = [getattr(node, each.name) for each in fields(node)]  # type: ignore[arg-type]
    return [
        part
        for value in values
        for part in (value if isinstance(value, tuple) else (value,))
        if isinstance(part, Node)
    ]


class _SemanticError(Exception):
    """A semantic check failed. The message describes what was expected."""


def _condition(node: Node) -> Node:
    if isinstance(node, Name):
        return NameAsCondition(node)
    if isinstance(node, Condition) or (isinstance(node, Literal) and _is_truth(node)):
        return node
    raise _SemanticError("a condition or the name of a property")


def _is_truth(literal: Literal) -> bool:
    return literal.value is None or isinstance(literal.value, bool)


def _is_number(literal: Literal) -> bool:
    return isinstance(literal.value, int | float) and not isinstance(literal.value, bool)


def _ordered(left: Node, sign: str, right: Node) -> Comparison:
    for operand in (left, right):
        if isinstance(operand, Condition) or (isinstance(operand, Literal) and not _is_number(operand)):
            raise _SemanticError(f"numbers or names of properties to compare by {sign}")
    return Comparison(left, sign, right)


def _equal(left: Node, right: Node) -> Equality:
    literals = [operand for operand in (left, right) if isinstance(operand, Literal)]
    if any(literal.value is None for literal in literals):
        raise _SemanticError("IS NULL or IS NOT NULL to compare with NULL")
    # RocketMQ allows the mirror image, 3 = TRUE; it is false.
    if len(literals) == 2 and _is_truth(literals[0]) and not _is_truth(literals[1]):
        raise _SemanticError("TRUE, FALSE or the name of a property after TRUE = or FALSE =")
    return Equality(left, right)


def _one_of(node: Node, texts: tuple[str, ...]) -> OneOf:
    if not isinstance(node, Name):
        raise _SemanticError("the name of a property before IN")
    return OneOf(node, texts)


def _is_less(left: Literal, right: Literal) -> bool:
    """Compare two numbers as Java does: exactly if both are integers, otherwise as doubles."""
    assert isinstance(left.value, int | float), "limits are numbers"
    assert isinstance(right.value, int | float), "limits are numbers"
    if isinstance(left.value, int) and isinstance(right.value, int):
        return left.value < right.value
    return float(left.value) < float(right.value)


def _text(string: Token) -> str:
    return string[1:-1].replace("''", "'")


@v_args(inline=True)
class _TreeBuilder(Transformer[Token, Node]):
    """Converts Lark's parse tree to nodes, with one method per grammar rule."""

    def start(self, node: Node) -> Node:
        return _condition(node)

    def any_of(self, *terms: Node) -> AnyOf:
        return AnyOf(tuple(map(_condition, terms)))

    def all_of(self, *terms: Node) -> AllOf:
        return AllOf(tuple(map(_condition, terms)))

    def negation(self, node: Node) -> Not:
        return Not(_condition(node))

    def equal(self, left: Node, right: Node) -> Equality:
        return _equal(left, right)

    def not_equal(self, left: Node, right: Node) -> Not:
        return Not(_equal(left, right))

    def is_null(self, node: Node) -> IsNull:
        return IsNull(node)

    def is_not_null(self, node: Node) -> Not:
        return Not(IsNull(node))

    def ordered(self, left: Node, sign: Token, right: Node) -> Comparison:
        return _ordered(left, sign, right)

    def search(self, node: Node, negation: Token | None, how: Token, string: Token) -> Search:
        return Search(node, how.type, _text(string), is_negated=negation is not None)

    def between(self, node: Node, low: Node, high: Node) -> AllOf:
        both = AllOf((_ordered(node, ">=", low), _ordered(node, "<=", high)))
        if isinstance(low, Literal) and isinstance(high, Literal) and _is_less(high, low):
            raise _SemanticError("the smaller limit of BETWEEN first")
        return both

    def not_between(self, node: Node, low: Node, high: Node) -> AnyOf:
        return AnyOf((_ordered(node, "<", low), _ordered(node, ">", high)))

    def one_of(self, node: Node, *strings: Token) -> OneOf:
        return _one_of(node, tuple(map(_text, strings)))

    def none_of(self, node: Node, *strings: Token) -> Not:
        return Not(_one_of(node, tuple(map(_text, strings))))

    def negative(self, node: Node) -> UnaryMinus:
        return UnaryMinus(node)

    def name(self, name: Token) -> Name:
        return Name(str(name))

    def string(self, string: Token) -> Literal:
        return Literal(_text(string))

    def integer(self, digits: Token) -> Literal:
        text = digits.rstrip("lL")
        if (
            len(text) > len(str(LONG_MAX)) or int(text) > LONG_MAX
        ):  # int() itself fails on thousands of digits
            raise _SemanticError(f"a whole number up to {LONG_MAX}")
        return Literal(int(text))

    def float(self, digits: Token) -> Literal:
        number = float(digits)
        if not SMALLEST_FLOAT <= number <= LARGEST_FLOAT:  # RocketMQ also rejects 0.0
            raise _SemanticError("a number from 4.9E-324 to 1.7976931348623157E308, or 0 without a point")
        return Literal(number)

    def true(self) -> Literal:
        return Literal(True)

    def false(self) -> Literal:
        return Literal(False)

    def null(self) -> Literal:
        return Literal(None)
