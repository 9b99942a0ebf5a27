"""Results add up over rounds by the rules on their fields."""

from dataclasses import replace

import pytest

from commitlake import (
    CycleResult,
    DeliverResult,
    DispatchResult,
    InboxResult,
    PublishResult,
    PutResult,
    ReplicateResult,
)

pytestmark = pytest.mark.quick

CYCLE = CycleResult(dispatch=DispatchResult(1, 2, 100), deliver=DeliverResult(1, 0, 5), rounds=1)


@pytest.mark.parametrize(
    ("earlier", "later", "total"),
    [
        (PutResult(2, 1, 3, None, 10, "A"), PutResult(4, 7, 2, 10, 30, "B"), PutResult(6, 1, 5, 10, 30, "B")),
        (ReplicateResult(1, 5, 3), ReplicateResult(2, 9, None), ReplicateResult(3, 9, 3)),
        (PublishResult(1, 0, 2, 1), PublishResult(1, 0, 2, 0), PublishResult(2, 0, 4, 0)),
        (PublishResult(1, 0, 2, 0, 3), PublishResult(0, 0, 2, 0, 3), PublishResult(1, 0, 2, 0, 3)),
        (
            replace(CYCLE, inbox=InboxResult(3, 1)),
            replace(CYCLE, deliver=DeliverResult(2, 0, None)),
            CycleResult(
                inbox=InboxResult(3, 1),
                dispatch=DispatchResult(2, 4, 100),
                deliver=DeliverResult(3, 0, None),
                rounds=2,
            ),
        ),
    ],
)
def test_counts_add_up_and_states_are_the_latest(earlier, later, total):
    assert earlier.followed_by(later) == total
