"""Call the put operation on a test store with a fixed clock."""

from typing import Any

import pytest

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.inputs.files import list_input
from commitlake.pipelines.messaging.produce.operation import put_messages
from commitlake.pipelines.messaging.produce.put_input import PutOptions, put_input
from tests.harness import START_MS, StoreHarness


def context_of(store: StoreHarness, now_ms: int = START_MS) -> Run:
    return Run("put_messages", store.store.uri, now_ms, quiet=True)


def put(store: StoreHarness, messages: Any, **options: Any) -> tuple[int, int]:
    """Return the numbers of appended and already stored messages."""
    result = put_messages(context_of(store), messages, **options)
    return result.appended, result.already


def put_error(store: StoreHarness, messages: Any, **options: Any) -> str:
    with pytest.raises(StoreError) as failure:
        put(store, messages, **options)
    return failure.value.code


def put_without_journal(store: StoreHarness, path: Any) -> None:
    """Put a whole listing under its digest, as releases without the journal did."""
    put_input(context_of(store), list_input(store.store.spark, path), PutOptions())


def expire_first_segment(store: StoreHarness) -> None:
    """Fill the first 4096-byte segment and run retention 100 hours later."""
    filler = store.input(*[{"topic": "filler", "body": "x" * 2_500}] * 2)
    put(store, filler, batch_id="filler")
    store.job("dispatch", START_MS)
    expired = store.job("maintain", START_MS + 100 * 3_600_000, "--retention-hours", 72).result
    assert expired["segments_expired"] >= 1
