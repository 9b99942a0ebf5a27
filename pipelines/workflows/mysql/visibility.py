"""Wait until a reader sees every transaction that Canal can have sent so far.

MySQL gives a transaction to Canal once it is in the binlog, which is before readers see it. A load that missed one would
never get it, because its message precedes the barrier.
"""

import time
from collections.abc import Callable

from commitlake.pipelines.engine.spark_internals.jvm import Py4JJavaError, innermost_text
from commitlake.pipelines.errors import StoreError

Query = Callable[[str], list[dict[str, str | None]]]

PATIENCE_SECONDS, POLL_SECONDS = 600.0, 0.2
# The time between the binlog and the storage engine's commit, without semi-synchronous replication.
COMMIT_SECONDS = 1.0
# A group of transactions passes three stages, so at most this many are in the binlog and not yet visible.
_PIPELINED_GROUPS = 3


def await_visibility(query: Query) -> None:
    """Raises StoreError if that takes longer than PATIENCE_SECONDS, or a replica's lag is unknown."""
    began = time.monotonic()
    prepared = _prepared(query)
    _await("the replica has not caught up", lambda: _lag_seconds(query) <= time.monotonic() - began)
    acknowledged = set[int]()

    def has_committed() -> bool:
        waiting, count = _semi_sync(query)
        acknowledged.add(count)
        return not waiting or len(acknowledged) > _PIPELINED_GROUPS

    _await("transactions are waiting for a semi-synchronous replica", has_committed)
    if prepared:
        _await("an XA transaction is still prepared", lambda: not prepared & _prepared(query))
    time.sleep(COMMIT_SECONDS)


def _await(obstacle: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + PATIENCE_SECONDS
    while not condition():
        if time.monotonic() > deadline:
            raise _not_ready(f"after {PATIENCE_SECONDS:.0f} seconds, {obstacle}")
        time.sleep(POLL_SECONDS)


def _not_ready(cause: str) -> StoreError:
    return StoreError(
        f"A read could miss changes that Canal has already sent, because {cause}.", code="DATABASE_NOT_READY"
    )


def _semi_sync(query: Query) -> tuple[int, int]:
    """Return the number of sessions that wait for a replica, and of the transactions that have done so."""
    status = {
        str(row["variable_name"]): row["value"] for row in query("SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync%'")
    }

    def total(*suffixes: str) -> int:
        return sum(int(value or 0) for name, value in status.items() if name.endswith(suffixes))

    return total("_wait_sessions"), total("_yes_tx", "_no_tx")


def _lag_seconds(query: Query) -> int:
    """Return a bound for the lag of a replica, or 0. A writable server whose replication is stopped has been promoted."""
    channels = _optional(query, "SHOW REPLICA STATUS", "SHOW SLAVE STATUS")
    lags = [row.get("seconds_behind_source", row.get("seconds_behind_master")) for row in channels or ()]
    if (channels is None or None in lags) and query("SELECT @@read_only AS value")[0]["value"] not in (
        "0",
        "OFF",
    ):
        raise _not_ready(
            "the server is read-only, and the account needs REPLICATION CLIENT to see its lag"
            if channels is None
            else "the server is a replica whose replication is stopped"
        )
    return max((int(each) + 1 for each in lags if each is not None), default=0)  # it is rounded down


def _prepared(query: Query) -> set[tuple[str | None, ...]]:
    """Return the XA transactions that are prepared, if the account may see them. Canal has sent their rows."""
    return {tuple(row.values()) for row in _optional(query, "XA RECOVER CONVERT XID", "XA RECOVER") or ()}


def _optional(query: Query, *spellings: str) -> list[dict[str, str | None]] | None:
    """Run a statement in the first spelling that the server knows. Return None if the account may not run it."""
    for sql in spellings:
        try:
            return query(sql)
        except Py4JJavaError as failure:
            text = innermost_text(failure)
            if "Access denied" in text or "XAER_RMERR" in text:
                return None
            if "SQL syntax" not in text or sql == spellings[-1]:
                raise
    return None
