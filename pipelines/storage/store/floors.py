"""Read the `floors` table of import watermarks: the offsets up to which an imported broker had processed its log."""

import json
from collections.abc import Mapping

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.schemas import FLOORS

# Prefix of an import's append id. The imported byte range of the broker's log follows it.
IMPORT_PREFIX = "import:"
# Watermark at the end of the broker's log, in bytes. The other watermarks apply only to rows before it.
LOG_END_WATERMARK = "log"
# Watermark at the end of an exported log, in bytes. Due times before it were computed by commitlake and are trusted. Those
# of rows that a broker appended to the export are checked against the delay levels.
OF_AN_EXPORT = "export"
# Watermark `deleted:TOPIC`: the topic's rows before this physical offset predate its deletion on the broker.
DELETED_PREFIX = "deleted:"


def read_floors(snapshot: Snapshot) -> Mapping[str, int]:
    """Return the position that the imported broker had reached in each delay level and other internal queue, by name.

    The result is empty if the store was not imported.
    """
    return {row.follower: row.position for row in snapshot.rows(FLOORS)}


def deleted_topics(snapshot: Snapshot) -> dict[str, int]:
    """Return, for each topic that the imported broker deleted, the physical offset at which its deleted rows end."""
    return {
        name.removeprefix(DELETED_PREFIX): position
        for name, position in read_floors(snapshot).items()
        if name.startswith(DELETED_PREFIX)
    }


def in_deleted_queue(snapshot: Snapshot) -> Column:
    """Return a predicate for imported log rows whose topic the broker had deleted. They belong to no queue."""
    ends = deleted_topics(snapshot)
    if not ends:
        return F.lit(False)
    end = F.try_element_at(F.from_json(F.lit(json.dumps(ends)), "map<string,bigint>"), F.col("topic"))
    return F.coalesce(F.col("physical_offset") < end, F.lit(False))
