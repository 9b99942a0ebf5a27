"""Append ids, which identify the put, import or job run that wrote a log row.

A put writes `BATCH_ID:from-to` with a half-open range of input rows. An import writes `import:from-to` with a byte range
of the broker's log. An archive writes each message's origin (rocketmq/upstream.py). Other jobs write their run id or a
name chosen by the user.
"""

import re

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.rocketmq.imported import IMPORT_PREFIX
from commitlake.pipelines.storage.store.row_filter import RowFilter, starts_with

# Prefix of the batch ids of trace messages. The rest of the id names the traced batch.
TRACE_PREFIX = "trace:"
# Prefix of the batch ids under which an inbox is drained. 32 hex digits follow.
INBOX_PREFIX = "inbox-"

_NAME = re.compile(r"[\w.:@/+-]{1,200}")
_RANGE = r"[0-9]+-[0-9]+"
_APPEND_ID = re.compile(rf".*:{_RANGE}", re.DOTALL)


def expect_batch_id(batch_id: str | None) -> None:
    """Raise BadInput if a user's batch id is malformed or has a prefix or suffix that is reserved for internal use."""
    if batch_id is None:
        return
    if not isinstance(batch_id, str):
        problem = "expected a string. In a stream, use foreachBatch(store.sink())"
    elif not _NAME.fullmatch(batch_id):
        problem = "expected 1 to 200 letters, digits and _ . : @ / + -"
    elif batch_id.startswith((IMPORT_PREFIX, TRACE_PREFIX)):
        problem = f"the prefixes {IMPORT_PREFIX} and {TRACE_PREFIX} are reserved. Choose another id"
    elif _APPEND_ID.fullmatch(batch_id):
        problem = "the suffix :NUMBER-NUMBER is reserved for the appends of a batch. Choose another id"
    else:
        return
    raise BadInput(f"--batch-id is {batch_id!r}; {problem}.", code="INVALID_BATCH_ID")


def near_batches(*batch_ids: str) -> RowFilter:
    """Match at least the log rows put under these batch ids, so that the files of other batches can be skipped."""
    return starts_with("append_id", *(f"{batch_id}:" for batch_id in batch_ids))


def is_put_by(batch_id: str) -> Column:
    """Match the log rows put under exactly this batch id: batch `a` does not match the rows of batch `a:b`."""
    append_id = F.col("append_id")
    rows = F.substring(append_id, len(batch_id) + 2, 2**31 - 1)
    # Delta can skip files by a range predicate, but not by a regular expression.
    is_near = (append_id >= f"{batch_id}:") & (append_id < f"{batch_id};")
    return is_near & rows.rlike(rf"\A{_RANGE}\z")
