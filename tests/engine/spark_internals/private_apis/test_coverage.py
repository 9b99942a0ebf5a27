"""Every public function of spark_internals has a test here, named test_MODULE_FUNCTION."""

import importlib
import inspect
import pkgutil

import pytest

from commitlake.pipelines.engine import spark_internals
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot
from tests.engine.spark_internals.private_apis import test_catalyst, test_delta, test_jvm
from tests.paths import PROJECT

pytestmark = pytest.mark.quick

MODULES = [module.name for module in pkgutil.iter_modules(spark_internals.__path__)]
# Modules and functions with test files of their own.
TESTED_SEPARATELY = {
    "delta_checkpoints",
    "delta_file_lists",
    "delta_log_stores",
    "delta_schemas",
    "hadoop_s3",
    "partitioning",
    "python_workers.enable_quick_ack",
}
# Tested in tests/maintenance/validate/test_damage.py.
NEED_DAMAGED_TABLES = {
    "delta_log.forget_logs",
    "delta_files.rows_of_files",
    "table_log.at_version",
    "table_log.has_lost_commit",
    "delta_log.history_expired",
}


def public_functions():
    for name in set(MODULES) - TESTED_SEPARATELY:
        module = importlib.import_module(f"{spark_internals.__name__}.{name}")
        for member, value in vars(module).items():
            if inspect.isfunction(value) and value.__module__ == module.__name__:
                yield f"{name}.{member}"
    for prefix, kind in (("table_log", TableLog), ("snapshot", DeltaSnapshot)):
        yield from (f"{prefix}.{member}" for member in vars(kind))


def test_every_function_has_a_test():
    names = (
        {name for name in public_functions() if "._" not in name} - TESTED_SEPARATELY - NEED_DAMAGED_TABLES
    )
    tests = {*vars(test_catalyst), *vars(test_delta), *vars(test_jvm)}
    assert len(names) > 50
    assert {f"test_{name.replace('.', '_')}" for name in names} - tests == set()


def test_every_module_is_documented():
    page = (PROJECT / "docs" / "private-apis.md").read_text()
    assert [name for name in MODULES if f"`{name}`" not in page] == []
