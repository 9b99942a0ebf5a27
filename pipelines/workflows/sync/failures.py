"""Combine the failures of a round into one error."""

from collections.abc import Sequence

from commitlake.pipelines.brokers.remoting.errors import PartialFailureError, with_remedy
from commitlake.pipelines.errors import StoreError

_CAUSES_LISTED = 10


def round_failure(
    outage: StoreError | None, others: Sequence[tuple[str, StoreError]], result: object
) -> PartialFailureError:
    """List the cluster's failure, and the description and error of each other one. The first gives the code."""
    of_cluster = outage.causes if isinstance(outage, PartialFailureError) else [str(outage)] if outage else []
    causes = [*of_cluster, *(text for text, _ in others)]
    lines = [*causes[:_CAUSES_LISTED]]
    if len(causes) > _CAUSES_LISTED:
        lines.append(f"{len(causes) - _CAUSES_LISTED:,} more")
    lines = with_remedy(lines, outage.remedy if outage else None)
    message = "\n  ".join(["Several things failed:", *lines] if len(causes) > 1 else lines)
    first = outage or others[0][1]
    return PartialFailureError(message, code=first.code, result=result, causes=causes, remedy=first.remedy)
