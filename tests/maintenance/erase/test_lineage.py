"""Following links from erased messages to their other records."""

import zlib

from commitlake.pipelines.maintenance.erase.lineage import described, trace_links, with_copies
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.rocketmq.names import TRACE_TOPIC
from commitlake.schemas import COMMITLOG
from tests.harness import raw


def test_trace_is_found_after_its_message_has_expired(harness, spark):
    one = harness()
    trace = {"topic": TRACE_TOPIC, "body": zlib.compress(b"Pub"), "sys_flag": 1}
    _, wanted = one.append(*({**trace, "properties": raw(KEYS=key)} for key in ("other", "expired")))
    log = one.store.snapshot().read(COMMITLOG)
    links = trace_links(spark.createDataFrame([("expired",)], "unique_key string"))
    found = with_copies(log, RowSet.of(described(log.limit(0))), links)
    assert [row.physical_offset for row in found.rows.collect()] == [wanted.physical_offset]
