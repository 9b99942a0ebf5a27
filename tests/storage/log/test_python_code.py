"""User code is resolved on the driver and runs in a process that does not have the user's project."""

import importlib
import inspect
import json
import os
import pickle
import shutil
import subprocess
import sys
import threading
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest
from pyspark import cloudpickle

from commitlake.pipelines.engine.plugins.loading import load_driver_function, load_function, load_hook
from commitlake.pipelines.engine.plugins.module_sources import collect_sources
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.filter.class_filters import UploadedClass

pytestmark = pytest.mark.quick

WORKER = (
    "import json, pickle, sys; print(json.dumps([pickle.loads(t)(2) for t in pickle.load(sys.stdin.buffer)]))"
)
CONNECTED = """
import sqlite3
DB = sqlite3.connect(":memory:")
DB.execute("create table calls (n)")

def total(number):
    DB.execute("insert into calls values (?)", (number * {factor},))
    return DB.execute("select sum(n) from calls").fetchone()[0]

class Client:
    def __init__(self):
        self.db = sqlite3.connect(":memory:")
    def match(self, number):
        return self.db.execute("select ? + 1", (number,)).fetchone()[0]
    __call__ = match

client = Client()
"""
LOADS_VARIABLES = """
import os, pathlib
if (file := pathlib.Path({file!r})).exists():
    os.environ["SHOP_PAYMENTS"] = file.read_text()

def payments(_):
    return os.getenv("SHOP_PAYMENTS", "sandbox")
"""
Project = Callable[[dict[str, str]], None]


@pytest.fixture
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Project]:
    """Replace the files of a project on the driver's path. Its module names start with `shop`."""
    root = tmp_path / "project"
    monkeypatch.syspath_prepend(str(root))

    def write(files: dict[str, str]) -> None:
        shutil.rmtree(root, ignore_errors=True)
        for name in [name for name in sys.modules if name.startswith("shop")]:
            del sys.modules[name]
        for name, source in files.items():
            (root / name).parent.mkdir(parents=True, exist_ok=True)
            (root / name).write_text(source)
        importlib.invalidate_caches()

    yield write
    write({})


def on_worker(tasks: list[bytes]) -> Any:
    done = subprocess.run([sys.executable, "-c", WORKER], input=pickle.dumps(tasks), capture_output=True)
    assert done.returncode == 0, done.stderr.decode()
    return json.loads(done.stdout)


def task(target: Any) -> bytes:
    return cloudpickle.dumps(load_function("--listener", target))


def test_standard_library_functions_load() -> None:
    assert pickle.loads(task("builtins:print")) is print
    assert load_function("--hook", "os.path:join")("a", "b") == "a/b"


def test_names_for_type_checking_keep_the_values_of_the_driver(project: Project) -> None:
    source = """
import dataclasses, threading, typing
if typing.TYPE_CHECKING:
    from commitlake import Message
FEE, LOCK = 0, threading.Lock()

@dataclasses.dataclass
class Order:
    source: Message

def price(number: Message, *, factor=1) -> int:
    return Order(number).source * factor + FEE
"""
    project({"shop.py": source})
    shop = importlib.import_module("shop")
    shop.FEE = 100
    assert on_worker([task(shop.price)]) == [102]


def test_copied_classes_keep_their_annotations(project: Project) -> None:
    source = """
import typing

class Order(typing.TypedDict):
    id: int

class Customer:
    name: str

def fields(_):
    return [list(typing.get_type_hints(each)) for each in (Order, Customer)]
"""
    project({"shop.py": source})
    assert on_worker([task(importlib.import_module("shop").fields)]) == [[["id"], ["name"]]]


def test_project_modules_are_shipped(project: Project) -> None:
    project(
        {
            "shop/__init__.py": "",
            "shop/rates.py": "import functools\n@functools.cache\ndef rate():\n    return 10",
            "shop/plain/lazy.py": "BONUS = 1",
            "shop/app.py": "from .rates import rate\nFEE = 0\n"
            "def price(n):\n    from .plain import lazy\n    return n * rate() + lazy.BONUS + FEE",
            "shop_tax.py": "TAX = 7",
        }
    )
    app = importlib.import_module("shop.app")
    app.FEE = 100
    script = {"__name__": "__main__"}
    exec(
        "import shop.rates\ndef f(n):\n    import shop_tax\n    return shop_tax.TAX + shop.rates.rate()",
        script,
    )
    rate = app.rate
    tasks = [task(script["f"]), task("shop.app:price"), task(app.price), task(lambda n: n + rate())]
    project({})
    assert on_worker(tasks) == [17, 21, 121, 12]  # the name is imported, without the caller's FEE
    assert "shop.app" not in cloudpickle.list_registry_pickle_by_value()


def test_worker_keeps_its_connection_until_the_module_changes(project: Project) -> None:
    project({"shop.py": CONNECTED.format(factor=1)})
    tasks = [task("shop:total"), task(sys.modules["shop"].total)]
    project({"shop.py": CONNECTED.format(factor=50)})
    tasks.append(task("shop:total"))
    project({})
    assert on_worker(tasks) == [2, 4, 100]


def test_objects_with_connections_are_rebuilt_on_the_worker(project: Project) -> None:
    source = CONNECTED.format(factor=1)
    project({"shop.py": source})
    objects = [load_hook("shop:Client"), UploadedClass.of("T", "g", "Client", source).load()]
    tasks = [task("shop:client"), *map(cloudpickle.dumps, objects)]
    project({})
    assert on_worker(tasks) == [3, 3, 3]


def test_variables_that_only_the_driver_loads_are_named(
    project: Project, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(
        os, "environ", dict(os.environ)
    )  # the worker does not inherit the changes of this copy
    (tmp_path / ".env").write_text("live")
    project({"shop.py": LOADS_VARIABLES.format(file=str(tmp_path / ".env"))})
    tasks = [task("shop:payments")]
    assert on_worker(tasks) == ["live"]
    (tmp_path / ".env").unlink()
    with pytest.raises(AssertionError, match=r"sets SHOP_PAYMENTS .*--files \.env"):
        on_worker(tasks)


def test_name_in_the_main_program_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(sys.modules["__main__"], "listen", len, raising=False)
    with pytest.raises(BadInput, match="Pass the function"):
        load_function("--listener", "__main__:listen")


def test_installed_packages_are_not_shipped(project: Project) -> None:
    project({"shop.py": "import json, numpy.linalg, pyspark, commitlake, google.protobuf, not_installed"})
    assert set(collect_sources(["shop"])) == {"shop"}


def test_unserializable_closure_runs_only_on_the_driver() -> None:
    lock = threading.Lock()
    with pytest.raises(BadInput) as raised:
        load_function("--listener", lambda: lock.locked())
    assert raised.value.code == "USER_CODE_NOT_SERIALIZABLE"
    assert load_driver_function("--listener", lambda: lock.locked())() is False


def test_signature_is_preserved() -> None:
    for load in (load_function, load_driver_function):
        assert list(inspect.signature(load("--listener", lambda a, b: None)).parameters) == ["a", "b"]


@pytest.mark.parametrize(
    ("source", "cause"),
    [
        ("def double(", "SyntaxError"),
        ("1 / 0", "ZeroDivisionError"),
        ("import not_installed", "not_installed"),
    ],
)
def test_failing_import_names_the_cause(project: Project, source: str, cause: str) -> None:
    project({"shop.py": source})
    with pytest.raises(BadInput, match=cause) as raised:
        load_function("--listener", "shop:double")
    assert raised.value.code == "USER_CODE_IMPORT_FAILED"


@pytest.mark.parametrize("name", ["double", "no_such_module:f", "os:no_such_function", "os:sep", 3])
def test_missing_function_is_rejected(name: Any) -> None:
    with pytest.raises(BadInput, match="--checker"):
        load_function("--checker", name)
