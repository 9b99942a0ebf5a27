"""Apply the commits and rollbacks that reached the gateway after it had moved their transactions to the store."""

import time
from collections.abc import Iterable
from pathlib import Path

from pyspark.sql import functions as F

from commitlake.pipelines.formatting import listed
from commitlake.pipelines.messaging.inbox.directory import GATEWAY_NUMBER, LATE_END_NAME
from commitlake.pipelines.messaging.inbox.listing import UNFINISHED_FILE_WAIT_SECONDS
from commitlake.pipelines.messaging.transaction.operation import end_by_states
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.views.read import ViewReader


def apply_late_ends(context: JobContext, inbox: Path, names: Iterable[str], *, has_backlog: bool) -> None:
    """End the transactions that the files among `names` refer to, and delete the files. Idempotent.

    The caller holds the inbox's lock.

    Args:
        has_backlog: Whether some sends that were listed with these names still wait. A request whose half message is
            not in the store then stays, because that message may be among them.
    """
    files = {found["number"]: found for found in map(LATE_END_NAME.fullmatch, names) if found}
    files = {number: found for number, found in files.items() if (inbox / found[0]).exists()}
    if not files:
        return
    number = F.col("properties")[GATEWAY_NUMBER]
    halves = ViewReader(context.store.snapshot()).frame("half_messages").where(number.isin(*files))
    located = halves.select("physical_offset", number.alias("number")).toArrow()
    numbers = located["number"].to_pylist()
    if numbers:
        states = [files[each]["state"].upper() for each in numbers]
        end_by_states(context, located.select(["physical_offset"]).append_column("state", [states]))
    # A file has the time of its transaction's move. The listing may have missed a half message that has only just moved.
    unmatched = [
        each
        for each in sorted(files.keys() - set(numbers))
        if not has_backlog
        and abs(time.time() - (inbox / files[each][0]).stat().st_mtime) > UNFINISHED_FILE_WAIT_SECONDS
    ]
    if unmatched:
        requests = listed([f"{files[each]['state']} of {each}" for each in unmatched])
        context.warn(
            f"Ignored the late end requests of transactions that are not open in the store: {requests}. Each number is "
            f"its message's property {GATEWAY_NUMBER}."
        )
    for each in (*numbers, *unmatched):
        (inbox / files[each][0]).unlink(missing_ok=True)
