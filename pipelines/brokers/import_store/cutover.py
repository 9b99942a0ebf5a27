"""Cut over from a broker to its mirror."""

from commitlake.pipelines.brokers.broker_files.recovery import ABORT
from commitlake.pipelines.brokers.import_store.operation import BrokerImport
from commitlake.pipelines.brokers.import_store.role import MIRROR_OF, PROMOTED, plan_mirror_of
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.storage.dispatch.operation import dispatch
from commitlake.pipelines.storage.log.whole_import import expect_whole_import
from commitlake.pipelines.storage.metadata.group_offsets import plan_partition_offsets
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.role import promotion_refusal, settings_now


def cut_over(context: JobContext, accept_loss: bool) -> tuple[int, int]:
    """Import the broker's last records and make the mirror writable. Return its log end offset and the records imported.

    Args:
        accept_loss: Continue if the broker may be running, is unreadable, or has state that an import loses.

    Raises:
        BadInput: If an interrupted import cannot be completed, or there is a loss that is not accepted.
    """
    final = BrokerImport(context, settings_now(context.store.snapshot())[MIRROR_OF])
    losses = _import_rest(final, accept_loss)
    snapshot = context.store.snapshot()
    log_end = read_log_offsets(snapshot).next_offset
    expect_whole_import(snapshot, log_end)
    omitted = [each.warning for each in final.left_behind if each.is_loss]
    if not accept_loss and (losses or omitted):
        raise promotion_refusal(
            context.store.uri, " ".join([*losses, *omitted]), "Remove the cause and retry"
        )
    for loss in losses:
        context.warn(loss)
    dispatch(context)
    context.commit(plan_partition_offsets)
    context.commit(lambda snapshot: plan_mirror_of(snapshot, PROMOTED))
    return log_end, final.imported


def _import_rest(final: BrokerImport, accept_loss: bool) -> list[str]:
    """Import once more, and describe the messages that the mirror may still lack."""
    try:
        was_running = final.directory.exists(ABORT)
        # A store that stays a mirror must not take the records that a running broker can still truncate.
        final.run(is_final=accept_loss or not was_running)
        if not was_running and not final.directory.exists(ABORT):
            return []
    except BadInput as failure:
        return [
            f"The final import failed, so messages since the last import are missing: {with_period(failure)}"
        ]
    return [
        f"The broker at {final.directory.uri} is still running or did not shut down cleanly. This store would miss its "
        "new messages, both would deliver the pending scheduled ones, and groups may repeat what they consumed after its "
        "last flush. Shut it down cleanly."
    ]
