"""Record whether a store mirrors a live broker. The setting `mirrorOf` names its directory, and is empty after `promote`."""

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.role import is_promoted_mirror, settings_now
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import STORE_SETTINGS

MIRROR_OF = "mirrorOf"
PROMOTED = ""


def expect_not_promoted(snapshot: Snapshot) -> None:
    """Raise BadInput for a promoted mirror, so that an import that is still scheduled cannot undo the cutover."""
    if is_promoted_mirror(snapshot):
        raise BadInput(
            f"The store at {snapshot.store.uri} was promoted and no longer follows a broker. Stop the scheduled import. If "
            f"you want to follow the broker again and nothing has been appended since the promotion, run "
            f"`commitlake settings unset {MIRROR_OF}`.",
            code="MIRROR_PROMOTED",
        )


def plan_mirror_of(snapshot: Snapshot, source: str) -> Plan:
    """Plan to make the store a mirror of a broker's directory, or to end that role if `source` is PROMOTED."""
    given = settings_now(snapshot).given
    if given.get(MIRROR_OF) == source:
        return Plan()
    expect_not_promoted(snapshot)
    return Plan((snapshot.replace(STORE_SETTINGS, sorted({**given, MIRROR_OF: source}.items())),))
