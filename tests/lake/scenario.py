"""A store with one topic and one target, and the target as other engines read it."""

import json
from pathlib import Path

import duckdb
import polars
from deltalake import DeltaTable

from commitlake import Store
from commitlake.jobs.launch.run import Run
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.retention.topics import expire_topics
from tests.harness import START_MS, apply_retention

TOPIC = "Orders"
DAY_MS = 86_400_000


class Scenario:
    def __init__(self, harness, schema=None, to=None, topic=TOPIC):
        self.harness, self.store, self.topic = harness, harness.store, topic
        self.to = to or str(harness.directory / "target")
        if schema is not None:
            self.record(schema)

    @property
    def api(self):
        return Store(self.store.spark, self.store.uri)

    @property
    def context(self):
        return Run(job="materialize", store_uri=self.store.uri, quiet=True)

    @property
    def target(self):
        return Target(self.store.spark, self.to)

    def record(self, schema):
        file = self.harness.directory / "schema.ddl"
        file.write_text(schema)
        self.harness.job("topics", START_MS, "body-schema", self.topic, "--format", "json", "--schema", file)

    def append(self, *bodies, **columns):
        """Append JSON bodies, or bytes, directly to the first segment of the log."""
        encoded = [body if isinstance(body, bytes) else json.dumps(body).encode() for body in bodies]
        return self.harness.append(*({"topic": self.topic, "body": body, **columns} for body in encoded))

    def put(self, *bodies, now=START_MS, **columns):
        return self.harness.put(
            now, *({"topic": self.topic, "body": json.dumps(body), **columns} for body in bodies)
        )

    def run(self, *arguments):
        own = {"--topic": self.topic, "--to": self.to}
        defaults = (word for option in own.items() if option[0] not in arguments for word in option)
        return self.harness.run("materialize", START_MS, *defaults, *arguments)

    def materialize(self, *arguments):
        run = self.run(*arguments)
        assert run.exit_status == 0, run.stderr
        return run.result

    def error(self, *arguments):
        return self.run(*arguments).result.get("error_code")

    def values(self, *columns):
        """Read columns with delta-rs, in log order. One column gives a flat list."""
        rows = sorted(read_with_delta_rs(self.to), key=lambda row: (row["message_offset"], repr(row)))
        found = [tuple(row[name] for name in columns) for row in rows]
        return [row[0] for row in found] if len(columns) == 1 else found

    def state(self, key, value):
        pairs = self.values(key, value)
        assert len(pairs) == len(dict(pairs))
        return dict(pairs)

    def data_files(self):
        return {str(path) for path in Path(self.to).rglob("*.parquet") if "_delta_log" not in path.parts}


def expire_segments(harness, now_ms, hours=1):
    """Return the number of segments that a retention of these hours deletes."""
    return apply_retention(harness.store.uri, now_ms, hours).segments


def expire_messages(harness, now_ms):
    """Apply only the per-topic expiry of `maintain`. Returns the messages expired."""
    run = Run("maintain", harness.store.uri, now_ms, quiet=True)
    with run.at_end:
        return expire_topics(run, dry_run=False).messages


def read_with_delta_rs(path):
    return DeltaTable(path).to_pyarrow_table().to_pylist(maps_as_pydicts="strict")


def read_with_polars(path):
    return polars.read_delta(path).to_dicts()


def read_with_duckdb(path):
    """DuckDB downloads its own Delta extension on first use, so it gets the list of files from delta-rs."""
    rows = duckdb.read_parquet(DeltaTable(path).file_uris(), hive_partitioning=True, union_by_name=True)
    return rows.to_arrow_table().to_pylist(maps_as_pydicts="strict")


READERS = (read_with_delta_rs, read_with_polars, read_with_duckdb)
