"""Compile SQL92 filters to Spark columns (docs/rocketmq/consume-filter-ha.md 4.3).

RocketMQ's logic has four outcomes: true, false, null, and error (a value that cannot be compared). A condition that can
fail compiles to an int column, combined through truth tables so that each subexpression appears once at any nesting depth.
A condition that cannot fail compiles to a boolean column and uses Spark's AND, OR and NOT.
"""

import operator
from collections.abc import Callable
from dataclasses import dataclass
from functools import cache, partial

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.reading.filter.sql92_parse import (
    AllOf,
    AnyOf,
    Comparison,
    Equality,
    IsNull,
    Literal,
    Name,
    NameAsCondition,
    Node,
    Not,
    OneOf,
    Search,
    UnaryMinus,
    parse,
)

OUTCOMES = "FTNE"  # false, true, null, error
FALSE, TRUE, NULL, ERROR = range(4)

# Truth tables in the order of OUTCOMES. A binary table has one word per left outcome, and one letter per right outcome.
ALL_OF = "FFFF FTNE FNNE EEEE"
ANY_OF = "FTNE TTTT NTNE EEEE"
NOT = "TFNE"
IS_NULL = "FFTE"
EQUAL = "TFFE FTFE NNTE EEEE"
EQUAL_TO_STRING = "EEFE EEFE NNTE EEEE"  # the right side is T for a string, N for a missing property
EQUAL_TO_NUMBER = "FFNE"
NUMBER_EQUAL_TO = "FFFE"
NEGATIVE = "NNNE"
SEARCH = "FFFE"

CONDITION, STRING = "condition", "string"
NUMBERS = ("int", "long", "double")  # from narrow to wide

JAVA_WHOLE_NUMBER = r"\A[+-]?[0-9]+\z"
JAVA_NUMBER = {
    "int": JAVA_WHOLE_NUMBER,
    "long": JAVA_WHOLE_NUMBER,
    "double": r"(?s)\A([\x00-\x20]*[+-]?(NaN|Infinity)[\x00-\x20]*|.*[0-9].*)\z",
}

# Always null. `exists` opts the operator out of whole-stage code generation, so the filter is compiled into small methods
# with subexpression elimination. Otherwise a dozen terms form one method too large for the JIT compiler, and filtering
# 2 million rows takes 30 seconds instead of 3.
NO_WHOLE_STAGE_CODEGEN = "exists(array(0), element -> cast(null AS boolean))"

SIGNS = {">": operator.gt, ">=": operator.ge, "<": operator.lt, "<=": operator.le}
SEARCHES = {"CONTAINS": Column.contains, "STARTSWITH": Column.startswith, "ENDSWITH": Column.endswith}


@dataclass(frozen=True)
class Operand:
    """A filter subexpression compiled to a Spark column.

    `kind` is STRING, one of NUMBERS, or CONDITION: an int that encodes false, true, null or evaluation error.
    """

    kind: str
    column: Column


def sql92_condition(expression: str, properties: Column) -> Column:
    """Compile a SQL92 filter to a nullable boolean column. Only messages for which it is true are delivered.

    Evaluation runs left to right, and AND and OR short-circuit. If it reaches a value that cannot be compared, as in
    `a > 3` when `a` is "x", the whole result is null.

    Args:
        expression: The filter, in RocketMQ's SQL92 syntax.
        properties: A `map<string,string>` column. Null means no properties.

    Raises:
        FilterSyntaxError: If RocketMQ's parser would reject the expression.
    """
    return condition_of(parse(expression), properties.getItem)


def condition_of(parsed: Node, property_of: Callable[[str], Column]) -> Column:
    """Compile a parsed filter like `sql92_condition`, without requiring a map of the properties.

    Args:
        property_of: Returns a property as a string column, null if missing. On log rows, extracting a few properties from
            the stored string is much cheaper than building the map.
    """
    outcome = _FilterCompiler(cache(property_of)).outcome(parsed)
    return F.coalesce(F.expr("array(false, true, null, null)")[outcome], F.expr(NO_WHOLE_STAGE_CODEGEN))


@dataclass(frozen=True)
class _FilterCompiler:
    property_of: Callable[[str], Column]

    def outcome(self, node: Node) -> Column:
        """Compile a condition to an int column that encodes false, true, null or evaluation error."""
        if _cannot_fail(node):
            return F.coalesce(self.truth(node).cast("int"), F.lit(NULL))
        match node:
            case AllOf(terms):
                return self._folded(ALL_OF, terms)
            case AnyOf(terms):
                return self._folded(ANY_OF, terms)
            case Not(of):
                return _look_up(NOT, self.outcome(of))
            case Equality(left, right):
                return _equal(self.value(left), self.value(right))
            case Comparison(left, sign, right):
                return _ordered(self.value(left), sign, self.value(right))
            case IsNull(of):
                return _is_null(self.value(of))
            case Search(of, how, text, is_negated):
                return _search(self.value(of), how, text, is_negated)
            case Literal(value):
                return _literal(value).column
        raise AssertionError(f"{node} is not a condition")

    def truth(self, node: Node) -> Column:
        """Compile a condition that cannot cause an evaluation error into a nullable boolean column."""
        match node:
            case AllOf(terms):
                return _balanced(operator.and_, [self.truth(term) for term in terms])
            case AnyOf(terms):
                return _balanced(operator.or_, [self.truth(term) for term in terms])
            case Not(of):
                return ~self.truth(of)
            case OneOf(of, texts):
                return self.property_of(of.name).isin(*texts)
            case NameAsCondition(of):
                return F.when(self.property_of(of.name).isNotNull(), F.lit(False))
            case IsNull(of):
                return self.value(of).column.isNull()
        raise AssertionError(
            f"{node} may cause an evaluation error, so it cannot be compiled to a boolean column"
        )

    def value(self, node: Node) -> Operand:
        match node:
            case Name(name):
                return Operand(STRING, self.property_of(name))
            case Literal(value):
                return _literal(value)
            case UnaryMinus(of):
                return _negative(self.value(of))
        return Operand(CONDITION, self.outcome(node))

    def _folded(self, table: str, terms: tuple[Node, ...]) -> Column:
        return _balanced(partial(_look_up, table), [self.outcome(term) for term in terms])


def _cannot_fail(node: Node) -> bool:
    """Return whether evaluating a filter condition can never fail. Only comparisons can, as `a > 3` does if `a` is text."""
    match node:
        case AllOf(terms) | AnyOf(terms):
            return all(_cannot_fail(term) for term in terms)
        case Not(of):
            return _cannot_fail(of)
        case IsNull(of):
            return isinstance(of, Name)
    return isinstance(node, (OneOf, NameAsCondition))


def _balanced(join: Callable[[Column, Column], Column], columns: list[Column]) -> Column:
    """Combine columns as a balanced tree, so that a hundred terms nest only seven levels deep."""
    while len(columns) > 1:
        last = columns[-1:] if len(columns) % 2 else []
        columns = [join(left, right) for left, right in zip(columns[::2], columns[1::2], strict=False)] + last
    return columns[0]


def _look_up(table: str, *outcomes: Column) -> Column:
    """Evaluate a logical operator on int-encoded operands (false, true, null, error) by looking up its truth table."""
    index, *right = outcomes
    if right:
        index = index * len(OUTCOMES) + right[0]
    letters = table.replace(" ", "")
    # Pack two bits per entry into an int, because a shift is cheaper than an array lookup.
    packed = sum(OUTCOMES.index(letter) << 2 * number for number, letter in enumerate(letters))
    as_int = packed - 2**32 if packed >= 2**31 else packed
    return F.call_function("shiftright", F.lit(as_int), index * 2).bitwiseAND(3)


def _literal(value: str | int | float | bool | None) -> Operand:
    if value is None or isinstance(value, bool):
        return Operand(CONDITION, F.lit(NULL if value is None else int(value)))
    if isinstance(value, str):
        return Operand(STRING, F.lit(value))
    if isinstance(value, float):
        return Operand("double", F.lit(value))
    return Operand("int" if value < 2**31 else "long", F.lit(value))


def _negative(value: Operand) -> Operand:
    if value.kind in NUMBERS:
        return Operand(value.kind, -value.column)
    if value.kind == STRING:
        return Operand(CONDITION, F.lit(NULL))
    return Operand(CONDITION, _look_up(NEGATIVE, value.column))


def _is_null(value: Operand) -> Column:
    if value.kind == CONDITION:
        return _look_up(IS_NULL, value.column)
    return value.column.isNull().cast("int")


def _search(value: Operand, how: str, text: str, is_negated: bool) -> Column:
    if not text or value.kind in NUMBERS:
        return F.lit(FALSE)
    if value.kind == CONDITION:
        return _look_up(SEARCH, value.column)
    found = SEARCHES[how](value.column, text)
    return F.coalesce((~found if is_negated else found).cast("int"), F.lit(FALSE))


def _ordered(left: Operand, sign: str, right: Operand) -> Column:
    # An operand of kind CONDITION can only be a negated non-number, whose outcome is null or error.
    if left.kind == CONDITION:
        return left.column
    if right.kind == CONDITION:
        return F.when(left.column.isNull(), NULL).otherwise(right.column)
    compare = SIGNS[sign]
    if left.kind == right.kind == STRING:
        low, high = _as_number(left, "double"), _as_number(right, "double")
        # Spark treats 0.0 and -0.0 as equal and Java does not, so their string forms break the tie.
        answer = F.when(low == high, compare(low.cast("string"), high.cast("string"))).otherwise(
            compare(low, high)
        )
    else:
        kind = _common_kind(left, right)
        answer = compare(_as_number(left, kind), _as_number(right, kind))
    is_missing = left.column.isNull() | right.column.isNull()
    return _or_else(answer, F.when(is_missing, NULL).otherwise(ERROR))


def _equal(left: Operand, right: Operand) -> Column:
    kinds = (left.kind, right.kind)
    if CONDITION in kinds:
        return _equal_to_condition(left, right)
    if kinds == (STRING, STRING):
        answer = left.column == right.column
    else:
        kind = _common_kind(left, right)
        answer = _as_number(left, kind) == _as_number(right, kind)
    if_missing = F.when(left.column.isNull(), F.when(right.column.isNull(), TRUE).otherwise(NULL)).when(
        right.column.isNull(), FALSE
    )
    return _or_else(answer, if_missing.otherwise(ERROR))


def _or_else(answer: Column, outcome: Column) -> Column:
    """Return a comparison's result as 0 or 1, or the fallback `outcome` if the result is null.

    This is computed as `coalesce(answer - outcome, 0) + outcome`.
    Both operands are then evaluated unconditionally, so Spark extracts a property that they share only once. With
    `coalesce(answer, outcome)` the second would be a conditional branch, which subexpression elimination skips.
    """
    return F.coalesce(answer.cast("int") - outcome, F.lit(0)) + outcome


def _equal_to_condition(left: Operand, right: Operand) -> Column:
    if left.kind in NUMBERS:
        return _look_up(NUMBER_EQUAL_TO, right.column)
    if right.kind in NUMBERS:
        return _look_up(EQUAL_TO_NUMBER, left.column)
    if right.kind == STRING:
        is_present = F.when(right.column.isNull(), NULL).otherwise(TRUE)
        return _look_up(EQUAL_TO_STRING, left.column, is_present)
    if left.kind == STRING:
        is_true = (F.lower(left.column) == "true").cast("int")
        return _look_up(EQUAL, F.coalesce(is_true, F.lit(NULL)), right.column)
    return _look_up(EQUAL, left.column, right.column)


def _common_kind(left: Operand, right: Operand) -> str:
    """Return the widest numeric type among the operands, in which they are compared."""
    return max((value.kind for value in (left, right) if value.kind != STRING), key=NUMBERS.index)


def _as_number(value: Operand, kind: str) -> Column:
    """Widen a number, or parse a string as Java does. Null if it does not parse."""
    if value.kind != STRING:
        return value.column.cast(kind)
    # The pattern excludes text that only Spark parses: integers with surrounding whitespace, and other spellings of
    # Infinity and NaN. The cast rejects the remaining invalid text.
    return F.regexp_extract(value.column, JAVA_NUMBER[kind], 0).try_cast(kind)
