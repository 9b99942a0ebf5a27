"""The public functions of spark_internals, by the name of the test that must call each: test_MODULE_FUNCTION."""

import importlib
import inspect
import pkgutil
import sys
from contextlib import contextmanager
from functools import cache

from commitlake.pipelines.engine import spark_internals
from commitlake.pipelines.engine.spark_internals.delta_log import TableLog
from commitlake.pipelines.engine.spark_internals.delta_snapshot import DeltaSnapshot

MODULES = [module.name for module in pkgutil.iter_modules(spark_internals.__path__)]
# Modules and functions with test files of their own.
TESTED_SEPARATELY = {
    "delta_checkpoints",
    "delta_file_lists",
    "delta_log_stores",
    "delta_schemas",
    "hadoop_s3",
    "python_workers.enable_quick_ack",
    "task_state",
}
# Tested in tests/maintenance/validate/test_damage.py.
NEED_DAMAGED_TABLES = {
    "delta_log.forget_logs",
    "delta_files.rows_of_files",
    "table_log.at_version",
    "table_log.has_lost_commit",
    "delta_log.history_expired",
}
# These tests check what their function did in another process.
CALLED_BY_WORKERS = {"test_python_workers_main"}


@cache
def subjects():
    exempt = TESTED_SEPARATELY | NEED_DAMAGED_TABLES
    return {
        f"test_{name.replace('.', '_')}": member
        for name, member in _members()
        if "._" not in name and name not in exempt
    }


@contextmanager
def expect_call_of_subject(test_name):
    """Fail if the block does not call the function that the test is named after."""
    if test_name not in subjects() or test_name in CALLED_BY_WORKERS:
        yield
        return
    called, previous = set(), sys.getprofile()
    sys.setprofile(lambda frame, *_: called.add(frame.f_code))
    try:
        yield
    finally:
        sys.setprofile(previous)
    code = _code_of(subjects()[test_name])
    if code not in called:
        raise AssertionError(f"{test_name} never calls {code.co_qualname}")


def _members():
    for name in set(MODULES) - TESTED_SEPARATELY:
        module = importlib.import_module(f"{spark_internals.__name__}.{name}")
        for member, value in vars(module).items():
            if inspect.isfunction(value) and value.__module__ == module.__name__:
                yield f"{name}.{member}", value
    for prefix, kind in (("table_log", TableLog), ("snapshot", DeltaSnapshot)):
        yield from ((f"{prefix}.{member}", value) for member, value in vars(kind).items())


def _code_of(member):
    """Return the code of a function, a property or a cached property."""
    return inspect.unwrap(getattr(member, "fget", None) or getattr(member, "func", member)).__code__
