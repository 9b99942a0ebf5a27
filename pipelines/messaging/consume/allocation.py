"""RocketMQ's strategies for allocating a topic's queues to clients (docs/rocketmq/consume-filter-ha.md 2.4).

Each client computes the allocation independently, so it must be deterministic. Queues and clients are sorted first, by
UTF-16 code units as in Java.
"""

import hashlib
import re
from bisect import bisect_left
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Mapping

from commitlake.pipelines.errors import BadInput

Allocation = dict[str, list[str]]
Share = Callable[[list[str], list[str], str | None], Allocation]

VIRTUAL_NODES = 10

_QUEUE = re.compile(r"(.+):(0|[1-9][0-9]{0,9})")


def allocate(
    strategy: str,
    queues: Collection[str],
    clients: Collection[str],
    topic: str | None = None,
    rooms: Collection[str] | Mapping[str, str] | None = None,
    config: Mapping[str, Collection[str]] | None = None,
) -> Allocation:
    """Return the queues of each client, in client order. A client without queues gets an empty list.

    Every queue goes to exactly one client, except with MACHINE_ROOM, which omits other rooms, and CONFIG.

    Args:
        strategy: AVG, AVG_BY_CIRCLE, CONSISTENT_HASH, MACHINE_ROOM, CONFIG or MACHINE_ROOM_NEARBY. The last uses AVG within
            a room, unless it has a suffix as in MACHINE_ROOM_NEARBY-AVG_BY_CIRCLE.
        queues: All queues of one topic, as "broker:id".
        clients: The ids of all clients in the group.
        topic: The topic name, which CONSISTENT_HASH requires.
        rooms: For MACHINE_ROOM, the rooms to read from (consumeridcs); broker "room1@name" is in room1. For
            MACHINE_ROOM_NEARBY, a mapping from every broker and client to its room.
        config: For CONFIG, each client's queues. They are not validated.

    Raises:
        BadInput: If the strategy is unknown or lacks its argument, a name is malformed or repeated, or there is no client.

    >>> allocate("AVG", ["broker-a:10", "broker-a:9", "broker-b:0"], ["10.0.0.2@c2", "10.0.0.1@c1"])
    {'10.0.0.1@c1': ['broker-a:9', 'broker-a:10'], '10.0.0.2@c2': ['broker-b:0']}
    """
    _check_names("queue", queues)
    _check_names("client", clients)
    if not clients:
        raise _invalid("There is no client to allocate queues to; expected at least one client id.")
    queues = sorted(queues, key=_queue_order)
    clients = sorted(clients, key=_utf16_units)
    if strategy in STRATEGIES:
        return STRATEGIES[strategy](queues, clients, topic)
    if strategy in NEARBY_STRATEGIES:
        return _nearby(NEARBY_STRATEGIES[strategy], queues, clients, topic, rooms)
    if strategy == "MACHINE_ROOM":
        return _by_machine_room(queues, clients, rooms)
    if strategy == "CONFIG":
        if config is None:
            raise _invalid(
                "Strategy CONFIG needs the config option; expected each client's queues, as {client: [broker:id, …]}."
            )
        return {client: list(config.get(client, ())) for client in clients}
    known = ", ".join([*STRATEGIES, *NEARBY_STRATEGIES, "MACHINE_ROOM", "CONFIG"])
    raise _invalid(f'"{strategy}" is not a valid strategy; expected one of {known}.')


def _invalid(text: str) -> BadInput:
    return BadInput(text, code="INVALID_ALLOCATION")


def _averagely(queues: list[str], clients: list[str], topic: str | None) -> Allocation:
    """Give each client a contiguous range of queues. The first clients share the remainder."""
    each, left_over = divmod(len(queues), len(clients))
    allocation, start = {}, 0
    for index, client in enumerate(clients):
        end = start + each + (1 if index < left_over else 0)
        allocation[client] = queues[start:end]
        start = end
    return allocation


def _by_circle(queues: list[str], clients: list[str], topic: str | None) -> Allocation:
    """Assign queues round-robin."""
    return {client: queues[index :: len(clients)] for index, client in enumerate(clients)}


def _by_consistent_hash(queues: list[str], clients: list[str], topic: str | None) -> Allocation:
    """Give each queue to the next virtual node on a hash ring, so that few queues move when the clients change."""
    if topic is None:
        raise _invalid("Strategy CONSISTENT_HASH has no topic to hash the queues with. Pass the topic name.")
    # On a hash collision the later client wins.
    ring = {_ring_hash(f"{client}-{node}"): client for client in clients for node in range(VIRTUAL_NODES)}
    node_hashes = sorted(ring)
    allocation: Allocation = {client: [] for client in clients}
    for queue in queues:
        broker, queue_id = _parts(queue)
        queue_hash = _ring_hash(f"MessageQueue [topic={topic}, brokerName={broker}, queueId={queue_id}]")
        node_hash = node_hashes[bisect_left(node_hashes, queue_hash) % len(node_hashes)]
        allocation[ring[node_hash]].append(queue)
    return allocation


def _ring_hash(key: str) -> int:
    digest = hashlib.md5(key.encode(), usedforsecurity=False).digest()
    return int.from_bytes(digest[:4], "big")


def _by_machine_room(
    queues: list[str], clients: list[str], rooms: Collection[str] | Mapping[str, str] | None
) -> Allocation:
    """Share the queues of brokers in the given data centres (rooms) evenly. The first clients get the remainder."""
    if rooms is None or isinstance(rooms, str | Mapping):
        raise _invalid(
            f"The rooms option is {rooms}, which is invalid for strategy MACHINE_ROOM; "
            'expected the rooms to read from, as a list of data centres such as ["room1", …].'
        )
    near = [queue for queue in queues if _room_in_name(queue) in rooms]
    each = len(near) // len(clients)
    left_over = near[each * len(clients) :]
    return {
        client: near[each * index : each * (index + 1)] + left_over[index : index + 1]
        for index, client in enumerate(clients)
    }


def _room_in_name(queue: str) -> str | None:
    broker, _ = _parts(queue)
    # RocketMQ uses Java's split, which drops trailing empty strings.
    parts = broker.rstrip("@").split("@")
    return parts[0] if len(parts) == 2 else None


def _nearby(
    share: Share,
    queues: list[str],
    clients: list[str],
    topic: str | None,
    rooms: Collection[str] | Mapping[str, str] | None,
) -> Allocation:
    """Allocate the queues of each data centre (room) to the clients there, or to all clients if it has none."""
    if not isinstance(rooms, Mapping):
        raise _invalid(
            f"The rooms option is {rooms}, which is invalid for strategy MACHINE_ROOM_NEARBY; "
            f"expected the room of every broker and client, {{name: room}}."
        )
    queues_in, clients_in = defaultdict(list), defaultdict(list)
    for queue in queues:
        queues_in[_room_of("broker", _parts(queue)[0], rooms)].append(queue)
    for client in clients:
        clients_in[_room_of("client", client, rooms)].append(client)

    allocation: Allocation = {client: [] for client in clients}
    # A client's own room comes first in its list, then the rooms without a client.
    for room in sorted(queues_in, key=lambda room: (room not in clients_in, _utf16_units(room))):
        shared = share(queues_in[room], clients_in.get(room, clients), topic)
        for client, given in shared.items():
            allocation[client] += given
    return allocation


def _room_of(kind: str, name: str, rooms: Mapping[str, str]) -> str:
    room = rooms.get(name)
    if not room:
        raise _invalid(
            f'The {kind} "{name}" has no room (data centre) assigned; add it to the rooms option, as {{"{name}": room}}.'
        )
    return room


def _parts(queue: str) -> tuple[str, int]:
    """Split "broker:id" into broker name and queue id. Raises BadInput for other text."""
    found = _QUEUE.fullmatch(queue)
    if found is None:
        raise _invalid(f'"{queue}" is not a valid queue; expected "broker:id", as in "broker-a:0".')
    return found[1], int(found[2])


def _queue_order(queue: str) -> tuple[bytes, int]:
    broker, queue_id = _parts(queue)
    return _utf16_units(broker), queue_id


def _utf16_units(name: str) -> bytes:
    return name.encode("utf-16-be")


def _check_names(kind: str, names: Collection[str]) -> None:
    for name, count in Counter(names).items():
        if count > 1 or not name:
            found = f'"{name}" {count} times' if name else "an empty one"
            raise _invalid(f"Each {kind} needs a unique, non-empty name; found {found}.")


# Each of these allocates every queue to exactly one client.
STRATEGIES: Mapping[str, Share] = {
    "AVG": _averagely,
    "AVG_BY_CIRCLE": _by_circle,
    "CONSISTENT_HASH": _by_consistent_hash,
}
NEARBY_STRATEGIES: Mapping[str, Share] = {
    "MACHINE_ROOM_NEARBY": _averagely,
    **{f"MACHINE_ROOM_NEARBY-{name}": share for name, share in STRATEGIES.items()},
}
