"""Parsing SQL92 filters, and their syntax errors."""

from collections.abc import Callable

import pytest

from commitlake.pipelines.reading.filter import FilterSyntaxError
from commitlake.pipelines.reading.filter.sql92_parse import (
    MAX_DEPTH,
    AllOf,
    Comparison,
    Equality,
    Literal,
    Name,
    NameAsCondition,
    Not,
    OneOf,
    UnaryMinus,
    parse,
)

pytestmark = pytest.mark.quick

A, B = Name("a"), Name("b")
OPERAND = r"a name, a number, a string, FALSE, NOT, NULL, TRUE, \(, \+ or -"
NUMBERS = "numbers or names of properties to compare by"


@pytest.mark.parametrize(
    ("expression", "complaint"),
    [
        ("", f"Expected {OPERAND}; found the end"),
        ("a >", f"Expected {OPERAND}; found the end"),
        ("a == 1", f'Expected {OPERAND}; found "=" at character 4'),
        ("in = 'x'", f'Expected {OPERAND}; found "in" at character 1'),
        ("(a = 1", r"Expected \); found the end"),
        ("a IS 3", 'Expected NOT or NULL; found "3" at character 6'),
        ("a NOT LIKE 'x'", 'Expected BETWEEN, CONTAINS, ENDSWITH, IN or STARTSWITH; found "LIKE" at character 7'),
        ("a IN (1)", 'Expected a string; found "1" at character 7'),
        ("a != 1", 'Expected the end, AND, .*, <>.*; found "!= 1" at character 3'),
        ("a\n  AND b = 'x", "Expected .*; found \"'x\" at line 2, character 11"),
        # A token, but not where it stands.
        ("a = 9223372036854775808", 'Expected a whole number up to 9223372036854775807; found "9223372036854775808"'),
        ("a > 0.0", 'Expected a number from 4.9E-324 to 1.79.*E308, or 0 without a point; found "0.0" at character 5'),
        ("a = 1e400", 'Expected a number from 4.9E-324 to 1.79.*; found "1e400" at character 5'),
        ("a = 1 AND b > 'x'", f"Expected {NUMBERS} >; found \"b > 'x'\" at character 11"),
        ("a BETWEEN 1 AND NULL", f'Expected {NUMBERS} <=; found "a BETWEEN 1 AND NULL" at character 1'),
        ("a BETWEEN 2 AND 1.5", "Expected the smaller limit of BETWEEN first; found"),
        ("a = NULL", 'Expected IS NULL or IS NOT NULL to compare with NULL; found "a = NULL"'),
        ("TRUE = 3", "Expected TRUE, FALSE or the name of a property after TRUE = or FALSE =; found"),
        ("NOT a IN ('x')", "Expected the name of a property before IN; found"),
        ("NOT 3", 'Expected a condition or the name of a property; found "NOT 3" at character 1'),
        ("'a text that is too long to be shown in full'", "found \"'a text that is too long to be shown in …\" at"),
    ],
)  # fmt: skip
def test_syntax_error_gives_expected_found_and_position(expression: str, complaint: str) -> None:
    with pytest.raises(FilterSyntaxError, match=complaint):
        parse(expression)


@pytest.mark.parametrize("rest", ["garbage #", ") #", "'x' #", "5L", "- #", "+ 2", "-- no line end"])
def test_trailing_text_is_ignored(rest: str) -> None:
    assert parse(f"a = 1 {rest}") == Equality(A, Literal(1))


@pytest.mark.parametrize("text", ["/* x **/ a\f=\r1", "a -- x\n= 1 -- y\r", "a =--\r\n1", "a /* = 2 */ = 1"])
def test_comments_and_blanks(text: str) -> None:
    assert parse(text) == Equality(A, Literal(1))


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("0", 0), ("5L", 5), ("5l", 5), ("9223372036854775807", 2**63 - 1), ("0L", 0), ("012", 0),
        (".5", 0.5), ("5.", 5.0), ("00.5", 0.5), ("5e1", 50.0), ("5.E-1", 0.5), ("4.9E-324", 5e-324), ("5.0L", 5.0),
        ("''", ""), ("'it''s'", "it's"), ("'a\nb'", "a\nb"), ("'中文'", "中文"), ("'a\\'", "a\\"),
        ("tRUE", True), ("false", False),
    ],
)  # fmt: skip
def test_literals(text: str, value: object) -> None:
    node = parse(f"a = {text}")
    assert node == Equality(A, Literal(value))  # type: ignore[arg-type]
    assert isinstance(node, Equality)
    assert type(node.right.value) is type(value)  # type: ignore[attr-defined]


def test_not_binds_more_tightly_than_a_comparison() -> None:
    assert parse("NOT a = 'x'") == Equality(Not(NameAsCondition(A)), Literal("x"))
    assert parse("NOT (a = 'x')") == Not(Equality(A, Literal("x")))


def test_signed_numbers() -> None:
    assert parse("- -a > + 3") == Comparison(UnaryMinus(UnaryMinus(A)), ">", Literal(3))


def test_between_is_two_comparisons() -> None:
    assert parse("a BETWEEN 1 AND b AND b") == AllOf(
        (AllOf((Comparison(A, ">=", Literal(1)), Comparison(A, "<=", B))), NameAsCondition(B))
    )


def test_name_before_in_may_have_parentheses() -> None:
    assert parse("((a)) NOT IN ('x', 'y')") == Not(OneOf(A, ("x", "y")))


@pytest.mark.slow
@pytest.mark.parametrize("levels", [MAX_DEPTH + 1, 1_000, 20_000])
@pytest.mark.parametrize(
    "nested",
    [
        lambda n: "NOT " * n + "a IS NULL",
        lambda n: "-" * n + "1 = a",
        lambda n: "(" * n + "a = '1' OR b = '2'" + " AND c = '3')" * n,
        lambda n: "a" + " = TRUE" * n,
    ],
    ids=["NOT", "signs", "AND in OR", "comparisons"],
)
def test_filter_nested_too_deeply_is_rejected(nested: Callable[[int], str], levels: int) -> None:
    with pytest.raises(FilterSyntaxError, match=f"nested at most {MAX_DEPTH} levels deep"):
        parse(nested(levels))


def test_redundant_parentheses_and_long_lists_are_not_too_deep() -> None:
    assert parse("(" * 1_000 + "a = 1" + ")" * 1_000) == parse("a = 1")
    parse(" AND ".join(["a = 1"] * 5_000))
    parse("NOT " * (MAX_DEPTH - 3) + "a IS NULL")


@pytest.mark.parametrize(
    "expression",
    ["a = " + "9" * 5_000, "-(" * 20 + "a" + " BETWEEN 1 AND 2)" * 20 + " > 1"],
    ids=["huge integer", "nested BETWEEN"],
)
def test_oversized_expression_is_a_syntax_error(expression: str) -> None:
    with pytest.raises(FilterSyntaxError):
        parse(expression)
