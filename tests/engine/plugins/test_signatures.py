"""Which parameter of a user's function gets an optional argument."""

import sqlite3
import ssl
from functools import partial, update_wrapper, wraps
from typing import Any, Optional

import pytest

from commitlake.pipelines.engine.plugins.loading import load_function
from commitlake.pipelines.engine.plugins.signatures import (
    SHARDING_KEY,
    accepts_arguments,
    find_slot,
    with_slot,
)
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.listeners.calls import CONTEXT, takes_a_dataframe
from commitlake.pipelines.messaging.consume.status import ConsumeContext
from commitlake.pipelines.messaging.transaction.state_source import state_source
from commitlake.pipelines.reading.filter.class_filters import load_class_filter

pytestmark = pytest.mark.quick

GIVEN = ConsumeContext("g", "T", 0)
NAMES = {
    "ConsumeContext": ConsumeContext,
    "Any": Any,
    "Optional": Optional,
    "sqlite3": sqlite3,
    "ssl": ssl,
    "UNSET": object(),
}


def function_with(parameters):
    """Define a function that returns its arguments by name."""
    names = dict(NAMES)
    exec(f"def function({parameters}): return dict(locals())", names)
    return names["function"]


def wrapped(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def hidden(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


class Decorator:
    def __init__(self, function):
        self.function = function

    def __call__(self, *args, **kwargs):
        return self.function(*args, **kwargs)


def as_method(parameters, decorate=lambda function: function):
    return type("Service", (), {"listen": decorate(function_with(f"self, {parameters}"))})().listen


FORMS = {
    "function": function_with,
    "shipped": lambda parameters: load_function("--listener", function_with(parameters)),
    "partial": lambda parameters: partial(function_with(f"database, {parameters}"), "database"),
    "method": as_method,
    "object": lambda parameters: type("Service", (), {"__call__": function_with(f"self, {parameters}")})(),
    "wraps": lambda parameters: wrapped(function_with(parameters)),
    "stacked": lambda parameters: wrapped(wrapped(function_with(parameters))),
    "decorator class": lambda parameters: update_wrapper(Decorator(each := function_with(parameters)), each),
    "method with wraps": lambda parameters: as_method(parameters, wrapped),
    "partial of a decorated function": lambda parameters: partial(
        wrapped(function_with(f"database, {parameters}")), "database"
    ),
}
RECEIVERS = {
    "message": None,
    "message, c": "c",
    "message, context=None": "context",
    "message, ctx=None": "ctx",
    "message, context: Optional[Any] = None": "context",
    "message, context: 'Own | None' = None": "context",
    "message, context=UNSET": "context",
    "message, extra: ConsumeContext | None = None": "extra",
    "message, extra: 'Optional[ConsumeContext]' = None": "extra",
    "message, dry_run=False": None,
    "message, retries: int = 3, table='orders'": None,
    "message, db: sqlite3.Connection | None = None": None,
    "message, *, session=None": None,
    "message, *, extra: ConsumeContext | None = None": "extra",
    "message, dry_run=False, context=None": "context",
    "message, session=None, ctx=None": "ctx",
    "message, *, context": "context",
}


def receiver(function):
    arguments = with_slot(function, find_slot("--listener", function, CONTEXT))("message", GIVEN)
    return next((name for name, value in arguments.items() if value is GIVEN), None)


def refusal(function, argument=CONTEXT):
    with pytest.raises(BadInput) as raised:
        find_slot("--listener", function, argument)
    assert raised.value.code == "USER_CODE_INVALID"
    return str(raised.value)


@pytest.mark.parametrize("form", FORMS)
def test_context_goes_only_to_its_own_parameter(form):
    assert {parameters: receiver(FORMS[form](parameters)) for parameters in RECEIVERS} == RECEIVERS


@pytest.mark.parametrize("form", FORMS)
@pytest.mark.parametrize(
    ("parameters", "name", "to_keep"),
    [
        ("c=None", "c", "`*,`"),
        ("c: Any = None", "c", "`*,`"),
        ("info: 'Ctx' = None", "info", "`*,`"),
        ("context='prod'", "context", "another name"),
        ("dry_run=False, context='prod'", "context", "another name"),
        ("*, context=None", "context", "another name"),
        ("dry_run=False, ctx: ssl.SSLContext | None = None", "ctx", "another name"),
    ],
)
def test_ambiguous_parameter_is_refused_with_both_remedies(form, parameters, name, to_keep):
    text = refusal(FORMS[form](f"message, {parameters}"))
    assert [each for each in (f"parameter `{name}", "`context=None`", to_keep) if each not in text] == []


@pytest.mark.parametrize("decorate", [hidden, Decorator, lambda function: wrapped(hidden(function))])
def test_decorator_that_hides_the_parameters_is_refused(decorate):
    assert "functools.wraps" in refusal(decorate(function_with("message, dry_run=False")))


def test_decorator_with_its_own_parameters_decides():
    ship = function_with("message, database")
    assert receiver(wraps(ship)(lambda message: ship(message, "database"))) is None


def test_annotation_that_is_imported_only_for_type_checking_is_read_as_text():
    listener = function_with("message: Unknown, c: unknown.ConsumeContext = None")
    assert find_slot("--listener", listener, CONTEXT) == 1
    assert [accepts_arguments(listener, count) for count in (0, 1, 2, 3)] == [False, True, True, False]
    assert not takes_a_dataframe(listener)
    assert takes_a_dataframe(function_with("rows: DataFrame"))


def test_builtin_gets_only_the_message():
    assert find_slot("--listener", print, CONTEXT) is None


def test_value_bound_by_a_partial_stays():
    assert receiver(partial(function_with("message, context=None"), context="own")) is None
    assert receiver(partial(function_with("message, db, context=None"), db="own")) == "context"


def test_selector_keeps_its_own_defaults():
    expected = {", anything": 2, ", customer=None": 2, "": None, ", by_region=True": None, ", shards=4": None}
    expected |= {", sharding_key=''": 2, ", shards=4, sharding_key=None": "sharding_key"}
    found = {
        rest: find_slot("--selector", function_with(f"queues, message{rest}"), SHARDING_KEY)
        for rest in expected
    }
    assert found == expected
    assert "`sharding_key=None`" in refusal(function_with("queues, message, key=''"), SHARDING_KEY)


def test_ambiguous_class_filter_is_refused():
    with pytest.raises(BadInput, match="`limit=None`"):
        load_class_filter(
            "--filter", type("Large", (), {"match": function_with("self, message, limit=None")})
        )


def generator(message):
    yield message


async def async_generator(message):
    yield message


@pytest.mark.parametrize(
    "checker", [lambda: None, lambda message, database: None, generator, async_generator]
)
def test_checker_that_could_never_run_is_refused(checker):
    for given in (checker, {"billing": checker}):
        with pytest.raises(BadInput) as raised:
            state_source(None, given, None, "billing", 60)
        assert raised.value.code == "USER_CODE_INVALID"
