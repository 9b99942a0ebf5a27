"""Let one job at a time run a store's scheduled maintenance, which `maintain`, `run_cycle` and `sync` can all start.

Two runs would be safe, but each would discard the other's compactions. A run first writes a lease and then looks for others,
so two never both find none. That needs no commit, which keeps an idle maintenance from changing the store.
"""

import random
import time
import uuid
from collections.abc import Iterator
from contextlib import contextmanager, suppress

from commitlake.pipelines.engine.spark_internals.process import process_of
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.lease_renewal import LeaseRenewal
from commitlake.pipelines.storage.store.leases import (
    LOCK_MS,
    QueueLock,
    forget_renewals,
    holders_named,
    is_held,
    renewed_until,
)
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.times import system_time_ms

# A holder's name continues with a random token, a hyphen, and its process in hexadecimal.
_PREFIX = "maintenance-"
_MAX_PAUSE_SECONDS = 5.0


def is_maintained_elsewhere(store: StoreTables, own: str = "") -> bool:
    """Return whether a run other than the holder `own` is maintaining the store."""
    return any(_is_valid(store, each) for each in holders_named(store, _PREFIX) if each != own)


@contextmanager
def maintenance_lease(context: JobContext) -> Iterator[bool]:
    """Announce a maintenance during the block, and yield whether it is the only one."""
    store = context.store
    store.expect_writable()
    holder = f"{_PREFIX}{uuid.uuid4().hex[:16]}-{(process_of(context.spark) or '').encode().hex()}"
    renewal = LeaseRenewal(
        context, "the lease of the maintenance", system_time_ms, renews_lapsed=True, holder=holder
    )
    renewal.add(holder, system_time_ms() + LOCK_MS)
    try:
        renewal.renew()
        renewal.start()
        _forget_lapsed(store)
        yield not is_maintained_elsewhere(store, holder)
    finally:
        renewal.stop()
        with suppress(Exception):  # the lease lapses, and the block's failure is the one to report
            forget_renewals(store, holder)


@contextmanager
def sole_maintenance(context: JobContext) -> Iterator[None]:
    """Wait until no other run maintains the store, and hold the lease during the block."""
    has_waited = False
    while True:
        with maintenance_lease(context) as is_alone:
            if is_alone:
                yield
                return
        if not has_waited:
            context.info("waiting for another job, which is maintaining the store")
        has_waited = True
        time.sleep(random.uniform(0, _MAX_PAUSE_SECONDS))


def _is_valid(store: StoreTables, holder: str) -> bool:
    process = bytes.fromhex(holder.rpartition("-")[2]).decode() or None
    return is_held(store, QueueLock(holder, process, expires_ms=0), system_time_ms())


def _forget_lapsed(store: StoreTables) -> None:
    """Delete the leases of killed runs. A directory without a renewal may be that of a run that is just starting."""
    for holder in holders_named(store, _PREFIX):
        if renewed_until(store, holder) is not None and not _is_valid(store, holder):
            forget_renewals(store, holder)
