"""Tell the user what to do about targets that another store owns, typically after a failover."""

from collections.abc import Collection

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.registry import all_registrations, masters_targets
from commitlake.pipelines.storage.store.role import follows, is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot


def owned_by_another(snapshot: Snapshot, uri: str, owner: str | None) -> BadInput:
    """Build the error for refreshing a target that belongs to the store at `owner`."""
    if owner is not None and follows(snapshot, owner):
        forget = ", and --unregister it here" if uri in all_registrations(snapshot) else ""
        return BadInput(
            f"{uri} belongs to this store's master at {owner}. Refresh it from that store{forget}.",
            code="TARGET_OF_ANOTHER_STORE",
        )
    return BadInput(
        f"{uri} belongs to the store at {owner}. If this store replaces that one, after a failover, restore or move, add "
        "--take-over; otherwise choose another location or --unregister it.",
        code="TARGET_OF_ANOTHER_STORE",
    )


def take_over_advice(snapshot: Snapshot, also: Collection[str] = ()) -> str | None:
    """Name the former master's targets that a promoted store has not taken over. None if there are none.

    Args:
        also: Further targets of that master, which it may have registered since the last replication.
    """
    pending = sorted({*masters_targets(snapshot), *also} - {*all_registrations(snapshot)})
    if not pending or is_slave(snapshot):
        return None
    return (
        f"this store does not refresh or erase {plural(len(pending), 'materialized table')} of its former master: "
        f"{', '.join(pending)}. Take over each with `commitlake materialize --to URI --take-over`"
    )
