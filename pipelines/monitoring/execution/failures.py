"""Convert exceptions from Spark, Java and Python into a `StoreError` that names the cause."""

import re
import traceback
from contextlib import suppress

from commitlake.pipelines.engine.spark_internals.jvm import is_java_failure
from commitlake.pipelines.errors import StoreError, describe_failure, with_period
from commitlake.pipelines.maintenance.recovery.damaged import damaged_tables, describe_damage
from commitlake.pipelines.monitoring.execution.run import BaseRun
from commitlake.pipelines.storage.store.history import HISTORY_SETTING, kept_seconds
from commitlake.pipelines.storage.store.store import StoreTables

# Exceptions that indicate a programming error. Their text is often only a key or a name.
_BUGS = (ArithmeticError, AssertionError, AttributeError, LookupError, NameError, StopIteration, TypeError)
_JAVA_CLASS = re.compile(r"^[\w.$]+: ")

# Code, pattern and explanation. Spark wraps remote causes, so they are recognized by text; the first match wins.
KNOWN_CAUSES = (
    (
        "OUT_OF_MEMORY",
        r"MemoryError|Java heap space",
        "Spark ran out of memory. Raise spark.driver.memory, or spark.executor.memory on a cluster",
    ),
    (
        "DISK_FULL",
        r"No space left on device",
        "A disk is full. Free space for the store, as with `commitlake maintain --purge`, and for spark.local.dir",
    ),
    (
        "USER_CODE_NOT_SERIALIZABLE",
        r"PicklingError|cannot pickle",
        "Your code refers to an object that cannot be sent to Spark workers. Create it inside the function",
    ),
    (
        "WORKER_ENVIRONMENT",
        r"PYTHON_VERSION_MISMATCH|ModuleNotFoundError",
        "Python differs between driver and workers, or lacks a module. Install it on both and check PYSPARK_PYTHON",
    ),
    (
        "WORKER_CRASHED",
        r"Python worker exited unexpectedly",
        "A Python worker died. Check for a crash in your code or the system's out-of-memory killer",
    ),
    (
        "JVM_DIED",
        r"Py4JNetworkError|Answer from Java side is empty|^ConnectionRefusedError",
        "The Spark JVM stopped responding, usually because it ran out of memory or was killed",
    ),
    (
        "JVM_DIED",
        r"No active or default Spark session found|SparkContext was shut down|on a stopped SparkContext",
        "Spark stopped during the job, usually because its JVM received SIGTERM. Signal only the commitlake process",
    ),
    (
        "S3_REQUEST_REJECTED",
        r"AWSBadRequestException",
        "S3 rejected the request. Check the region, the session token, and the bucket's encryption settings and KMS key",
    ),
    (
        "ACCESS_DENIED",
        r"AccessDeniedException|AccessControlException|Permission denied",
        "Access was denied. Check the credentials and file permissions",
    ),
    (
        "PATH_NOT_FOUND",
        r"FileNotFound|FILE_NOT_EXIST|PATH_NOT_FOUND",
        "A file is missing. Check its path, and that nothing deletes it while the job runs. Erasure and retention "
        "also delete the files that a read of a past time needs",
    ),
)


def as_store_error(run: BaseRun, failure: BaseException) -> StoreError:
    """Explain why a run failed. Unless the failure is a `StoreError`, check the store for damaged files first."""
    if isinstance(failure, StoreError):
        return failure
    if damage := _find_damage(run):
        return StoreError(f"{run.job} failed: {damage}.", code="STORE_DAMAGED")
    error = classify(run.job, failure)
    if error.code == "PATH_NOT_FOUND" and _is_beyond_history(run, failure):
        return StoreError(
            f"{error} This store deletes replaced files at the end of its history. Run the job again, and raise "
            f"{HISTORY_SETTING} if the job takes longer.",
            code=error.code,
        )
    return error


def _is_beyond_history(run: BaseRun, failure: BaseException) -> bool:
    """Return whether a missing file is in a store with a short history."""
    with suppress(Exception):
        return run.store.uri in _text(failure) and kept_seconds(run.store) is not None
    return False


def classify(job: str, failure: BaseException) -> StoreError:
    """Wrap an exception in a StoreError, with an error code and advice if the cause is known, such as a full disk."""
    text = f"{type(failure).__name__}: {_text(failure)}"
    for code, pattern, explanation in KNOWN_CAUSES:
        if found := re.search(f"^.*(?:{pattern}).*", text, re.MULTILINE):
            return StoreError(f"{job} failed: {found[0].strip(' :.')[-400:]}. {explanation}.", code=code)
    return StoreError(f"{job} failed: {with_period(first_line(failure))}", code="UNEXPECTED_ERROR")


def first_line(failure: BaseException) -> str:
    """Summarize a failure in one line. For a failure in a Python worker, use the exception raised there."""
    lines = _text(failure).strip().splitlines()
    ours = [line.partition(": ")[2] for line in lines if line.startswith(f"{StoreError.__module__}.")]
    if ours:
        return ours[-1]
    if lines and "thrown from the Python worker" in lines[0]:
        return lines[-1]
    if is_java_failure(failure) and lines[1:]:
        return _JAVA_CLASS.sub("", describe_failure(failure))
    if isinstance(failure, _BUGS) or not lines:
        summary = ": ".join([f"{type(failure).__name__}{_location(failure)}", *lines[:1]])
        return f"{summary}; this is a bug in commitlake. Please report it with the output of --debug"
    return lines[0]


def _text(failure: BaseException) -> str:
    try:
        return str(failure)
    except Exception as unreachable:  # the text of a Java exception is fetched from the JVM
        return f"Py4JNetworkError: {unreachable}"


def _location(failure: BaseException) -> str:
    """Name the innermost commitlake source line of the traceback."""
    location = ""
    for frame, line in traceback.walk_tb(failure.__traceback__):
        package, _, module = frame.f_globals.get("__name__", "").partition(".")
        if package == "commitlake":
            location = f" at {module.replace('.', '/')}.py line {line}"
    return location


def _find_damage(run: BaseRun) -> str | None:
    if not run.store_uri:
        return None
    try:
        damaged = damaged_tables(StoreTables(run.spark, run.store_uri))
    except Exception, KeyboardInterrupt:
        return None  # the original failure is more informative
    return describe_damage(damaged, run.store_uri) if damaged else None
