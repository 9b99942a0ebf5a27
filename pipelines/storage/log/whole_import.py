"""Block appends and exports while an import of broker files is incomplete.

Until it finishes, the imported consumer offsets can refer to messages that are not yet in the log.
"""

import shlex

from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.storage.log.one_row import last_row
from commitlake.pipelines.storage.rocketmq.imported import ImportWatermark, is_import_id, is_imported
from commitlake.pipelines.storage.store.holes import lost_at
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import COMMITLOG


def can_import(snapshot: Snapshot, end: int) -> bool:
    """Return whether an import may append at the log end offset `end`: the log is empty or ends with an imported row."""
    if lost_at(snapshot, end - 1) is not None:
        return False
    # Inspect the last row, not the last append: retention, truncation and fencing commit without adding rows.
    last = last_row(snapshot, end)
    return last is None or is_import_id(last.append_id)


def expect_whole_import(snapshot: Snapshot, end: int) -> None:
    """Raise BadInput if an import of broker files is incomplete and must be resumed before anything else is appended.

    `end` is the log end offset.
    Earlier releases allowed appends after an incomplete import. Such a store cannot resume it and is not blocked.
    """
    needed = ImportWatermark.LOG_END.read(snapshot)
    if needed > end and can_import(snapshot, end):
        raise BadInput(
            f"{_describe_import(end, needed)}, so consumer groups would skip messages appended now. Run `commitlake "
            "import_store` again first. If the broker's files are gone, export this store's messages with "
            f"{_export_command(snapshot)} and put them into a new store.",
            code="IMPORT_INCOMPLETE",
        )


def expect_exportable(snapshot: Snapshot, end: int) -> None:
    """Raise StoreError if the store cannot be exported because an import of broker files is incomplete.

    The import is incomplete if the store's log end offset, `end`, is below that of the imported broker.
    """
    needed = ImportWatermark.LOG_END.read(snapshot)
    if needed <= end:
        return
    if can_import(snapshot, end):
        raise StoreError(
            f"{_describe_import(end, needed)}. Nothing was written. Run `commitlake import_store` again first.",
            code="IMPORT_INCOMPLETE",
        )
    own = snapshot.read(COMMITLOG).where(~is_imported())
    (since,) = own.agg(F.min("physical_offset")).collect()[0]
    raise StoreError(
        f"{_describe_import(end, needed)} and cannot resume, because the log no longer ends with imported messages. "
        "Nothing was written. Import the broker's files into a new store. Then export the messages added since the "
        f"import with {_export_command(snapshot, since)} and put them into the new store.",
        code="IMPORT_NOT_RESUMABLE",
    )


def _describe_import(end: int, needed: int) -> str:
    return f"An import into this store is incomplete (the log has {end} of {needed} bytes)"


def _export_command(snapshot: Snapshot, since: int | None = None) -> str:
    rows = "" if since is None else f" --from-offset {since}"
    return (
        f"`commitlake export_store --store {shlex.quote(snapshot.store.uri)} --to DIR --format jsonl{rows}`"
    )
