"""Measure the processor time, memory and disk space that a command uses."""

import os
import subprocess
import threading
import time
from collections.abc import Sequence
from contextlib import suppress
from itertools import count
from pathlib import Path
from typing import NamedTuple, Self

import psutil

# Values by name and unit.
Figures = dict[tuple[str, str], float]


def own_cpu_seconds() -> float:
    """Return the processor time of this process and its descendants, including those that have ended."""
    total, this = 0.0, psutil.Process()
    for each in (this, *this.children(recursive=True)):
        with suppress(psutil.Error):
            used = each.cpu_times()
            total += used.user + used.system + used.children_user + used.children_system
    return total


class _Sample(NamedTuple):
    parent: int
    own_seconds: float
    reaped_seconds: float


class TreeSampler:
    """Samples a process and its descendants until they have all ended.

    It keeps the time of a process that nobody waits for, such as an idle Spark worker, which `own_cpu_seconds` loses.
    """

    def __init__(self, pid: int) -> None:
        self.peak_bytes, self._root, self._lock = 0, psutil.Process(pid), threading.Lock()
        self.sampling_seconds = 0.0  # the processor time of the sampling thread
        self._members = {self._root}
        self._samples: dict[int, _Sample] = {}
        self._live: set[int] = set()
        self._is_stopped = threading.Event()
        self._sampler = threading.Thread(target=self._keep_sampling, daemon=True)
        self._sampler.start()

    def stop(self) -> None:
        self._is_stopped.set()
        self._sampler.join()

    def _keep_sampling(self) -> None:
        for number in count():
            self.sample(finds_new=number % 5 == 0)
            self.sampling_seconds = time.thread_time()
            if not self._members or self._is_stopped.wait(0.1):
                return

    def sample(self, finds_new: bool = True) -> None:
        with self._lock:
            if finds_new:
                with suppress(psutil.Error):
                    self._members |= {*self._root.children(recursive=True)}
            resident = {member: self._record(member) for member in self._members}
            self._members = {member for member in self._members if resident[member]}
            self._live = {member.pid for member in self._members}
            self.peak_bytes = max(self.peak_bytes, sum(resident.values()))

    def _record(self, member: psutil.Process) -> int:
        """Note a process's times, and return its resident bytes. Returns 0 if it has ended."""
        try:
            with member.oneshot():
                used, earlier = member.cpu_times(), self._samples.get(member.pid)
                parent = earlier.parent if earlier else member.ppid()  # an orphan gets a new parent
                reaped = used.children_user + used.children_system
                self._samples[member.pid] = _Sample(parent, used.user + used.system, reaped)
                return member.memory_info().rss
        except psutil.Error:
            return 0

    def cpu_seconds(self) -> float:
        """Return the processor time so far."""
        samples, live = self._samples.copy(), self._live

        def total(pid: int) -> float:
            children = {child: total(child) for child, sample in samples.items() if sample.parent == pid}
            running = sum(seconds for child, seconds in children.items() if child in live)
            # Children that have ended count through their parent or by their last samples, whichever is more.
            ended = max(samples[pid].reaped_seconds, sum(children.values()) - running)
            return samples[pid].own_seconds + running + ended

        return total(self._root.pid)


class ProcessTree(TreeSampler):
    """Runs a command in its log's directory, and samples it and its descendants. Leaving the context ends them."""

    def __init__(self, command: Sequence[object], log: Path) -> None:
        self._log, self._began = log, time.monotonic()
        with log.open("w") as output:
            self.process = subprocess.Popen(
                [*map(str, command)], stdout=output, stderr=output, cwd=log.parent
            )
        super().__init__(self.process.pid)

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.process.terminate()
        self.process.wait()
        self._sampler.join()

    def finish(self) -> Figures:
        """Wait for the command to succeed, and return its totals."""
        if status := self.process.wait():
            raise self.failure(f"the command ended with status {status}")
        seconds = time.monotonic() - self._began
        self._sampler.join()
        return {("time", "s"): seconds, ("CPU", "s"): self.cpu_seconds()} | self.peak_memory()

    def peak_memory(self) -> Figures:
        return {("peak memory", "MB"): self.peak_bytes / 1e6}

    def failure(self, reason: str) -> SystemExit:
        """Return an error that shows the end of the command's output."""
        return SystemExit(f"{reason}:\n{self._log.read_text(errors='replace')[-4_000:]}")


def disk(work: Path) -> Figures:
    """Measure the files in the subdirectories of `work`, which leaves out the command's log."""
    sizes = []
    for directory, _, names in os.walk(work):
        for name in names if directory != str(work) else ():
            with suppress(FileNotFoundError):  # a running command has removed it
                sizes.append(Path(directory, name).stat().st_size)
    return {("disk", "MB"): sum(sizes) / 1e6, ("disk", "files"): len(sizes)}
