"""Coverage goals for the short runs, and the coverage of one run, measured on the model alone."""

from itertools import product

from tests.model.deployment import ORDERS, SYNCED, Deployment
from tests.model.generator import apply, scripted_steps
from tests.model.operations import OPERATIONS
from tests.model.operations.base import Operation

# Combinations that take more than two operations, or particular arguments. The operations note them as they occur.
SITUATIONS = {
    "messages expire upstream",
    "a message is retried",
    "a put repeats messages",
    "a drain repeats messages",
    "a repeat meets a promoted store",
    "a repeat follows an erasure",
    "a put with repeats is killed",
    "the write queues shrink",
    "a key with unread messages moves",
    "hidden messages count as lag",
    "a group reads queues that were hidden",
    "a redrive returns a message to its queue",
    "a redrive meets a key in two queues",
    "a group gets an order that was redriven to it alone",
    *(f"orders are cancelled {scope}" for scope in ("by key", "in one group", "in all groups")),
    *(
        f"a cancellation meets a {state} order"
        for state in ("stored", "waiting", "consumed", "dead_lettered", "redriven")
    ),
    *(f"a {reader} leaves out a cancelled order" for reader in ("group", "relay", "replay")),
    "a redrive leaves out a cancelled dead letter",
    *(
        f"a cancellation outlasts {event}"
        for event in ("its segment", "an erasure", "a restore", "a failover")
    ),
    "a group with lag is deleted",
    "a deleted group resumes",
    "a replay runs",
    "a relay runs",
    "a promoted store replays past its own copies",
    "an upsert meets a stale dead letter",
    "an upsert meets a stale archived dead letter",
    "an upsert meets a stale published copy",
    "an upsert meets a stale archived copy of an erased message",
    "an upsert meets a former master's stale copy without its original",
    *(f"the {name} target has a row with a bad value" for name in ("append", "upsert")),
    *(f"a wider schema fills in values of the {name} target" for name in ("append", "upsert")),
    "a row of an expired message keeps its NULL",
    "an upsert skips a message",
    "a wider schema adds rows to the upsert target",
    "a wider schema changes rows of an erased message",
    "an erasure takes other people's rows of a message with a bad value",
    "a rebuild keeps rows of expired messages",
    "a rebuild of the append target keeps rows of an erased message",
    "a rebuild of the upsert target keeps rows of an erased message",
    *(f"an erased message of {topic} comes back from a broker" for topic in (ORDERS, *SYNCED)),
    "an erasure finds rows of expired messages",
    "an erasure is repeated after a restore",
    "a shared message is erased before the take-over from a lost master",
    "maintain completes an erasure",
    "a purge deletes segments",
    "retention waits for a group",
    "retention appends a cancellation again",
    "a slave is created after messages have expired",
    "a promotion meets an unreplicated erasure",
    "a promotion copies the rest of the log",
    "a master is lost",
    "a former master loses records",
    "a target drops rows of lost messages",
    "an erasure follows the dropping of lost rows",
    "a take-over meets erased rows",
    "a take-over meets an expired remainder",
    *(
        f"a {source} feed {situation}"
        for source in ("Canal", "Debezium")
        for situation in (
            *(f"meets {kind}" for kind in ("an insert", "an update", "a key update", "a deletion")),
            "meets an added column",
            "changes a row of an expired message",
            "changes identical rows",
        )
    ),
    "a rebuild of the Canal feed keeps rows of an erased message",
    "a rebuild of the Canal feed keeps rows of expired messages",
    "a Canal feed follows a truncation",
    "a Canal feed that awaits a reload follows another log",
    "a request for a reload is withdrawn",
    "a Canal feed from another log keeps rows of messages that expired before their segment",
    "an inferred schema gains a field",
    "an inferred schema widens amount",
    "an inferred schema widens code",
    "an inferred schema widens rows of expired messages",
    "sync archives messages again",
    "sync completes an erasure",
    "sync takes over a lake with lost messages",
}


def share_state(one: type[Operation], other: type[Operation]) -> bool:
    """Return whether either operation writes state that the other uses."""
    return bool(one.writes & (other.reads | other.writes) or other.writes & one.reads)


def goals() -> set[str]:
    """Return the ordered pairs of operations that share state, a kill of each operation, and the situations."""
    pairs = {f"{a.name}, then {b.name}" for a, b in product(OPERATIONS, repeat=2) if share_state(a, b)}
    return pairs | {f"{each.name} is killed" for each in OPERATIONS if each.can_be_killed} | SITUATIONS


def coverage(seed: int, script: str) -> set[str]:
    """Return the goals that a run meets. The operations of a pair need not be adjacent."""
    model, earlier, met = Deployment(), set(), set()
    for step in scripted_steps(model, seed, script):
        apply(model, step)
        met |= {f"{name}, then {step.name}" for name in earlier}
        if step.kill is not None:
            met.add(f"{step.name} is killed")
        earlier.add(step.name)
    return met | model.situations
