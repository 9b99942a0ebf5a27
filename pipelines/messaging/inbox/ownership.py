"""Record which master drains an inbox, so that an old master does not take its successor's messages.

Each change of the owner starts a term. An offset that a drain has noted in the inbox is valid only within its term.
"""

import json
import shlex
import uuid
from dataclasses import asdict, dataclass, fields
from pathlib import Path

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.messaging.inbox.directory import OWNER_FILE, replace_durably
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_id import shared_log_id
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.store import StoreTables
from commitlake.pipelines.uris import redact_uri
from commitlake.schemas import COMMITLOG, STORE_SETTINGS

_CONFIRMED = ("inbox owner",)


@dataclass(frozen=True)
class InboxOwner:
    """The master that drained an inbox last.

    Attributes:
        log_id: The id that all replicas of its log share.
        table_id: The id of its own copy of that log.
        uri: Its location when the term began, for messages.
    """

    log_id: str
    table_id: str
    epoch: int
    uri: str
    term: str

    def is_same_master(self, other: InboxOwner) -> bool:
        return (self.log_id, self.table_id, self.epoch) == (other.log_id, other.table_id, other.epoch)

    def supersedes(self, other: InboxOwner) -> bool:
        """Return whether `other` must leave the inbox alone. Of two masters with the same epoch, the first keeps it."""
        return self.log_id == other.log_id and self.epoch >= other.epoch and not self.is_same_master(other)


def read_owner(inbox: Path) -> InboxOwner | None:
    """Return an inbox's owner, or None if it has no readable record of one."""
    try:
        stored = json.loads((inbox / OWNER_FILE).read_bytes())
        return InboxOwner(**{each.name: stored[each.name] for each in fields(InboxOwner)})
    except FileNotFoundError, ValueError, KeyError, TypeError:
        return None


def is_known_owner(store: StoreTables, inbox: Path) -> bool:
    """Return whether the inbox is still in the term in which this process last drained it. Reads no table."""
    owner = read_owner(inbox)
    return owner is not None and store.cache.get(_CONFIRMED, (inbox, owner)) is not None


def take_ownership(snapshot: Snapshot, inbox: Path, *, starts_term: bool = False) -> str:
    """Make a master the owner of an inbox whose lock the caller holds, and return the current term.

    Raises:
        StoreError: If a later master of the same log has drained the inbox.
    """
    owner = read_owner(inbox)
    # A failover changes the settings too, so an ordinary drain need not look at the epochs.
    cached_epoch = snapshot.cached("inbox epoch", (STORE_SETTINGS,), lambda: _epoch(snapshot))
    if starts_term or owner is None or not owner.is_same_master(_as_owner(snapshot, cached_epoch)):
        own = _as_owner(snapshot, _epoch(snapshot))
        if owner is not None and owner.supersedes(own):
            raise _superseded_error(inbox, owner, own)
        if starts_term or owner is None or not owner.is_same_master(own):
            replace_durably(inbox / OWNER_FILE, json.dumps(asdict(own)).encode())
            owner = own
    snapshot.store.cache.put(_CONFIRMED, (inbox, owner), True)
    return owner.term


def _epoch(snapshot: Snapshot) -> int:
    return max(read_epochs(snapshot)).epoch


def _as_owner(snapshot: Snapshot, epoch: int) -> InboxOwner:
    uri, term = redact_uri(snapshot.store.uri), uuid.uuid4().hex[-12:]
    return InboxOwner(shared_log_id(snapshot), snapshot.table_id(COMMITLOG), epoch, uri, term)


def _superseded_error(inbox: Path, owner: InboxOwner, own: InboxOwner) -> StoreError:
    return StoreError(
        f"The inbox {inbox} belongs to the master at {owner.uri}, which has drained it in epoch {owner.epoch}; this store "
        f"is in epoch {own.epoch}. Its messages stay there. If this store is the old master, stop its service and run "
        f"`commitlake replicate --store {shlex.quote(own.uri)} --master {shlex.quote(owner.uri)}`. If it replaces that "
        "master, as a restored backup does, run "
        f"`commitlake promote --store {shlex.quote(own.uri)} --epoch {owner.epoch + 1}`.",
        code="INBOX_SUPERSEDED",
    )
