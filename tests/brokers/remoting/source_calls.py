"""Drive the `rocketmq` data source's readers as Spark does, without a session."""

import json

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

    def next_batch(self):
        self.offset = self.offset or self.reader.initialOffset()
        end = json.loads(json.dumps(self.reader.latestOffset(self.offset, self.reader.getDefaultReadLimit())))
        found = bodies(self.reader, self.reader.partitions(self.offset, end))
        self.offset = end
        return found
