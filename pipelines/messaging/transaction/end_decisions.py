"""Decide which commit and rollback requests are applied, which are ignored as repeats, and which are refused."""

from typing import NamedTuple

import numpy as np
import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.messaging.transaction.halves import ROLLBACK

_TOO_LATE = (
    "its CHECK_IMMUNITY_TIME_IN_SECONDS has passed, so only check_transactions (with --checker or --outcomes) can "
    "commit or roll it back"
)
_TOO_EARLY = "a put is running the local transactions of its batch, so it cannot be rolled back until that put has ended"

DECIDED = pa.schema(
    dict.fromkeys(("request", "source_offset", "asked_offset", "newest"), pa.int64())
    | dict.fromkeys(("wanted", "unique_key", "reason"), pa.string())
)


class EndDecisions(NamedTuple):
    """The requests to apply, and the refused ones with their `reason`. Both are in the order of `request`."""

    todo: pa.Table
    refused: pa.Table


def decide_ends(requests: pa.Table) -> EndDecisions:
    """Decide each request. If several refer to one open transaction, the first valid one ends it.

    Args:
        requests: Has the position `request`, the `wanted` end, and the `violation` of an invalid request. Its transaction
            is identified by `origin`, and has `settled_as` (null while it is open), `is_late` (its immunity has passed)
            and `is_locked` (a put may be running its local transaction).
    """
    rows = requests.sort_by("request")
    wanted, is_open = rows["wanted"], rows["settled_as"].is_null()
    # Only an open transaction can be ended too late. Repeating a request that was in time must stay a no-op.
    is_late = pc.and_(is_open, rows["is_late"])
    is_early = pc.and_(pc.and_(is_open, rows["is_locked"]), pc.equal(wanted, ROLLBACK))
    violation = pc.coalesce(
        rows["violation"], pc.if_else(is_late, _TOO_LATE, None), pc.if_else(is_early, _TOO_EARLY, None)
    )
    origins = pc.if_else(violation.is_null(), rows["origin"], None).combine_chunks()
    first = pc.index_in(origins, origins, skip_nulls=True)
    ended = pc.coalesce(rows["settled_as"], wanted.take(first)).cast(pa.string())
    contradiction = pc.binary_join_element_wise("it already ended with a ", ended, "")
    reason = pc.coalesce(violation, pc.if_else(pc.not_equal(ended, wanted), contradiction, None))
    is_first = pc.equal(first, np.arange(rows.num_rows))
    return EndDecisions(
        rows.filter(pc.and_(is_open, is_first)),
        rows.append_column("reason", reason).filter(reason.is_valid()),
    )


def decided_rows(requests: pa.Table) -> pa.Table:
    """Return both results of `decide_ends` as DECIDED, for `applyInArrow`. A request to apply has no `reason`."""
    both = pa.concat_tables(decide_ends(requests), promote_options="default")
    return both.select(DECIDED.names).cast(DECIDED)
