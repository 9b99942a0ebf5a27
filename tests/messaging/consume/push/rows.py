"""Pulled messages for tests without Spark."""

import pyarrow as pa

from commitlake.pipelines.messaging.consume.queues import QUEUE_COLUMNS
from commitlake.pipelines.storage.log.message import STORED


def pulled(offsets, bodies=None, size_bytes=10):
    return pa.RecordBatch.from_pylist(
        [
            {name: 0 for name in STORED if name not in QUEUE_COLUMNS}
            | {"queue_offset": offset, "physical_offset": offset, "size_bytes": size_bytes}
            | {"stored_body": body.encode(), "stored_properties": f"UNIQ_KEY\x01key-{offset}\x02"}
            for offset, body in zip(offsets, bodies or map(str, offsets), strict=True)
        ]
    )
