"""The state of each order in each group, from the calls that the model has recorded."""

from collections import defaultdict

from tests.model.deployment import GROUP, ORDERS, RELAY, Progress, Replica

# A group may yet get a call, if need be after a redrive. A cancellation replaces these states.
OPEN = {"stored", "waiting", "redriven", "dead_lettered"}
# Its dead letter was redriven to a topic that the group does not read. The view calls that `redriven` too.
RETURNED = "returned"
# The group has passed it without a call or a cancellation: a relay's archived order, or one of `Replica.skipped`.
PASSED = "passed"


def messages(store: Replica) -> list[list[int]]:
    """Return the positions of each order's retained records. Erased orders are left out."""
    found = defaultdict(list)
    for index, record in store.retained():
        if (record.topic == ORDERS or record.source is not None or record.owner) and record.changes:
            found[store.message_of(index)].append(index)
    return [each for each in found.values() if not any(store.log[index].is_erased for index in each)]


def states(store: Replica, message: list[int]) -> dict[str | None, str]:
    """Return a message's state by group, or under None if no group reads it. It has none where it has expired."""
    records = [store.log[index] for index in message]
    groups = {each.owner for each in records if each.owner}
    if any(each.topic == ORDERS for each in records):
        groups |= store.groups
    if not any(each.has_content and (each.topic == ORDERS or each.owner) for each in records):
        return {}
    found = {group: _state(store, message, group) for group in groups or {None}}
    return {
        group: "cancelled"
        if state in OPEN and any(store.is_cancelled(index, group) for index in message)
        else state
        for group, state in found.items()
        if state != "expired"
    }


def _state(store: Replica, message: list[int], group: str | None) -> str:
    if group is None:
        return "stored"
    own = [
        index
        for index in message
        if store.log[index].owner == group or (store.log[index].topic == ORDERS and group in store.groups)
    ]
    dead = [index for index in own if store.log[index].is_dead]
    if not all(map(store.is_redriven, dead)):
        return "dead_lettered"
    latest, progress = store.log[own[-1]], store.readers.get(group, Progress())
    if latest.is_dead:
        return RETURNED
    if not latest.has_content:
        return "expired"
    if own[-1] in progress.delivered:
        return "consumed"
    if own[-1] in progress.left_out:
        return "cancelled"
    if group not in (GROUP, RELAY) or own[-1] in dict(store.waiting(group)):
        return "redriven" if latest.is_redrive else "waiting"
    return PASSED
