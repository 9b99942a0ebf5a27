"""Which parameter of a user's function gets an optional argument."""

import sqlite3
import ssl
from functools import partial, wraps
from typing import Any, Optional

import pytest

from commitlake.pipelines.engine.plugins.loading import load_function
from commitlake.pipelines.engine.plugins.notices import reported_to
from commitlake.pipelines.engine.plugins.signatures import find_slot, with_slot
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.consume.listeners.calls import CONTEXT
from commitlake.pipelines.messaging.consume.status import ConsumeContext
from commitlake.pipelines.messaging.produce.selectors import SHARDING_KEY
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


def function_with(parameters, statement="pass"):
    """Define a function that returns its arguments by name."""
    names = dict(NAMES)
    exec(
        f"def function({parameters}):\n    arguments = dict(locals())\n    {statement}\n    return arguments",
        names,
    )
    return names["function"]


def wrapped(function):
    return wraps(function)(lambda *args, **kwargs: function(*args, **kwargs))


def hidden(function):
    return lambda *args, **kwargs: function(*args, **kwargs)


def hidden_with_helper(function, report=lambda failure: None):
    def wrapper(*args, **kwargs):
        try:
            return function(*args, **kwargs)
        except OSError as failure:
            report(failure)

    return wrapper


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
    "no wraps": lambda parameters: hidden(function_with(parameters)),
    "no wraps, with a helper": lambda parameters: hidden_with_helper(function_with(parameters)),
    "stacked": lambda parameters: wrapped(hidden(wrapped(function_with(parameters)))),
    "decorator class": lambda parameters: Decorator(function_with(parameters)),
    "method with wraps": lambda parameters: as_method(parameters, wrapped),
    "method without wraps": lambda parameters: as_method(parameters, hidden),
    "partial of a decorated function": lambda parameters: partial(
        hidden(function_with(f"database, {parameters}")), "database"
    ),
}
RECEIVERS = {
    "message": None,
    "message, c": "c",
    "message, context=None": "context",
    "message, ctx=None": "ctx",
    "message, _context: Optional[Any] = None": "_context",
    "message, context=UNSET": "context",
    "message, extra: ConsumeContext | None = None": "extra",
    "message, extra: 'Optional[ConsumeContext]' = None": "extra",
    "message, dry_run=False": None,
    "message, retries: int = 3, table='orders'": None,
    "message, db: sqlite3.Connection | None = None": None,
    "message, *, session=None": None,
    "message, *, context=None": None,
    "message, *, extra: ConsumeContext | None = None": "extra",
    "message, dry_run=False, context=None": "context",
    "message, session=None, ctx=None": "ctx",
    "message, *, context": "context",
}


def receiver(function, warns_of=None):
    warnings = []
    slot = find_slot("--listener", function, CONTEXT, warnings.append)
    assert [f"`{warns_of}`" in each for each in warnings] == ([] if warns_of is None else [True])
    arguments = with_slot(function, slot)("message", GIVEN)
    return next((name for name, value in arguments.items() if value is GIVEN), None)


@pytest.mark.parametrize("form", FORMS)
def test_context_goes_only_to_its_own_parameter(form):
    assert {parameters: receiver(FORMS[form](parameters)) for parameters in RECEIVERS} == RECEIVERS


@pytest.mark.parametrize("form", FORMS)
def test_ambiguous_parameter_gets_the_context_only_instead_of_none(form):
    for name, rest, expected in (
        ("c", "=None", "c"),
        ("c", "=UNSET", None),
        ("context", "='prod'", None),
        ("info", ": 'Ctx' = None", "info"),
        ("ctx", ": ssl.SSLContext | None = None", "ctx"),
    ):
        assert receiver(FORMS[form](f"message, {name}{rest}"), warns_of=name) == expected


@pytest.mark.parametrize("parameter", ["c=None", "c: 'Own | None' = None"])
@pytest.mark.parametrize(
    "use",
    [
        "c.ack_index",
        "c.ack_index = 0",
        "c.delay_level_when_next_consume += 1",
        "c.suspend_current_queue_time_millis = 50",
    ],
)
def test_parameter_that_is_used_as_a_context_gets_it(parameter, use):
    assert receiver(function_with(f"message, {parameter}", f"if not message: {use}")) == "c"


@pytest.mark.parametrize(
    "use",
    [
        "target = c; target.ack_index = 0",
        "target = c or Stats(); target.ack_index = 0",
        "target = Stats() if c is None else c; other = target; other.ack_index -= 1",
        "(c or stats).ack_index = 0",
        "cast(Own, c).ack_index = 0",
        "message.own = c; message.own.ack_index = 0",
    ],
)
def test_parameter_that_may_be_used_as_a_context_through_an_alias_gets_it(use):
    function = function_with("message, c: 'Own | None' = None", f"if not message: {use}")
    assert receiver(function, warns_of="c") == "c"


@pytest.mark.parametrize(
    "use",
    [
        "stats.ack_index",
        "save(db, message); stats.ack_index = 0",
        "db = db or connect(); own = Stats(); own.ack_index += 1",
        "own = db.stats(); own.ack_index = 0",
        "stats.ack_index = 1 if db else 0",
    ],
)
def test_context_field_of_another_object_decides_nothing(use):
    use = f"if not message: {use}"
    assert receiver(function_with("message, db: sqlite3.Connection | None = None", use)) is None
    assert receiver(function_with("message, c=None", use), warns_of="c") == "c"


def test_parameter_of_another_type_with_the_fields_of_a_context_is_ambiguous():
    assert (
        receiver(function_with("message, info: 'Place' = None", "info and info.host, message.upper")) is None
    )
    assert receiver(function_with("message, info: 'Place' = None", "info.queue_id"), "info") == "info"


def test_value_bound_by_a_partial_stays():
    assert receiver(partial(function_with("message, context=None"), context="own")) is None
    assert receiver(partial(function_with("message, dry_run=False, context=None"), dry_run=True)) is None


def test_plain_variadic_function_gets_the_context():
    assert find_slot("--listener", lambda *args: args[1].group, CONTEXT) == 1


def test_wrapper_without_wraps_is_ambiguous_if_its_functions_disagree():
    listener = hidden_with_helper(function_with("message, dry_run=False"), lambda failure, attempt: None)
    assert receiver(listener, warns_of="dry_run") is None


def test_selector_keeps_its_own_defaults():
    expected = {", anything": 2, ", customer=None": 2, ", key=''": 2, "": None, ", by_region=True": None}
    expected[", shards=4, sharding_key=None"] = "sharding_key"
    found = {
        rest: find_slot("--selector", function_with(f"queues, message{rest}"), SHARDING_KEY)
        for rest in expected
    }
    assert found == expected
    warnings, selector = [], function_with("queues, message, shards=4")
    assert (find_slot("--selector", selector, SHARDING_KEY, warnings.append), len(warnings)) == (None, 1)


def test_ambiguous_class_filter_warns_once():
    warnings, large = [], type("Large", (), {"match": function_with("self, message, limit=None")})
    with reported_to(warnings.append):
        for _ in range(2):
            load_class_filter("--filter", large)
    assert ["`limit`" in each for each in warnings] == [True]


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
            state_source(None, given, None, None, 60)
        assert raised.value.code == "USER_CODE_INVALID"
