"""Build a class archive by running a sample workload whose JVM writes its loaded classes on exit.

A file lock admits one builder per archive. The archive gets its final name only after a JVM has verified it, so a builder
may be killed at any time.
"""

import fcntl
import os
import shlex
import shutil
import signal
import subprocess
import sys
import tempfile
import time
import uuid
from collections.abc import Sequence
from contextlib import suppress
from pathlib import Path

from commitlake.pipelines.engine.runtime.class_archive import SPARK_HOME, SWITCH, ClassArchive, archive_mode
from commitlake.pipelines.engine.runtime.maven import CACHE_VARIABLE, jar_cache
from commitlake.pipelines.errors import StoreError

DAY_SECONDS = 24 * 3600
# A build takes a minute or two, but yields to all other processes.
TIMEOUT_SECONDS = 1800
RETRY_SECONDS = DAY_SECONDS
UNUSED_SECONDS = 30 * DAY_SECONDS
# An archive takes about 200 MB.
MIN_FREE_BYTES = 1024**3
# The workload must not reach the user's cluster, store or Java agents.
_USER_VARIABLES = ("PYSPARK_", "SPARK_", "HADOOP_", "YARN_", "COMMITLAKE_SPARK_CONF", "COMMITLAKE_STORE")


def build(archive: ClassArchive, workload: Sequence[str]) -> None:
    """Build the archive unless it is ready, waiting for a build in progress.

    Args:
        workload: A command that starts one Spark session, with the class path as its last argument.

    Raises:
        StoreError: If the build fails.
        OSError: If the cache is not writable.
    """
    if archive.is_ready:
        return
    archive.directory.mkdir(parents=True, exist_ok=True)
    with (archive.directory / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        _build_locked(archive, workload)


def build_in_background(archive: ClassArchive, workload: Sequence[str]) -> bool:
    """Start a detached, low-priority build if one is due, and return whether it started. Never waits or raises."""
    if archive_mode() != "auto" or archive.is_ready:
        return False
    try:
        archive.directory.mkdir(parents=True, exist_ok=True)
        if _failed_recently(archive) or shutil.disk_usage(archive.directory).free < MIN_FREE_BYTES:
            return False
        with (archive.directory / "lock").open("w") as lock:
            fcntl.flock(lock, fcntl.LOCK_EX | fcntl.LOCK_NB)
            # The builder inherits the lock. It must not inherit the output, or a pipeline would wait for it.
            subprocess.Popen(
                [sys.executable, "-m", __name__, archive.directory, archive.class_path, *workload],
                cwd=archive.directory,
                env=_variables(),
                stdin=subprocess.DEVNULL,
                stdout=subprocess.DEVNULL,
                stderr=subprocess.DEVNULL,
                pass_fds=[lock.fileno()],
                start_new_session=True,
            )
    except OSError:
        return False
    return True


def _failed_recently(archive: ClassArchive) -> bool:
    return archive.failure_marker.exists() and _age_seconds(archive.failure_marker) < RETRY_SECONDS


def _age_seconds(path: Path) -> float:
    return time.time() - path.stat().st_mtime


def _build_locked(archive: ClassArchive, workload: Sequence[str]) -> None:
    if archive.is_ready:
        return
    _delete_unused(archive)
    # Unique, because the JVM of a killed builder may still be writing its own.
    partial = archive.directory / f"{uuid.uuid4().hex}.part"
    quoted = shlex.quote(str(partial))
    try:
        archive.log.write_bytes(b"")
        _run(archive, [*workload, archive.class_path], f"-XX:ArchiveClassesAtExit={quoted} -Xlog:disable")
        size_bytes = partial.stat().st_size
        _run(
            archive,
            [
                str(SPARK_HOME / "bin" / "spark-submit"),
                "--driver-class-path",
                archive.class_path,
                "--version",
            ],
            f"-XX:SharedArchiveFile={quoted} -Xshare:on -XX:+VerifySharedSpaces",
        )
        with partial.open("rb") as content:
            os.fsync(content.fileno())
        partial.replace(archive.file)
        archive.size_file.write_text(str(size_bytes))
        archive.failure_marker.unlink(missing_ok=True)
    except (OSError, subprocess.SubprocessError) as failure:
        archive.failure_marker.write_text(f"{failure}\n")
        raise StoreError(
            f"This Java could not build a class archive; see {archive.log}. Commands work without one, but start more "
            "slowly.",
            code="CLASS_ARCHIVE_FAILED",
        ) from failure
    finally:
        partial.unlink(missing_ok=True)


def _run(archive: ClassArchive, command: Sequence[str], java_options: str) -> None:
    """Run a command that starts a JVM with these options, and wait until that JVM has exited too."""
    variables = _variables() | {
        "SPARK_HOME": str(SPARK_HOME),
        "SPARK_SUBMIT_OPTS": java_options,
        SWITCH: "off",
    }
    with (
        tempfile.TemporaryDirectory(prefix="commitlake-classes-") as directory,
        archive.log.open("ab") as log,
        subprocess.Popen(
            command,
            cwd=directory,
            env=variables | {"TMPDIR": directory},
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=log,
            process_group=0,
        ) as process,
    ):
        try:
            # The JVM outlives its Python parent while it writes the archive, and keeps the pipe open until then.
            log.write(process.communicate(timeout=TIMEOUT_SECONDS)[0])
        except BaseException:
            with suppress(OSError):
                os.killpg(process.pid, signal.SIGKILL)
            raise
    if process.returncode:
        raise subprocess.CalledProcessError(process.returncode, command)


def _variables() -> dict[str, str]:
    """Return the environment of a build, which runs in another directory because the user's may be deleted meanwhile."""
    variables = {name: value for name, value in os.environ.items() if not name.startswith(_USER_VARIABLES)}
    return variables | {CACHE_VARIABLE: str(jar_cache()), "SPARK_LOCAL_IP": "127.0.0.1"}


def _delete_unused(archive: ClassArchive) -> None:
    """Delete the leftovers of killed builds, and the archives of other JDKs and installations that nobody uses."""
    for partial in archive.directory.glob("*.part"):
        partial.unlink(missing_ok=True)
    for directory in set(archive.directory.parent.iterdir()) - {archive.directory}:
        with suppress(OSError):
            if min(map(_age_seconds, (directory, *directory.iterdir()))) > UNUSED_SECONDS:
                shutil.rmtree(directory)


if __name__ == "__main__":
    os.nice(19)
    _build_locked(ClassArchive(Path(sys.argv[1]), sys.argv[2]), sys.argv[3:])
