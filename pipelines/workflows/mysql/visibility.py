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
GRANT_ADVICE = "Grant the account REPLICATION CLIENT, or on MariaDB SLAVE MONITOR"
# Any account can read these. A count or ON shows that replication runs, or was set up since the server started.
_REPLICA_COUNTERS = (
    "'Slave_running', 'Slaves_running', 'Com_change_master', 'Com_slave_start', 'Com_start_slave', "
    "'Com_start_all_slaves', 'Com_replica_start'"
)
_BINLOG_NAMES = ("binlog", "mysql-bin", "mysql-bin-changelog")


def await_visibility(query: Query) -> None:
    """Raises StoreError if that takes longer than PATIENCE_SECONDS, or the server may be a replica whose lag is unknown."""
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


def _not_ready(cause: str, remedy: str = "") -> StoreError:
    return StoreError(
        f"A read could miss changes that Canal has already sent, because {cause}. {remedy}".rstrip(),
        code="DATABASE_NOT_READY",
    )


def _semi_sync(query: Query) -> tuple[int, int]:
    """Return the number of sessions that wait for a replica, and of the transactions that have done so."""
    status = {
        str(row["variable_name"]): row["value"] for row in query("SHOW GLOBAL STATUS LIKE 'Rpl_semi_sync%'")
    }

    def total(*suffixes: str) -> int:
        return sum(int(value or 0) for name, value in status.items() if name.endswith(suffixes))

    return total("_wait_sessions"), total("_yes_tx", "_no_tx")


def can_read_lag(query: Query) -> bool:
    """Return whether the account may see if the server is a replica. If not, only indirect signs can show that."""
    return _channels(query) is not None


def _channels(query: Query) -> list[dict[str, str | None]] | None:
    # Each server skips the other's comment. Without ALL, MariaDB leaves out the connections that have a name.
    return optional_rows(
        query, "SHOW /*M! ALL SLAVES STATUS */ /*!80022 REPLICA STATUS */", "SHOW SLAVE STATUS"
    )


def _lag_seconds(query: Query) -> int:
    """Return a bound for the lag of a replica, or 0."""
    channels = _channels(query)
    if channels is None and _seems_a_replica(query):
        raise _not_ready(
            "the server seems to be a replica, and the account may not see its lag", f"{GRANT_ADVICE}."
        )
    lags = [row.get("seconds_behind_source", row.get("seconds_behind_master")) for row in channels or ()]
    if None in lags:
        raise _not_ready(
            "the server is a replica whose replication is stopped",
            "Run START REPLICA there or, if it has been promoted, RESET REPLICA ALL.",
        )
    return max((int(each or 0) + 1 for each in lags), default=0)  # it is rounded down


def _seems_a_replica(query: Query) -> bool:
    """Look for the signs that need no privilege. A replica can be writable."""
    variables = {
        str(row["variable_name"]): row["value"] or ""
        for row in query(
            "SHOW GLOBAL VARIABLES WHERE variable_name IN "
            "('read_only', 'server_uuid', 'gtid_executed', 'gtid_slave_pos', 'log_bin_basename')"
        )
    }
    counters = query(f"SHOW GLOBAL STATUS WHERE variable_name IN ({_REPLICA_COUNTERS})")
    executed = variables.get("gtid_executed")
    if (
        variables["read_only"] != "OFF"
        or any(row["value"] not in ("0", "OFF") for row in counters)
        or (executed and variables["server_uuid"] not in executed)
        or variables.get("gtid_slave_pos")  # MariaDB's, which outlasts a restart
    ):
        return True
    # This is NULL unless the server is applying a binlog of that name. It returns at once, because the position has passed.
    own = variables.get("log_bin_basename", "").rpartition("/")[2]
    positions = (
        f"MASTER_POS_WAIT(X'{f'{name}.000000'.encode().hex()}', 0, 1)" for name in (own, *_BINLOG_NAMES)
    )
    try:
        return query(f"SELECT COALESCE({', '.join(positions)}) AS value")[0]["value"] is not None
    except Py4JJavaError as failure:
        if "channel" not in innermost_text(failure):  # it has several sources
            raise
        return True


def _prepared(query: Query) -> set[tuple[str | None, ...]]:
    """Return the XA transactions that are prepared, if the account may see them. Canal has sent their rows."""
    return {tuple(row.values()) for row in optional_rows(query, "XA RECOVER CONVERT XID", "XA RECOVER") or ()}


def optional_rows(query: Query, *spellings: str) -> list[dict[str, str | None]] | None:
    """Run a statement in the first spelling that the server knows. Return None if the account may not run it."""
    for sql in spellings:
        try:
            return query(sql)
        except Py4JJavaError as failure:
            text = innermost_text(failure)
            if "Access denied" in text or "command denied" in text or "XAER_RMERR" in text:
                return None
            if "SQL syntax" not in text or sql == spellings[-1]:
                raise
    return None
