"""Drive the `rocketmq` data source's readers as Spark does, without a session."""

import inspect
import json
import sys

from commitlake import RocketmqSource


def bodies(reader, partitions):
    return [
        body.decode()
        for each in partitions
        for batch in reader.read(each)
        for body in batch["body"].to_pylist()
    ]


def read(options):
    reader = RocketmqSource(options).reader(None)
    return bodies(reader, reader.partitions())


class Stream:
    """Makes Spark's calls in Spark's order. A new instance with the last `offset` is a restarted query."""

    def __init__(self, options, offset=None):
        self.reader, self.offset = RocketmqSource(options).streamReader(None), offset

    @property
    def knows_start(self):
        return bool(inspect.signature(self.reader.latestOffset).parameters)

    def next_batch(self):
        if self.knows_start:
            self.offset = self.offset or self.reader.initialOffset()
            end = self.reader.latestOffset(self.offset, self.reader.getDefaultReadLimit())
        else:
            end = self.reader.latestOffset()
        end = json.loads(json.dumps(end))
        found = bodies(self.reader, self.reader.partitions(self.offset or self.reader.initialOffset(), end))
        self.offset = end
        return found


def as_before_spark_4_2(monkeypatch):
    """Hide the API by which Spark tells a source where a micro-batch starts."""
    monkeypatch.delitem(sys.modules, "commitlake.pipelines.brokers.remoting.source_limit", raising=False)
    monkeypatch.setitem(sys.modules, "pyspark.sql.streaming.datasource", None)
