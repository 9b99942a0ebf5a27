"""Force races and kills at chosen steps of a job."""

import threading
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from types import ModuleType
from typing import Any, NoReturn

import pytest

import commitlake.pipelines.storage.store.commit as module

SECONDS = 60  # after which someone is not going to come


def synchronize_saves(monkeypatch: pytest.MonkeyPatch, writers: int, table: str = "") -> None:
    """Make the first writes to a table wait for each other, after their conflict check and before saving."""
    barrier = threading.Barrier(writers)
    expect_no_conflict = module.expect_no_conflict
    expected = iter(range(writers))

    def checked(store: Any, write: Any) -> Any:
        newest = expect_no_conflict(store, write)
        if table in ("", write.table.name) and next(expected, None) is not None:
            barrier.wait(SECONDS)
        return newest

    monkeypatch.setattr(module, "expect_no_conflict", checked)


def killed_before_writing(monkeypatch: pytest.MonkeyPatch, table: str) -> None:
    """Kill any job that is about to write this table, until the patch is undone."""
    expect_no_conflict = module.expect_no_conflict

    def checked(store: Any, write: Any) -> Any:
        newest = expect_no_conflict(store, write)
        if write.table.name == table:
            raise RuntimeError("killed")
        return newest

    monkeypatch.setattr(module, "expect_no_conflict", checked)


@contextmanager
def killed_at(monkeypatch: pytest.MonkeyPatch, module: ModuleType, step: str) -> Iterator[None]:
    """Exit with status 9 when a job reaches this step of a module. Fails if no job does."""
    killed = []

    def kill(*_: Any, **__: Any) -> NoReturn:
        killed.append(step)
        raise SystemExit(9)

    with monkeypatch.context() as patched:
        patched.setattr(module, step, kill)
        yield
    assert killed


def in_threads(*work: Callable[[], Any]) -> list[Any]:
    """Run the functions concurrently. Returns their results, or raises the first failure."""
    results: list[Any] = [None] * len(work)

    def keep(number: int) -> None:
        try:
            results[number] = work[number]()
        except BaseException as failure:
            results[number] = failure

    threads = [threading.Thread(target=keep, args=(number,)) for number in range(len(work))]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
    for result in results:
        if isinstance(result, BaseException):
            raise result
    return results
