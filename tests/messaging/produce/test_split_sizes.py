"""How a put divides its input files into splits and tasks."""

import pytest

from commitlake.pipelines.messaging.inputs.splits import (
    busy_cores,
    max_split_bytes,
    open_cost_bytes,
    split_limits,
)

MIB = 1024**2


@pytest.mark.parametrize(
    ("sizes", "split", "whole"),
    [
        ([50] * 100, 8 * MIB, 8 * MIB),
        ([80 * MIB], 10 * MIB, 80 * MIB),
        ([4096 * MIB, 1], 128 * MIB, 4096 * MIB),
        ([0, 0], 8 * MIB, 2**40),
    ],
)
def test_split_size(sizes, split, whole):
    assert (max_split_bytes(sizes, False), max_split_bytes(sizes, True)) == (split, whole)


@pytest.mark.parametrize(("files", "files_per_task"), [(1, 2), (32, 2), (10_000, 625), (1_000_000, 1_000)])
def test_many_small_files_share_a_task(files, files_per_task):
    assert 8 * MIB // open_cost_bytes(files, 8 * MIB) == files_per_task


@pytest.mark.parametrize(
    ("size_mib", "cores", "limits_mib"),
    [
        (0, 400, [128]),
        (64, 400, [128]),
        (200, 2, [128, 16, 8]),
        (200, 8, [128, 16, 8]),
        (200, 12, [16, 128, 8]),
        (200, 400, [8, 128, 16]),
        (50_000, 8, [128, 64, 32, 16, 8]),
        (50_000, 32, [32, 128, 64, 16, 8]),
    ],
)
def test_cluster_tries_its_own_split_limit_first(size_mib, cores, limits_mib):
    assert split_limits(size_mib * MIB, cores) == [limit * MIB for limit in limits_mib]


@pytest.mark.parametrize(
    ("size_mib", "cores", "files_per_task"), [(200, 2, 25), (200, 40, 10), (200, 400, 4), (20, 400, 25)]
)
def test_small_files_are_spread_over_the_cores_without_tiny_tasks(size_mib, cores, files_per_task):
    cost = open_cost_bytes(400, 8 * MIB, busy_cores(size_mib * MIB, cores))
    assert round(8 * MIB / cost) == files_per_task
