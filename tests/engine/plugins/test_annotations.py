"""Classes and functions that are pickled by value keep their annotations, in a process without their module."""

import copyreg
import importlib
from annotationlib import ForwardRef

import pytest
from pyspark import cloudpickle

from commitlake import Store
from commitlake.pipelines.engine.plugins.loading import load_driver_function
from tests.harness import START_MS
from tests.storage.log.test_python_code import on_worker, project, task  # noqa: F401

SHOP = """
import dataclasses, functools, threading, typing
from typing import Annotated, Literal, NamedTuple, NotRequired, TypedDict
import pydantic
from pyspark import cloudpickle
if typing.TYPE_CHECKING:
    from decimal import Decimal

lock = threading.Lock()

Id = typing.NewType("Id", int)
type Count = Annotated[int, pydantic.Field(gt=0)]
type Money = Decimal | None

class Keyed(TypedDict):
    id: Id

class Order(Keyed):
    item: Item
    parts: NotRequired[list["Order"]]
    kind: NotRequired[Literal["lock"]]

@dataclasses.dataclass(frozen=True, slots=True)
class Record:
    id: int
    item: Item

class Row(NamedTuple):
    id: int
    item: Item

class Model(pydantic.BaseModel):
    id: int
    item: Annotated[Item, pydantic.Field(description="The goods")]

class Derived(Model):
    pass

class Item(TypedDict):
    count: Count

@dataclasses.dataclass
class Price:
    amount: Decimal | None
    tax: Money = None

    @staticmethod
    def free() -> Decimal:
        return 0

class Pair(NamedTuple):
    amount: Decimal

class Codes:
    PAID: typing.Final = "paid"

def logged(function):
    @functools.wraps(function)
    def call(*args):
        return function(*args)
    return call

@logged
def double(amount: Decimal) -> Decimal:
    return 2 * amount

RULES = {"half": lambda amount: amount / 2, "double": double}

def is_valid(kind, value):
    try:
        pydantic.TypeAdapter(kind).validate_python(value)
    except pydantic.ValidationError:
        return False
    return True

def facts(number):
    class Rush(Keyed):
        hours: int

    values = [{"id": 1, "item": {"count": 1}}, {"id": "x", "item": {"count": 1}}, {"id": 1, "item": {}}]
    return {
        "valid": [[is_valid(kind, each) for each in values] for kind in (Order, Record, Row, Model, Derived)],
        "nested": is_valid(Order, values[0] | {"parts": values[1:]}),
        "inherited": list(typing.get_type_hints(Rush)),
        "price": RULES["double"](Price(Pair(number).amount).amount) + Price.free(),
        "codes": [name for name in vars(Codes) if not name.startswith("_")],
    }

def as_udf():
    return cloudpickle.dumps(facts)
"""
FACTS = {
    "valid": [[True, False, False]] * 5,
    "nested": False,
    "inherited": ["id", "hours"],
    "price": 4,
    "codes": ["PAID"],
}
ORDERS = """
import typing
import pydantic
from pyspark.sql import DataFrame, functions as F
if typing.TYPE_CHECKING:
    from decimal import Decimal

class Order(typing.TypedDict):
    id: int

def status_of(body: Decimal):
    try:
        pydantic.TypeAdapter(Order).validate_json(body)
    except pydantic.ValidationError:
        return "RECONSUME_LATER"
    return "CONSUME_SUCCESS"

@F.udf("string")
def status(body):
    return status_of(body)

def listen(messages: DataFrame):
    return messages.select("physical_offset", status("body").alias("status"))
"""


@pytest.mark.quick
@pytest.mark.parametrize("header", ["", "from __future__ import annotations"], ids=["deferred", "text"])
@pytest.mark.parametrize("is_udf", [False, True], ids=["passed", "udf"])
def test_worker_sees_the_annotations_of_the_driver(project, header, is_udf):  # noqa: F811
    project({"shop.py": header + SHOP})
    shop = importlib.import_module("shop")
    pickled = load_driver_function("--listener", "shop:as_udf")() if is_udf else task(shop.facts)
    assert shop.facts(2) == FACTS
    assert ForwardRef not in copyreg.dispatch_table
    project({})
    assert on_worker([pickled]) == [FACTS]


@pytest.mark.quick
def test_udf_of_the_main_program_keeps_its_fields():
    script = {"__name__": "__main__", "cloudpickle": cloudpickle}
    exec(
        "import typing\nclass Order(typing.TypedDict):\n    id: int\n"
        "def listen():\n    return cloudpickle.dumps(lambda _: list(typing.get_type_hints(Order)))",
        script,
    )
    assert on_worker([load_driver_function("--listener", script["listen"])()]) == [["id"]]


@pytest.mark.quick
def test_recursive_alias_is_imported(project):  # noqa: F811
    project({"shop.py": "type Tree = int | list[Tree]\nFEE = 0\ndef fee(tree: Tree):\n    return FEE"})
    shop = importlib.import_module("shop")
    shop.FEE = 5
    assert on_worker([task(shop.fee)]) == [5]


@pytest.mark.slow
def test_dataframe_listener_rejects_an_invalid_order(project, spark, new_store):  # noqa: F811
    project({"shop.py": ORDERS})
    store = Store(spark, new_store().uri)
    rows = spark.createDataFrame([("T", '{"id": 1}'), ("T", '{"id": "x"}')], "topic STRING, body STRING")
    store.run_cycle(rows, maintain=False, now_ms=START_MS)
    result = store.consume(group="g", topic="T", listener="shop:listen", now_ms=START_MS)
    assert (result.consumed, result.failed) == (1, 1)
