"""Give a local Delta table a long history without making its commits."""

import json
import os
import random
import time
import uuid
from pathlib import Path

from commitlake.pipelines.engine.spark_internals.delta_commits import checkpoint_file, commit_file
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
    began, interval = time.time() - days * 86_400, CHECKPOINT_INTERVAL
    for first in range(0, commits, interval):
        at = began + first * (days * 86_400 - 3_600) / commits
        for suffix, content in contents.items():
            (log / f"{first:020d}.{suffix}").write_bytes(content)
            os.utime(log / f"{first:020d}.{suffix}", (at, at))
        # Hard links save time and space. Hadoop ignores its own checksum file if that is empty.
        stem = f"{log}/{first:020d}"
        for version in range(first, min(first + interval, commits)):
            for suffix in ("json", "crc"):
                os.link(f"{stem}.crc", f"{log}/.{version:020d}.{suffix}.crc")
                if version > first:
                    os.link(f"{stem}.{suffix}", f"{log}/{version:020d}.{suffix}")
    forget_logs(spark)


def add_replaced_files(spark, table, count, days, per_compaction=500):
    """Add files that compactions have replaced in the last `days`. Return the size of the checkpoint that lists them."""
    log, now, noise = TableLog(spark, str(table)), time.time(), random.Random(0)
    version, partitions = log.update().version + 1, sorted(Path(table).glob("*=*"))
    directory = partitions[-1] if partitions else Path(table)
    values = dict([directory.name.split("=", 1)]) if partitions else {}
    with Path(table, "_delta_log", commit_file(version)).open("w") as commit:
        for first in range(0, count, per_compaction):
            at = now - days * 86_400 * (1 - first / count)
            files = [
                directory / f"part-00000-{uuid.uuid4()}.c000.zstd.parquet"
                for _ in range(min(per_compaction, count - first))
            ]
            files[0].touch()
            os.utime(files[0], (at, at))
            for file in files:
                if file != files[0]:
                    os.link(files[0], file)
                removed = {
                    "path": str(file.relative_to(table)),
                    "deletionTimestamp": int(at * 1_000),
                    "dataChange": False,
                    "extendedFileMetadata": True,
                    "partitionValues": values,
                    "size": noise.randrange(30_000, 60_000),
                }
                commit.write(json.dumps({"remove": removed}) + "\n")
    log.update().write_checkpoint()
    return Path(table, "_delta_log", checkpoint_file(version)).stat().st_size
