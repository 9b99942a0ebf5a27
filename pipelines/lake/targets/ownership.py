"""Tell the user what to do about targets that another store owns, typically after a failover."""

from collections.abc import Collection

from commitlake.pipelines.errors import BadInput, Command
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.targets.registry import all_registrations, masters_targets
from commitlake.pipelines.storage.store.role import follows, is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot


def owned_by_another(snapshot: Snapshot, uri: str, owner: str | None) -> BadInput:
    """Build the error for refreshing a target that belongs to the store at `owner`."""
    here = snapshot.store.uri
    unregister = Command.of("materialize", here, "--to", uri, "--unregister")
    is_registered = uri in all_registrations(snapshot)
    if owner is not None and follows(snapshot, owner):
        remedy = Command.of("materialize", owner, "--to", uri)
        forget = f", and remove it from this store with {unregister}" if is_registered else ""
        return BadInput(
            f"{uri} belongs to this store's master at {owner}. Refresh it with {remedy}{forget}.",
            code="TARGET_OF_ANOTHER_STORE",
            remedy=remedy,
        )
    remedy = take_over_command(here, uri)
    otherwise = f"run {unregister}" if is_registered else "choose another location"
    return BadInput(
        f"{uri} belongs to the store at {owner}. If this store replaces that one, after a failover, restore or move, add "
        f"--take-over or run {remedy}. Otherwise {otherwise}.",
        code="TARGET_OF_ANOTHER_STORE",
        remedy=remedy,
    )


def take_over_command(store_uri: str, uri: str) -> Command:
    return Command.of("materialize", store_uri, "--to", uri, "--take-over")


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
        f"{', '.join(pending)}. Take over each, as in {take_over_command(snapshot.store.uri, pending[0])}, or add "
        "--take-over to `sync` if that writes them"
    )
