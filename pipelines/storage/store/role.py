"""Enforce a store's role: master, slave or mirror of a broker (docs/rocketmq/consume-filter-ha.md 5.1).

The role and the master's URI are settings, so they change atomically. Every commit reads them again, because a master that
is demoted while it plans an append must not commit that append.
"""

import shlex
from collections.abc import Mapping

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.settings import Settings
from commitlake.pipelines.storage.store.lock import is_same_directory
from commitlake.pipelines.storage.store.plan import Plan, Write
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import (
    ARCHIVE_POSITIONS,
    BODY_SCHEMAS,
    COMMITLOG,
    FILTER_CLASSES,
    FLOORS,
    INGESTIONS,
    PUBLISH_POSITIONS,
    REJECTED_MESSAGES,
    STORE_SETTINGS,
    SUBSCRIPTION_GROUPS,
    SUBSCRIPTIONS,
    TOPICS,
)

SLAVE = "SLAVE"
ROLE = ("brokerRole", "brokerId", "haMasterAddress", "mirrorOf")
# The master URI of a slave during its promotion.
NO_MASTER = ""

# On a slave, only replication writes these tables. The slave maintains its own derived tables, consumer offsets, locks and
# reports.
MASTER_ONLY_TABLES = (
    BODY_SCHEMAS,
    COMMITLOG,
    TOPICS,
    SUBSCRIPTION_GROUPS,
    SUBSCRIPTIONS,
    FILTER_CLASSES,
    FLOORS,
    INGESTIONS,
    ARCHIVE_POSITIONS,
    PUBLISH_POSITIONS,
    REJECTED_MESSAGES,
)


def without_role(given: Mapping[str, str]) -> dict[str, str]:
    """Drop the settings that make a store a master, slave or mirror, so that the rest can be copied elsewhere."""
    return {name: value for name, value in given.items() if name not in ROLE}


def settings_now(snapshot: Snapshot) -> Settings:
    """Return the settings in the snapshot. `StoreTables.settings`, by contrast, is read once and cached."""

    def find() -> Settings:
        return Settings.of({row.name: row.value for row in snapshot.rows(STORE_SETTINGS)})

    return snapshot.cached("settings", (STORE_SETTINGS,), find)


def is_slave(snapshot: Snapshot) -> bool:
    return bool(settings_now(snapshot)["brokerRole"] == SLAVE)


def is_mirror(snapshot: Snapshot) -> bool:
    """Return whether the store follows a live broker through imports."""
    return bool(settings_now(snapshot)["mirrorOf"])


def is_promoted_mirror(snapshot: Snapshot) -> bool:
    """Return whether the store followed a live broker until `promote` set `mirrorOf` to the empty string."""
    return settings_now(snapshot).given.get("mirrorOf") == ""


def master_of(snapshot: Snapshot) -> str | None:
    """Return the URI of a slave's master, or None if the store is a master or has not replicated yet."""
    return settings_now(snapshot)["haMasterAddress"] or None if is_slave(snapshot) else None


def follows(snapshot: Snapshot, uri: str) -> bool:
    """Return whether the store is a slave of the store at `uri`. Pass NO_MASTER to test for a slave without a master."""
    master = master_of(snapshot) or NO_MASTER
    return is_slave(snapshot) and (
        master == uri or (NO_MASTER not in (master, uri) and is_same_directory(master, uri))
    )


def expect_master(snapshot: Snapshot) -> None:
    """Raise BadInput if the store is a slave, which rejects local writes of messages, topics and groups."""
    if not is_slave(snapshot):
        return
    store, master = snapshot.store.uri, master_of(snapshot)
    if master is None:
        raise BadInput(
            f"The store at {store} is a slave (brokerRole SLAVE) and has no master yet. It receives messages, topics and "
            f"groups only through `commitlake replicate --store {shlex.quote(store)} --master URI`.",
            code="STORE_IS_SLAVE",
        )
    raise BadInput(
        f"The store at {store} is a slave of {master} (brokerRole SLAVE) and receives messages, topics and groups only by "
        "replication. Write to that master instead.",
        code="STORE_IS_SLAVE",
    )


def expect_not_mirror(snapshot: Snapshot) -> None:
    """Raise BadInput if the store is a mirror, whose log must stay identical to the broker's."""
    if is_mirror(snapshot):
        uri = snapshot.store.uri
        raise BadInput(
            f"The store at {uri} mirrors the broker at {settings_now(snapshot)['mirrorOf']} and accepts no local appends. "
            f"Stop the broker and run `commitlake promote --store {shlex.quote(uri)}` to cut over.",
            code="STORE_IS_MIRROR",
        )


def promotion_refusal(uri: str, loss: str, remedy: str) -> BadInput:
    """Return the error of a promotion that needs `--accept-loss`, given sentences on the loss and a way to avoid it."""
    return BadInput(
        f"{loss} The store was not promoted. {remedy}, or accept that loss with "
        f"`commitlake promote --store {shlex.quote(uri)} --accept-loss`.",
        code="PROMOTION_WOULD_LOSE",
    )


def expect_role(snapshot: Snapshot, plan: Plan) -> None:
    """Raise BadInput if the store's role (master, slave or broker mirror) does not allow the planned writes."""
    if plan.follows_master is not None:
        if not follows(snapshot, plan.follows_master):
            raise BadInput(
                f"The store at {snapshot.store.uri} does not follow {plan.follows_master or 'a master'} any more: it was "
                "promoted or assigned to another master during this run. Nothing was written after that change.",
                code="ROLE_CHANGED",
            )
    elif any(_needs_master(write) for write in plan.writes):
        expect_master(snapshot)
    if is_local_append(plan):
        expect_not_mirror(snapshot)


def is_local_append(plan: Plan) -> bool:
    """Return whether the plan adds new messages to the log, as opposed to imported or replicated ones."""
    if plan.is_import or plan.follows_master is not None:
        return False
    appends = [write for write in plan.writes if write.table is COMMITLOG and write.replaces is None]
    return any(write.planned is None or write.planned.rows != 0 for write in appends)


def _needs_master(write: Write) -> bool:
    # A slave may truncate a damaged append from its own log, because that adds no rows.
    is_truncation = write.table is COMMITLOG and write.replaces is not None
    return write.table in MASTER_ONLY_TABLES and not is_truncation
