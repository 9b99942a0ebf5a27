"""Read the limits that a container or a systemd unit sets for this process, in cgroup v1 or v2."""

from collections.abc import Iterator
from pathlib import Path, PurePosixPath

MEMBERSHIP = Path("/proc/self/cgroup")
MOUNT = Path("/sys/fs/cgroup")


def memory_limit_bytes() -> int | None:
    """Return the lowest memory limit of this process's cgroup and its ancestors, or None. Without one, v1 has a huge one."""
    limits = (
        word
        for directory in _directories("memory")
        for word in _words(directory / "memory.max") or _words(directory / "memory.limit_in_bytes")
    )
    return min((int(word) for word in limits if word.isdigit()), default=None)


def cpu_limit_cores() -> float | None:
    """Return the lowest CPU quota of this process's cgroup and its ancestors, or None."""
    limits = []
    for directory in _directories("cpu"):
        words = _words(directory / "cpu.max") or [
            *_words(directory / "cpu.cfs_quota_us"),
            *_words(directory / "cpu.cfs_period_us"),
        ]
        match words:
            case [quota, period] if quota.isdigit():
                limits.append(int(quota) / int(period))
    return min(limits, default=None)


def _directories(controller: str) -> Iterator[Path]:
    """Yield the directories of the cgroup and its ancestors. A container may mount its own cgroup as the last of them."""
    for line in _text(MEMBERSHIP).splitlines():
        _, controllers, name = line.split(":", 2)  # v2 names no controllers
        if not controllers or controller in controllers.split(","):
            own = PurePosixPath(name).relative_to("/")
            yield from (MOUNT / controllers / each for each in (own, *own.parents))


def _words(file: Path) -> list[str]:
    return _text(file).split()


def _text(file: Path) -> str:
    try:
        return file.read_text()
    except FileNotFoundError, PermissionError:
        return ""
