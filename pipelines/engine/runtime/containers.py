"""Adapt Spark's start to a container's restrictions: a user id without a name, and a read-only or `noexec` /tmp."""

import logging
import os
import pwd
import tempfile
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path

from commitlake.pipelines.engine.runtime.maven import user_cache
from commitlake.pipelines.errors import StoreError

log = logging.getLogger("commitlake")

# Java ignores TMPDIR on Linux.
JAVA_TEMPORARY = Path("/tmp")
_TEMPORARY_PROPERTY = "java.io.tmpdir"
# Where zstd and snappy extract their native libraries. By default, that is Java's temporary directory.
_LIBRARY_PROPERTIES = ("ZstdTempFolder", "org.xerial.snappy.tempdir")
_OPTION_VARIABLES = ("SPARK_SUBMIT_OPTS", "JAVA_TOOL_OPTIONS", "JDK_JAVA_OPTIONS", "_JAVA_OPTIONS")


def nameless_user_advice() -> str | None:
    """Explain why Hadoop's login fails if this process's user id has no name."""
    with suppress(KeyError):
        pwd.getpwuid(os.getuid())
        return None
    return (
        f"The user id {os.getuid()} has no name, but Hadoop needs one. Add the user to /etc/passwd, for example with "
        f"`useradd --create-home --uid {os.getuid()} commitlake` in the image."
    )


def temporary_directory_options(java_options: str) -> list[str]:
    """Return the JVM options that avoid an unusable /tmp. The user's `java_options` and variables take precedence.

    Raises:
        StoreError: If no temporary directory is writable.
    """
    given = " ".join([java_options, *(os.environ.get(name, "") for name in _OPTION_VARIABLES)])
    if f"-D{_TEMPORARY_PROPERTY}=" in given:
        return []
    directory, properties = JAVA_TEMPORARY, {}
    if not _is_writable(directory):
        directory = properties[_TEMPORARY_PROPERTY] = temporary_directory()
    unset = [name for name in _LIBRARY_PROPERTIES if f"-D{name}=" not in given]
    if unset and _is_noexec(directory):
        if other := _directory_for_libraries([temporary_directory, lambda: user_cache() / "native"]):
            properties |= dict.fromkeys(unset, other)
        else:
            log.warning(
                "%s is mounted noexec, so Spark cannot load its compression libraries from there. Set TMPDIR to a "
                "writable directory without that option.",
                directory,
            )
    return [f"-D{name}={value}" for name, value in properties.items()]


def temporary_directory() -> Path:
    """Return Python's temporary directory. Raises StoreError if none is writable."""
    try:
        return Path(tempfile.gettempdir())
    except FileNotFoundError as failure:
        raise StoreError(
            f"Spark needs a writable temporary directory, but {JAVA_TEMPORARY} is not one. Mount a volume there, or set "
            "TMPDIR.",
            code="SPARK_START_FAILED",
        ) from failure


def _directory_for_libraries(candidates: Sequence[Callable[[], Path]]) -> Path | None:
    for candidate in candidates:
        with suppress(OSError, StoreError):
            directory = candidate()
            directory.mkdir(parents=True, exist_ok=True)
            if _is_writable(directory) and not _is_noexec(directory):
                return directory
    return None


def _is_writable(directory: Path) -> bool:
    return os.access(directory, os.W_OK | os.X_OK)


def _is_noexec(directory: Path) -> bool:
    return bool(os.statvfs(directory).f_flag & getattr(os, "ST_NOEXEC", 0))
