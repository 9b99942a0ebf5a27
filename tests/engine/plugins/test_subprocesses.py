"""User code can pass its functions and classes to processes that it starts with `multiprocessing`."""

import importlib
import sys

import pytest

from commitlake import Store
from commitlake.pipelines.engine.plugins.isolation import IsolatedCode
from commitlake.pipelines.engine.plugins.loading import load_driver_function, load_function
from tests.engine.plugins.test_isolation import bind, own_process  # noqa: F401
from tests.harness import START_MS
from tests.storage.log.test_python_code import project  # noqa: F401

SHOP = """
import dataclasses, multiprocessing
from concurrent.futures import ProcessPoolExecutor

FEE = 1
rate = None

@dataclasses.dataclass
class Price:
    cents: int

class Refused(Exception):
    pass

def connect(value):
    global rate
    rate = value

def price(count):
    if count < 0:
        raise Refused
    return Price(count * rate + FEE)

def report(queue):
    queue.put(FEE)

def listen(_):
    context = multiprocessing.get_context({method!r})
    queue = context.SimpleQueue()
    process = context.Process(target=report, args=(queue,))
    process.start()
    process.join()
    assert process.exitcode == 0
    with ProcessPoolExecutor(1, context, connect, (10,)) as pool:
        prices = list(pool.map(price, [1, 2]))
        failure = pool.submit(price, -1).exception()
    return [queue.get(), [each.cents for each in prices if type(each) is Price], type(failure) is Refused]
"""
BROADCASTS = """
import multiprocessing, sys
from commitlake import ConsumeStatus

def helper():
    sys.exit(CODE.value)

def listen(message):
    process = multiprocessing.Process(target=helper)
    process.start()
    process.join()
    return ConsumeStatus.CONSUME_SUCCESS if process.exitcode == 7 else None
"""


def in_child(code):
    [result] = code.call_each(bind, 1)
    return result


def isolated(target):
    return IsolatedCode.of("listener", load_function("--listener", target))


@pytest.mark.parametrize("method", [None, "spawn", "fork"])
def test_passed_function_starts_processes_with_the_values_of_the_driver(project, method):  # noqa: F811
    project({"shop.py": SHOP.format(method=method)})
    shop = importlib.import_module("shop")
    shop.FEE = 5
    code = isolated(shop.listen)
    project({})
    assert in_child(code) == [5, [15, 25], True]


def test_function_of_the_main_program_starts_processes():
    script = {"__name__": "__main__"}
    exec(SHOP.format(method=None), script)
    assert in_child(isolated(script["listen"])) == [1, [11, 21], True]


def test_named_function_starts_processes_without_the_project(project):  # noqa: F811
    project({"shop.py": SHOP.format(method=None)})
    code = isolated("shop:listen")
    project({})
    assert in_child(code) == [1, [11, 21], True]


def test_driver_function_starts_processes_from_the_current_directory(tmp_path, monkeypatch):
    (tmp_path / "shop_here.py").write_text(SHOP.format(method="spawn"))
    monkeypatch.chdir(tmp_path)
    try:
        assert load_driver_function("--listener", "shop_here:listen")(None) == [1, [11, 21], True]
    finally:
        del sys.modules["shop_here"]


@pytest.mark.slow
def test_process_of_a_passed_listener_reads_a_broadcast_variable(project, spark, new_store):  # noqa: F811
    project({"shop.py": BROADCASTS})
    shop = importlib.import_module("shop")
    shop.CODE = spark.sparkContext.broadcast(7)
    store = Store(spark, new_store().uri)
    store.run_cycle(spark.sql("SELECT 'T' AS topic, 'a' AS body"), maintain=False, now_ms=START_MS)
    result = store.consume(group="g", topic="T", listener=shop.listen, now_ms=START_MS)
    assert (result.consumed, result.failed) == (1, 0)
