"""Cut over from a broker to its mirror."""

from commitlake.pipelines.brokers.broker_files.recovery import ABORT
from commitlake.pipelines.brokers.import_store.operation import BrokerImport
from commitlake.pipelines.brokers.import_store.role import MIRROR_OF, PROMOTED, plan_mirror_of
from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.log.whole_import import expect_whole_import
from commitlake.pipelines.storage.metadata.group_offsets import plan_partition_offsets
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.role import settings_now


def cut_over(context: JobContext) -> tuple[int, int]:
    """Import the broker's last records and make the mirror writable. Return its log end offset and the records imported.

    An unusable broker directory is only a warning, because losing the broker is one reason to cut over.

    Raises:
        BadInput: If an interrupted import cannot be completed.
    """
    final = BrokerImport(context, settings_now(context.store.snapshot())[MIRROR_OF])
    try:
        final.run(is_final=True)
        if final.directory.exists(ABORT):
            context.warn(
                f"The broker at {final.directory.uri} is still running or did not shut down cleanly. Stop it: this store "
                "will miss its new messages, and both would deliver the pending scheduled ones. Groups may "
                "repeat what they consumed after its last flush."
            )
    except BadInput as failure:
        context.warn(f"The final import failed, so messages since the last import are missing: {failure}")
    snapshot = context.store.snapshot()
    log_end = read_log_offsets(snapshot).next_offset
    expect_whole_import(snapshot, log_end)
    dispatch(context)
    context.commit(plan_partition_offsets)
    context.commit(lambda snapshot: plan_mirror_of(snapshot, PROMOTED))
    return log_end, final.imported
