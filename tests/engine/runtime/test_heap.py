"""A driver that keeps running has a small heap, unless its profile decides otherwise."""

import pytest

from commitlake.pipelines.engine.runtime.heap import PERIODIC_GC, small_heap_settings
from commitlake.pipelines.engine.runtime.profiles import JAVA_OPTIONS

SMALL_HEAP = {
    JAVA_OPTIONS: "-XX:+UseParallelGC -XX:NewSize=256m -XX:GCTimeRatio=12 -XX:MinHeapFreeRatio=50 "
    "-XX:MaxHeapFreeRatio=80 -XX:+UseAdaptiveSizePolicyWithSystemGC",
    "spark.cleaner.periodicGC.interval": "1min",
}


@pytest.mark.parametrize(
    ("memory", "options", "expected"),
    [
        ("4g", "-XX:+UseParallelGC", SMALL_HEAP),
        ("4096m", "-XX:+UseParallelGC", SMALL_HEAP),
        ("512m", "-XX:+UseParallelGC", {}),
        ("4g", "-XX:+UseParallelGC -XX:MinHeapFreeRatio=80", {}),
        ("4g", "-XX:+UseParallelGC -XX:GCTimeRatio=99", {}),
        ("4g", "-XX:+UseParallelGC -Xmn1g", {}),
        ("4g", "-XX:+UseParallelGC -XX:NewRatio=1", {}),
        ("4g", "-XX:+UseG1GC", {}),
    ],
)
def test_heap_is_small_unless_the_profile_decides(memory, options, expected):
    assert small_heap_settings({"spark.driver.memory": memory, JAVA_OPTIONS: options}) == expected


def test_profile_keeps_its_own_interval():
    profile = {"spark.driver.memory": "4g", JAVA_OPTIONS: "-XX:+UseParallelGC", PERIODIC_GC: "10min"}
    assert small_heap_settings(profile)[PERIODIC_GC] == "10min"
