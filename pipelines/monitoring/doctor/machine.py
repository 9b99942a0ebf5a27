"""Doctor checks of the machine and the installed software. None needs a Spark session."""

import math
import os
import re
import shutil
import socket
import subprocess
import sys
import tempfile
import zipfile
from collections.abc import Mapping, Sequence
from functools import partial
from importlib.metadata import PackageNotFoundError, requires, version
from pathlib import Path

from packaging.requirements import Requirement
from rich.filesize import decimal

from commitlake.pipelines.engine.runtime.cgroups import cpu_limit_cores, memory_limit_bytes
from commitlake.pipelines.engine.runtime.delta_jars import delta_jars, installed_delta_artifact
from commitlake.pipelines.engine.runtime.java_version import OLDEST_JAVA
from commitlake.pipelines.engine.runtime.maven import jar_cache
from commitlake.pipelines.engine.runtime.resources import IS_CHECKOUT
from commitlake.pipelines.monitoring.doctor.check import Check, CheckFunction, bad, ok, warn

SUPPORTED_PYTHON = "3.14"
SET_UP = "run `make setup`" if IS_CHECKOUT else "reinstall commitlake with pip"

# Free bytes. Shuffles and sorts spill almost nothing for a small store, but several gigabytes for a large put.
DISK_NEEDED, DISK_WANTED = 1_000_000_000, 5_000_000_000
# The remaining memory is for Python, its workers and the operating system.
SHARE_FOR_DRIVER = 0.75
# Spark's default.
DRIVER_MEMORY = "1g"
_UNITS = {"": 1024**2, "b": 1, "k": 1024, "m": 1024**2, "g": 1024**3, "t": 1024**4}


def machine_checks(settings: Mapping[str, str], places: Sequence[Path]) -> list[tuple[str, CheckFunction]]:
    """List the machine checks.

    Args:
        settings: The Spark settings that a session would start with.
        places: Directories that jobs write to, in addition to the temporary directory.
    """
    temporary = Path(settings.get("spark.local.dir", tempfile.gettempdir()))
    checks: list[tuple[str, CheckFunction]] = [
        ("python", python),
        ("java", java),
        ("packages", packages),
        *_jar_checks(settings),
        ("memory", partial(memory, settings.get("spark.driver.memory", DRIVER_MEMORY))),
        ("cores", cores),
        ("loopback", loopback),
    ]
    return checks + [
        (f"disk of {place}", partial(disk, place)) for place in dict.fromkeys((temporary, *places))
    ]


def _jar_checks(settings: Mapping[str, str]) -> list[tuple[str, CheckFunction]]:
    # The profile or spark-submit may provide Delta, and then the cache is not used.
    return [("jars", cached_jars)] if str(jar_cache()) in settings.get("spark.jars", "") else []


def python() -> Check:
    """Check the version of this interpreter."""
    found = f"{sys.version.partition(' ')[0]} at {sys.executable}"
    if ".".join(map(str, sys.version_info[:2])) == SUPPORTED_PYTHON:
        return ok("python", found)
    remedy = f"install Python {SUPPORTED_PYTHON}, then {SET_UP}"
    return bad("python", f"{found}; expected {SUPPORTED_PYTHON}", remedy)


def java() -> Check:
    """Check the Java that Spark would start: the one in JAVA_HOME, or else the one on the PATH."""
    home = os.environ.get("JAVA_HOME")
    remedy = f"install Java {OLDEST_JAVA} or newer (Debian 13: apt install openjdk-25-jdk-headless) and set JAVA_HOME"
    command = shutil.which(str(Path(home, "bin", "java")) if home else "java")
    if command is None:
        problem = (
            f"JAVA_HOME is {home}, which has no bin/java"
            if home
            else "not on the PATH, and JAVA_HOME is unset"
        )
        return bad("java", problem, remedy)
    found = java_version(
        subprocess.run([command, "-version"], capture_output=True, text=True, timeout=60).stderr
    )
    if found is None:
        return bad("java", f"{command} does not report its version", remedy)
    if found < OLDEST_JAVA:
        return bad("java", f"{found} at {command}; expected {OLDEST_JAVA} or newer", remedy)
    return ok(
        "java", f"{found} at {command}" + ("" if found == OLDEST_JAVA else f"; tested only on {OLDEST_JAVA}")
    )


def java_version(output: str) -> int | None:
    """Parse the major version from the output of `java -version`.

    >>> java_version('openjdk version "25.0.1" 2025-10-21'), java_version('java version "1.8.0_412"'), java_version("")
    (25, 8, None)
    """
    found = re.search(r'version "(?:1\.)?(\d+)', output)
    return int(found[1]) if found else None


def packages() -> Check:
    """Check that commitlake's dependencies are installed in supported versions."""
    try:
        wanted = [Requirement(line) for line in requires("commitlake") or []]
    except PackageNotFoundError:
        return warn(
            "packages", "commitlake is not installed as a package, so its dependencies are unknown", SET_UP
        )
    needed = [one for one in wanted if one.marker is None or one.marker.evaluate({"extra": ""})]
    violations = [violation for violation in map(package_violation, needed) if violation]
    if violations:
        return bad("packages", "; ".join(violations), SET_UP)
    return ok("packages", f"{len(needed)} installed in supported versions")


def package_violation(wanted: Requirement) -> str | None:
    try:
        found = version(wanted.name)
    except PackageNotFoundError:
        return f"{wanted.name} is missing"
    if wanted.specifier.contains(found, prereleases=True):
        return None
    return f"{wanted.name} is {found}, expected {wanted.specifier}"


def cached_jars() -> Check:
    """Check that the Delta jars in the user's cache are complete archives."""
    cached = delta_jars()
    if corrupt := [str(jar) for jar in cached if not zipfile.is_zipfile(jar)]:
        return bad("jars", f"corrupt: {', '.join(corrupt)}", "delete them and run `commitlake install_jars`")
    return ok("jars", f"{len(cached)} for Delta {installed_delta_artifact().version} in {jar_cache()}")


def memory(driver_memory: str) -> Check:
    """Check that the driver's heap fits in the machine's memory."""
    machine, asked = machine_memory(), bytes_of(driver_memory)
    found = f"{decimal(machine)}, {decimal(asked)} of it for the driver (spark.driver.memory {driver_memory})"
    if asked <= machine * SHARE_FOR_DRIVER:
        return ok("memory", found)
    most = max(1, int(machine * SHARE_FOR_DRIVER) // 1024**3)
    remedy = f"set spark.driver.memory to {most}g or less in the Spark profile (COMMITLAKE_SPARK_CONF)"
    return bad("memory", found, remedy) if asked > machine else warn("memory", found, remedy)


def machine_memory() -> int:
    """Return the physical memory in bytes, or the limit of the container or systemd unit if that is lower."""
    physical = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
    limit = memory_limit_bytes()
    return physical if limit is None else min(physical, limit)


def bytes_of(amount: str) -> int:
    """Parse a Spark memory size into bytes. The default unit is mebibytes.

    >>> bytes_of("4g"), bytes_of("512"), bytes_of("1024k")
    (4294967296, 536870912, 1048576)
    """
    written = re.fullmatch(r"(\d+)([bkmgt]?)b?", amount.strip().lower())
    if written is None:
        raise ValueError(f"{amount!r} is not a Spark memory size such as 4g")
    return int(written[1]) * _UNITS[written[2]]


def cores() -> Check:
    """Check the number of cores that this process may use."""
    usable = len(os.sched_getaffinity(0)) if hasattr(os, "sched_getaffinity") else os.cpu_count() or 1
    if (quota := cpu_limit_cores()) is not None:
        usable = min(usable, math.ceil(quota))  # as Java counts them
    if usable > 1:
        return ok("cores", str(usable))
    return warn("cores", "1", "tasks run one at a time; use two or more cores for better throughput")


def loopback() -> Check:
    """Check the loopback interface, over which Spark's processes communicate."""
    try:
        with socket.create_server(("127.0.0.1", 0)):
            pass
    except OSError as failure:
        remedy = "bring the loopback interface up (ip link set lo up)"
        return bad("loopback", f"cannot listen on 127.0.0.1: {failure.strerror}", remedy)
    for name, verdict in (("localhost", bad), (socket.gethostname(), warn)):
        try:
            socket.getaddrinfo(name, None)
        except OSError:
            remedy = f"add a line `127.0.0.1 {name}` to /etc/hosts"
            return verdict("loopback", f"the name {name} does not resolve", remedy)
    return ok("loopback", f"can listen on 127.0.0.1; localhost and {socket.gethostname()} resolve")


def disk(place: Path) -> Check:
    """Check free space and write access for a directory, or for its nearest existing parent."""
    name = f"disk of {place}"
    existing = next(path for path in (place.absolute(), *place.absolute().parents) if path.exists())
    if not os.access(existing, os.W_OK | os.X_OK):
        return bad(name, f"{existing} is not writable", "run as its owner, or choose another directory")
    free = shutil.disk_usage(existing).free
    found = f"{decimal(free)} free"
    if free < DISK_NEEDED:
        return bad(name, found, "free some space; jobs write temporary files here")
    if free < DISK_WANTED:
        return warn(name, found, "a large put or import may need more")
    return ok(name, found)
