"""Give a local Delta table a long history without making its commits."""

import json
import os
import time
from pathlib import Path

from commitlake.pipelines.engine.spark_internals.delta_log import TableLog, forget_logs

CHECKPOINT_INTERVAL = 50


def age_table(spark, table, commits, days):
    """Renumber a table's history, and put `commits` empty commits of the last `days` before it.

    Each has as many files as a real one, and every 50th has a copy of the table's checkpoint, so that it can be read.
    """
    log, newest = Path(table, "_delta_log"), TableLog(spark, str(table)).update()
    newest.write_checkpoint()
    for name in sorted(os.listdir(log), key=lambda each: each.lstrip("."), reverse=True):
        if (number := name.lstrip(".")[:20]).isdigit():
            os.rename(log / name, log / name.replace(number, f"{int(number) + commits:020d}"))
    last = newest.version + commits
    (log / "._last_checkpoint.crc").unlink(missing_ok=True)
    (log / "_last_checkpoint").write_text(json.dumps({"version": last, "size": 1}))
    checkpoint = (log / f"{last:020d}.checkpoint.parquet").read_bytes()
    contents = {
        "checkpoint.parquet": checkpoint,
        "json": b'{"commitInfo":{"operation":"WRITE"}}\n',
        "crc": b"",
    }
    began = time.time() - days * 86_400
    for first in range(0, commits, CHECKPOINT_INTERVAL):
        at = began + first * (days * 86_400 - 3_600) / commits
        for suffix, content in contents.items():
            (log / f"{first:020d}.{suffix}").write_bytes(content)
            os.utime(log / f"{first:020d}.{suffix}", (at, at))
        # Hard links save time and space. Hadoop ignores its own checksum file if that is empty.
        stem = f"{log}/{first:020d}"
        for version in range(first, min(first + CHECKPOINT_INTERVAL, commits)):
            for suffix in ("json", "crc"):
                os.link(f"{stem}.crc", f"{log}/.{version:020d}.{suffix}.crc")
                if version > first:
                    os.link(f"{stem}.{suffix}", f"{log}/{version:020d}.{suffix}")
    forget_logs(spark)
