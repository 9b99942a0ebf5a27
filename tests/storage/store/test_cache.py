"""The store's cache keeps a value until one of its tables changes."""

import pytest

from commitlake.pipelines.storage.store.cache import StoreCache
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.schemas import TOPICS

pytestmark = pytest.mark.quick


def test_cache_is_invalidated_by_a_new_table_version() -> None:
    cache, asked = StoreCache(), []

    def answer(versions: tuple[int, ...]) -> int:
        return cache.get_or_compute(
            ("head", "commitlog"), versions, lambda: asked.append(versions) or len(asked)
        )

    assert [answer((1,)), answer((1,)), answer((2,)), answer((2,)), answer((1,))] == [1, 1, 2, 2, 3]


def test_failures_are_not_cached() -> None:
    cache = StoreCache()
    with pytest.raises(ZeroDivisionError):
        cache.get_or_compute(("head",), (1,), lambda: 1 // 0)
    assert cache.get_or_compute(("head",), (1,), lambda: 7) == 7


def test_snapshots_share_the_store_cache(store: StoreTables) -> None:
    first = store.snapshot().rows(TOPICS)
    assert store.snapshot().rows(TOPICS) is first
    other = StoreTables(store.spark, store.uri).snapshot().rows(TOPICS)
    assert other == first
    assert other is not first
