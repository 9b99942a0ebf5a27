"""Size the heap of a driver that keeps running.

By default, the parallel collector grows both generations until it takes 1% of the time, and never returns that memory,
although a job's rounds leave little behind. With a larger share of the time, it keeps the heap near the lower limits below,
and grows it only under a load such as a backlog.

Java 25 does not collect the old generation until that has reached its maximum size, so Spark asks for a full collection
every minute.
"""

import re
from collections.abc import Mapping

from commitlake.pipelines.engine.runtime.profiles import JAVA_OPTIONS

# Collections may take a thirteenth of the time, and the old generation has two to five times the size of its live objects.
# The last option lets Spark's collections shrink it.
_ADAPTIVE = "-XX:GCTimeRatio=12 -XX:MinHeapFreeRatio=50 -XX:MaxHeapFreeRatio=80 -XX:+UseAdaptiveSizePolicyWithSystemGC"
PERIODIC_GC = "spark.cleaner.periodicGC.interval"
# Without this limit, an idle job would shrink the young generation until it used the whole share.
MIN_YOUNG_MB = 256
# With any of these, the profile has decided.
_USERS_CHOICE = re.compile(
    r"-Xm[ns]|-Xm(in|ax)f|NewSize|NewRatio|HeapFreeRatio|GCTimeRatio|InitialHeapSize|InitialRAM"
)
_SIZE = re.compile(r"(\d+)([mgt]?)b?")
_UNIT_MB = {"": 1, "m": 1, "g": 1_024, "t": 1_024**2}


def small_heap_settings(settings: Mapping[str, str]) -> dict[str, str]:
    """Return the settings that keep the heap small. Empty if it is small anyway, or the profile sizes it."""
    options = settings.get(JAVA_OPTIONS, "")
    heap = _SIZE.fullmatch(settings.get("spark.driver.memory", "1g").strip().lower())
    if heap is None or "+UseParallelGC" not in options or _USERS_CHOICE.search(options):
        return {}
    if int(heap[1]) * _UNIT_MB[heap[2]] <= 3 * MIN_YOUNG_MB:
        return {}
    return {
        JAVA_OPTIONS: f"{options} -XX:NewSize={MIN_YOUNG_MB}m {_ADAPTIVE}",
        PERIODIC_GC: settings.get(PERIODIC_GC, "1min"),
    }
