"""Claims on log rows, and the offset ranges in which they are looked up."""

from itertools import pairwise
from random import Random

import numpy as np
import pytest
from pyspark.sql import SparkSession

from commitlake.pipelines.storage.log.claims import (
    MAX_SPANS,
    NEAR_BYTES,
    claims_of,
    joined_spans,
    spans_of_offsets,
)
from tests.storage.dispatch.log_rows import log_rows


def test_claims_are_derived_from_claiming_rows(spark: SparkSession) -> None:
    rows = [{}, {"claim": "settle", "source_offset": 0, "origin_offset": 0, "purpose": "deliver"}]
    assert [
        (row.source_offset, row.claim, row.physical_offset)
        for row in claims_of(log_rows(spark, *rows)).collect()
    ] == [(0, "settle", 100)]


@pytest.mark.quick
def test_nearby_offsets_merge_into_one_range() -> None:
    offsets = np.array([NEAR_BYTES, 0, 2 * NEAR_BYTES + 1])
    assert spans_of_offsets(offsets) == [(0, NEAR_BYTES), (2 * NEAR_BYTES + 1, 2 * NEAR_BYTES + 1)]
    assert spans_of_offsets(np.array([], np.int64)) == []


@pytest.mark.quick
def test_range_limit_merges_the_nearest_and_keeps_every_offset() -> None:
    far = NEAR_BYTES * 10
    offsets = np.array([n * far + (n % 7) for n in range(100)])
    spans = spans_of_offsets(offsets)
    assert len(spans) == MAX_SPANS
    assert all(any(first <= offset <= last for first, last in spans) for offset in offsets.tolist())


@pytest.mark.quick
@pytest.mark.parametrize("named", [1, 2, 3, 50])
def test_merged_ranges_contain_their_inputs(named: int) -> None:
    spans = [(n * n, n * n + n) for n in range(9)]
    joined = joined_spans(spans, named)
    assert len(joined) == min(named, 9)
    assert all(any(a <= first and last <= b for a, b in joined) for first, last in spans)
    assert all(before[1] < after[0] for before, after in pairwise(joined))


@pytest.mark.quick
@pytest.mark.parametrize(
    ("count", "named"), [(count, named) for count in range(2, 7) for named in range(1, count)]
)
def test_nearest_ranges_merge_first(count: int, named: int) -> None:
    random = Random(count)
    spans, start = [], 0
    for gap in random.sample(range(1, 1_000), count):
        spans.append((start + gap, start + gap + random.randrange(1_000)))
        start = spans[-1][1]
    expected = [*spans]
    while len(expected) > named:
        gaps = [after[0] - before[1] for before, after in pairwise(expected)]
        n = gaps.index(min(gaps))
        expected[n : n + 2] = [(expected[n][0], expected[n + 1][1])]
    assert joined_spans(random.sample(spans, count), named) == expected
