"""Load the class of a subscription's class filter, and store the classes that groups upload."""

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.reading.filter.class_filters import (
    ClassFilter,
    UploadedClass,
    expect_uploads,
    load_class_filter,
)
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.small_tables import write_if_changed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import FILTER_CLASSES


def find_class_filter(snapshot: Snapshot, group: str, topic: str, expression: str) -> ClassFilter:
    """Load a subscription's filter: MODULE:NAME, or the class that the group uploaded for the topic.

    Raises:
        BadInput: If there is no such class, or if it was uploaded and uploads are disabled, as can happen after an import.
    """
    if ":" in expression:
        return load_class_filter("--filter", expression)
    uploaded = _uploaded(snapshot).get((topic, group))
    if uploaded is None or uploaded.class_name != expression:
        raise BadInput(
            f"Group {group} has not uploaded a class {expression!r} for topic {topic}. Name one as MODULE:NAME, or upload "
            "it with `subscribe --filter-class FILE:CLASS`.",
            code="USER_CODE_NOT_FOUND",
        )
    expect_uploads(snapshot.store.settings)
    return uploaded.load()


def plan_upload(snapshot: Snapshot, uploaded: UploadedClass) -> Plan:
    """Plan to store the source code of a filter class, replacing the group's previous one for the topic."""
    known = _uploaded(snapshot)
    after = {**known, (uploaded.topic, uploaded.group): uploaded}
    return Plan(write_if_changed(snapshot, FILTER_CLASSES, known, after))


def _uploaded(snapshot: Snapshot) -> dict[tuple[str, str], UploadedClass]:
    return {
        (row.topic, row.group): UploadedClass(*(row[name] for name in FILTER_CLASSES.names))
        for row in snapshot.rows(FILTER_CLASSES)
    }
