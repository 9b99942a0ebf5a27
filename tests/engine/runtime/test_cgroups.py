"""The limits of this process's own cgroup and of its ancestors."""

import pytest

from commitlake.pipelines.engine.runtime import cgroups
from commitlake.pipelines.monitoring.doctor import machine
from commitlake.pipelines.monitoring.doctor.check import Verdict

UNIT = "system.slice/queue.service"


@pytest.fixture
def join(tmp_path, monkeypatch):
    monkeypatch.setattr(cgroups, "MEMBERSHIP", tmp_path / "cgroup")
    monkeypatch.setattr(cgroups, "MOUNT", tmp_path)

    def write(membership, files):
        for name, text in {"cgroup": membership, **files}.items():
            (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
            (tmp_path / name).write_text(f"{text}\n")

    return write


@pytest.mark.parametrize(
    ("membership", "files", "limit"),
    [
        ("0::/", {"memory.max": 5}, 5),
        ("0::/", {"memory.max": "max"}, None),
        (f"0::/{UNIT}", {f"{UNIT}/memory.max": 5, "system.slice/memory.max": "max"}, 5),
        (f"0::/{UNIT}", {f"{UNIT}/memory.max": 5, "system.slice/memory.max": 3}, 3),
        (f"0::/{UNIT}", {"system.slice/other.service/memory.max": 5}, None),
        (f"4:memory:/{UNIT}\n1:cpu:/\n0::/", {f"memory/{UNIT}/memory.limit_in_bytes": 5}, 5),
        ("4:memory:/docker/id", {"memory/memory.limit_in_bytes": 5}, 5),
    ],
)
def test_lowest_memory_limit_applies(join, membership, files, limit):
    join(membership, files)
    assert cgroups.memory_limit_bytes() == limit


@pytest.mark.parametrize(
    ("membership", "files", "cores"),
    [
        (f"0::/{UNIT}", {f"{UNIT}/cpu.max": "150 100", "cpu.max": "max 100"}, 1.5),
        ("1:cpu,cpuacct:/", {"cpu,cpuacct/cpu.cfs_quota_us": 50, "cpu,cpuacct/cpu.cfs_period_us": 100}, 0.5),
        ("1:cpu:/", {"cpu/cpu.cfs_quota_us": -1, "cpu/cpu.cfs_period_us": 100}, None),
    ],
)
def test_cpu_quota_is_in_cores(join, membership, files, cores):
    join(membership, files)
    assert cgroups.cpu_limit_cores() == cores


def test_system_without_cgroups_has_no_limits(join):
    assert (cgroups.memory_limit_bytes(), cgroups.cpu_limit_cores()) == (None, None)


def test_doctor_applies_the_limits_of_a_unit(join):
    join(f"0::/{UNIT}", {f"{UNIT}/memory.max": 2**29, f"{UNIT}/cpu.max": "100 100"})
    assert (machine.memory("1g").verdict, machine.cores().verdict) == (Verdict.bad, Verdict.warn)
