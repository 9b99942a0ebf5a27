"""Serialize writers of a local store with a file lock.

Delta's local LogStore is safe only within one JVM. Remote stores are not locked: they rely on put-if-absent, which
commit_safety.py checks.

The JVM holds the lock, because it can outlive a killed Python process and still commit for a second or two. File locks are
per process, so an in-process lock is taken first.
"""

import logging
import os
import threading
from collections import defaultdict
from collections.abc import Callable, Iterator
from concurrent.futures import Future, wait
from contextlib import contextmanager
from pathlib import Path

from pyspark.sql import SparkSession
from pyspark.util import InheritableThread

from commitlake.pipelines.engine.spark_internals.files import locked_by_jvm
from commitlake.pipelines.engine.spark_internals.sessions import make_active
from commitlake.pipelines.uris import local_path, normalize_uri

log = logging.getLogger(__name__)

LOCK_FILE = ".commit.lock"

# Longer than the commit of a small append. Waits beyond this are logged.
SILENT_SECONDS = 3

Directory = tuple[int, int]  # device and inode, which identify a directory under any path

_in_this_process: defaultdict[Directory, threading.RLock] = defaultdict(threading.RLock)
_holders: dict[Directory, int] = {}  # the thread that has each lock


def is_same_directory(one: str, other: str) -> bool:
    """Return whether two URIs name the same directory. Local links are resolved."""
    paths = local_path(one), local_path(other)
    if one == other:
        return True
    if paths[0] is None or paths[1] is None:
        return paths == (None, None) and normalize_uri(one) == normalize_uri(other)
    try:
        return os.path.samefile(paths[0], paths[1])
    except OSError:  # one of them does not exist
        return os.path.realpath(paths[0]) == os.path.realpath(paths[1])


def is_inside(uri: str, directory: str) -> bool:
    """Return whether a URI is inside a directory. Local links are resolved."""
    paths = local_path(uri), local_path(directory)
    if paths[0] is None or paths[1] is None:
        return uri.startswith(directory.rstrip("/") + "/")
    return Path(os.path.realpath(paths[1])) in Path(os.path.realpath(paths[0])).parents


def holds_lock(uri: str) -> bool:
    """Return whether the calling thread holds the store's lock."""
    path = local_path(uri)
    if path is None or not os.path.isdir(path):
        return False
    return _holders.get(_identity(path)) == threading.get_ident()


def _identity(path: str) -> Directory:
    status = os.stat(path)
    return status.st_dev, status.st_ino


def under_lock[T](spark: SparkSession, uri: str, write: Callable[[], T]) -> T:
    """Call `write` while holding the store's lock, and return its result. Remote stores are not locked.

    Ctrl-C interrupts Python's main thread but not a commit running in the JVM, so the main thread delegates locking and
    writing to another thread. The first Ctrl-C cancels a write that has not started, and otherwise waits for it. The second
    stops waiting, and the lock stays held until the write finishes or the JVM exits.
    """
    if threading.current_thread() is not threading.main_thread():
        make_active(spark)
        with _lock(spark, uri):
            return write()
    outcome: Future[T] = Future()

    def hold_and_write() -> None:
        try:
            make_active(spark)
            with _lock(spark, uri):
                if not outcome.set_running_or_notify_cancel():
                    return
                result = write()
        except BaseException as failure:
            if not outcome.cancelled():
                outcome.set_exception(failure)
        else:
            outcome.set_result(result)

    try:
        # A daemon thread lets a second Ctrl-C end the process, which stops the JVM and releases the lock.
        InheritableThread(target=hold_and_write, name="write", daemon=True).start()
        wait([outcome])
    except BaseException:
        if not outcome.cancel():
            _wait_for_end(outcome)
        raise
    return outcome.result()


def _wait_for_end[T](outcome: Future[T]) -> None:
    if wait([outcome], timeout=SILENT_SECONDS).not_done:
        log.warning("waiting for a commit in progress; press Ctrl-C again to exit without waiting")
        wait([outcome])


def _log_wait(path: str) -> None:
    log.warning(
        "another job is writing to %s; waiting for it to release %s. `commitlake doctor` shows whether the lock is held",
        path,
        LOCK_FILE,
    )


@contextmanager
def _lock(spark: SparkSession, uri: str) -> Iterator[None]:
    """Hold the store's lock against other threads and processes. Reentrant."""
    path = local_path(uri)
    if path is None:
        yield
        return
    directory = _identity(path)
    with _in_this_process[directory]:
        if directory in _holders:  # this thread holds the lock already
            yield
            return
        with locked_by_jvm(spark, Path(path) / LOCK_FILE, SILENT_SECONDS, lambda: _log_wait(path)):
            _holders[directory] = threading.get_ident()
            try:
                yield
            finally:
                del _holders[directory]
