"""How a put divides its input files into splits and tasks."""

import pytest

from commitlake.pipelines.messaging.produce.accepted_input import max_split_bytes, open_cost_bytes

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
