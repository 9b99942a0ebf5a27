"""Replicate erasures. They change old records, so copying the master's new appends does not carry them over."""

from commitlake.pipelines.maintenance.erase.apply import advance_erasures, copy_erasures
from commitlake.pipelines.maintenance.erase.operation import resume_erasures
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.store import StoreTables


def exchange_erasures(context: JobContext, master: StoreTables) -> None:
    """Apply the master's erasures to the slave, and complete those whose time has come.

    A slave that was the master until a failover may have erasures that the new master never received. They go the other
    way, because a failover must not bring erased data back.
    """
    context.wrote |= copy_erasures(context.store, master)
    resume_erasures(context)
    if copy_erasures(master, context.store):
        advance_erasures(master, context.now_ms)


def take_over_erasures(context: JobContext, old_master: StoreTables) -> None:
    """Apply the erasures that a promoted store had not replicated from its former master yet."""
    if copy_erasures(context.store, old_master):
        resume_erasures(context)
