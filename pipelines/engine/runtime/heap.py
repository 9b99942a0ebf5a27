"""Size the heap of a driver that keeps running.

The parallel collector grows both generations to collect less often, and never returns that memory, although a job's rounds
leave little behind. A small young generation is collected more often, which costs little because almost nothing in it
survives. The old generation follows the size of its live objects.
"""

import re
from collections.abc import Mapping

from commitlake.pipelines.engine.runtime.profiles import JAVA_OPTIONS

# Each core allocates, so the size follows their number.
MIN_YOUNG_MB, YOUNG_MB_PER_CORE = 256, 128
# The default of Java's other collectors. The parallel collector's is 100.
MAX_FREE_PERCENT = 70
# With any of these, the profile has decided.
_USERS_CHOICE = re.compile(r"-Xm[ns]|-Xm(in|ax)f|NewSize|NewRatio|HeapFreeRatio|InitialHeapSize|InitialRAM")
_SIZE = re.compile(r"(\d+)([mgt]?)b?")
_UNIT_MB = {"": 1, "m": 1, "g": 1_024, "t": 1_024**2}


def small_heap_options(settings: Mapping[str, str], cores: int) -> str:
    """Return the Java options that keep the heap small. Empty if the profile sizes the generations itself.

    >>> small_heap_options({"spark.driver.memory": "4g", JAVA_OPTIONS: "-XX:+UseParallelGC"}, cores=2)
    '-XX:MaxHeapFreeRatio=70 -XX:MaxNewSize=256m'
    """
    options = settings.get(JAVA_OPTIONS, "")
    heap = _SIZE.fullmatch(settings.get("spark.driver.memory", "1g").strip().lower())
    if heap is None or "+UseParallelGC" not in options or _USERS_CHOICE.search(options):
        return ""
    young_mb = max(MIN_YOUNG_MB, YOUNG_MB_PER_CORE * cores)
    is_smaller = 3 * young_mb < int(heap[1]) * _UNIT_MB[heap[2]]
    return f"-XX:MaxHeapFreeRatio={MAX_FREE_PERCENT}" + (f" -XX:MaxNewSize={young_mb}m" if is_smaller else "")
