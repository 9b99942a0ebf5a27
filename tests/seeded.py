"""Write a store's first messages from the model, without Spark. tests/test_seeded.py compares the result with a real one."""

import json
import uuid
from bisect import bisect_right
from itertools import groupby
from operator import itemgetter
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
from deltalake import Schema

from commitlake.pipelines.storage.store.recent_versions import forget_versions
from commitlake.pipelines.times import system_time_ms
from tests.model.log import Log, Message, properties_string
from tests.stored import table_rows

HOST = "127.0.0.1:10911"
COLUMNS = {"topic", "queue_id", "body", "tags", "keys", "properties"}
# Other settings may change what a put or a dispatch does, or refuse it.
SETTINGS = {"mappedFileSizeCommitLog", "retryDelayLevel", "filterSupportUpload"}
NEW_TOPIC = {
    "read_queue_nums": 4, "write_queue_nums": 4, "perm": 6, "topic_filter_type": "SINGLE_TAG", "topic_sys_flag": 0,
    "order": False, "attributes": {},
}  # fmt: skip


def has_new_log(store):
    return not any(Path(store.uri, "commitlog").glob("segment=*"))


def seed(store, now_ms, *rows, dispatch=True):
    """Leave a new log as a put of a DataFrame and a dispatch would, except for `job_runs`. No job may be running.

    Each row is a plain message with a topic, a queue id and a text body. It may have tags, keys and properties.
    """
    settings = dict(map(tuple, table_rows(store, "store_settings")))
    assert settings.keys() <= SETTINGS
    commitlog = _Table(store, "commitlog")
    assert commitlog.transaction_version == -1, "only a new log can be seeded"
    log = Log(int(settings.get("mappedFileSizeCommitLog", 2**30)))
    for row in rows:
        log.append(_message(row, now_ms), now_ms)
    _create_topics(store, rows)
    last = log.records[-1].physical_offset
    planned = {"rows": len(rows), "first_offset": 0, "last_offset": last, "next_offset": log.next_offset}
    commitlog.commit(_log_rows(log), planned)
    if dispatch:
        _dispatch(store, log, commitlog)
    forget_versions()


def _message(row, now_ms):
    assert row.keys() <= COLUMNS
    own = row.get("properties", {})
    assert all(name.islower() and value.strip() for name, value in own.items()), "not modelled, or refused"
    assert 0 < len(row["body"]) < 10_000
    given = {"TAGS": row.get("tags"), "KEYS": row.get("keys"), **own, "UNIQ_KEY": uuid.uuid4().hex.upper()}
    properties = properties_string({name: value for name, value in given.items() if value})
    body = row["body"].encode()
    return Message(row["topic"], body, properties, row["queue_id"], born_timestamp=now_ms, born_host=HOST)


def _create_topics(store, rows):
    stored = {row.topic: row.asDict() for row in table_rows(store, "topics")}
    topics = {row["topic"]: {"topic": row["topic"], **NEW_TOPIC} for row in rows} | stored
    for row in rows:
        topic = topics[row["topic"]]
        assert row["topic"].isalnum()
        assert 0 <= row["queue_id"] < topic["write_queue_nums"]
        assert (topic["perm"], topic["attributes"]) == (NEW_TOPIC["perm"], {})
    if topics != stored:
        _Table(store, "topics").commit([topics[name] for name in sorted(topics)], overwrites=True)


def _log_rows(log):
    append_id = f"dataframe-{uuid.uuid4().hex}:0-{len(log.records)}"
    append = {"store_host": HOST, "append_seq": 0, "append_id": append_id}
    return [vars(record.message) | vars(record) | append for record in log.records]


def _dispatch(store, log, commitlog):
    def row(entry, **columns):
        segment = entry.physical_offset - entry.physical_offset % log.segment_bytes
        return vars(entry) | {"segment": segment, "append_seq": 0, **columns}

    queues = [
        row(entry, topic=topic, queue_id=queue_id)
        for (topic, queue_id), entries in sorted(log.queues().items())
        for entry in entries
    ]
    index = [
        row(entry, topic=topic, key=key) for (topic, key), entries in log.index().items() for entry in entries
    ]
    derived = {name: _Table(store, name) for name in ("claims", "consume_queue", "message_index", "parked")}
    versions_before = {name: table.version for name, table in derived.items()}
    no_offsets = dict.fromkeys(("first_offset", "last_offset", "next_offset"))
    derived["consume_queue"].commit(queues, {"rows": len(queues), **no_offsets})
    derived["message_index"].commit(sorted(index, key=itemgetter("key_hash", "physical_offset")))
    of_log = {
        "log_id": commitlog.id,
        "log_version": commitlog.version,
        "log_commit": commitlog.state["txnId"],
    }
    progress = [
        {"follower": name, "append_seq": 0, "table_id": table.id, "table_number": table.transaction_version}
        | {"table_version": versions_before[name], **of_log}
        for name, table in derived.items()
    ]
    assert not table_rows(store, "progress")
    _Table(store, "progress").commit(progress, overwrites=True)


class _Table:
    """Commits to a Delta table as Spark does. delta-rs writes no checksum file, so Spark would have to replay the log.

    Attributes:
        state: The latest checksum file, which lists the table's metadata, data files and transaction versions.
    """

    def __init__(self, store, name):
        self.name, self.path = name, Path(store.uri, name)
        self.version = max(int(file.stem) for file in self.path.glob("_delta_log/[0-9]*.json"))
        self.state = json.loads(self._log_file("crc").read_text())
        self.id = self.state["metadata"]["id"]

    @property
    def transaction_version(self):
        return max((txn["version"] for txn in self.state["setTransactions"]), default=-1)

    def commit(self, rows, planned=None, overwrites=False):
        """Add or replace rows. Without the transaction version, jobs would stop at the commit as a foreign change."""
        partitioned_by = self.state["metadata"]["partitionColumns"]
        partitions = groupby(rows, lambda row: {name: str(row[name]) for name in partitioned_by})
        added = [self._write(partition, list(its_rows)) for partition, its_rows in partitions]
        kept, removed = ([], self.state["allFiles"]) if overwrites else (self.state["allFiles"], [])
        now_ms, commit_id = system_time_ms(), str(uuid.uuid4())
        txn = {"appId": self.name, "version": self.transaction_version + 1, "lastUpdated": now_ms}
        info = {
            "timestamp": now_ms,
            "operation": "WRITE",
            "operationParameters": {"mode": "Overwrite" if overwrites else "Append"},
            "operationMetrics": {"numOutputRows": str(len(rows))},
            "userMetadata": str(uuid.uuid4()) + (f" {json.dumps(planned)}" if planned else ""),
            "engineInfo": "Apache-Spark",
            "txnId": commit_id,
        }
        actions = [{"commitInfo": info}, {"txn": txn}]
        actions += [{"add": file | {"dataChange": True}} for file in added]
        for file in removed:
            actions.append(
                {"remove": {"path": file["path"], "deletionTimestamp": now_ms, "dataChange": True}}
            )
        self.version += 1
        self._log_file("json").write_text("".join(json.dumps(action) + "\n" for action in actions))
        self.state |= {"txnId": commit_id, "setTransactions": [txn], **self._summary(kept + added)}
        self._log_file("crc").write_text(json.dumps(self.state) + "\n")

    def _write(self, partition, rows):
        """Write a data file, and return its action."""
        metadata = self.state["metadata"]
        fields = pa.schema(Schema.from_json(metadata["schemaString"]).to_arrow())
        table = pa.Table.from_pylist(
            rows, pa.schema(field for field in fields if field.name not in partition)
        )
        name = (
            "".join(f"{column}={value}/" for column, value in partition.items())
            + f"part-{uuid.uuid4()}.parquet"
        )
        (self.path / name).parent.mkdir(exist_ok=True)
        pq.write_table(table, self.path / name, compression="zstd", store_schema=False)
        indexed = metadata["configuration"].get("delta.dataSkippingStatsColumns")
        stats = _statistics(table.select(indexed.split(",")) if indexed else table)
        return {
            "path": name, "partitionValues": partition, "size": (self.path / name).stat().st_size,
            "modificationTime": system_time_ms(), "dataChange": False, "stats": json.dumps(stats),
        }  # fmt: skip

    def _summary(self, files):
        bins = self.state["fileSizeHistogram"]["sortedBinBoundaries"]
        counts, sizes = [0] * len(bins), [0] * len(bins)
        for file in files:
            counts[at := bisect_right(bins, file["size"]) - 1] += 1
            sizes[at] += file["size"]
        histogram = {"sortedBinBoundaries": bins, "fileCounts": counts, "totalBytes": sizes}
        return {
            "allFiles": files,
            "numFiles": len(files),
            "tableSizeBytes": sum(sizes),
            "fileSizeHistogram": histogram,
        }

    def _log_file(self, suffix):
        return self.path / "_delta_log" / f"{self.version:020}.{suffix}"


def _statistics(table):
    """Return a file's statistics, in which Delta truncates texts to 32 characters."""
    stats = {"numRecords": len(table), "minValues": {}, "maxValues": {}, "nullCount": {}}
    for name, values in table.to_pydict().items():
        stats["nullCount"][name] = values.count(None)
        if ordered := sorted(value for value in values if type(value) in (int, str)):
            least, greatest = ordered[0], ordered[-1]
            if isinstance(least, str):
                least, greatest = (
                    least[:32],
                    greatest if len(greatest) <= 32 else f"{greatest[:32]}\U0010ffff",
                )
            stats["minValues"][name], stats["maxValues"][name] = least, greatest
    return stats
