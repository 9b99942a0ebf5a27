"""The topics and settings by which a store accepts messages, as a drain publishes them in the inbox for the gateway.

It must not import Spark.
"""

import json
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import NamedTuple

from commitlake.pipelines.storage.rocketmq.settings import Settings

FORMAT = 1
PUBLISHED_SETTINGS = (
    "autoCreateTopicEnable", "brokerClusterName", "brokerName", "mappedFileSizeCommitLog",
    "maxMessageSize", "timerMaxDelaySec", "transactionCheckInterval", "transactionCheckMax", "transactionTimeOut",
)  # fmt: skip


class TopicRule(NamedTuple):
    """How a topic accepts messages.

    Attributes:
        write_queues: The number of queues among which producers choose.
        valid_queues: The number of queue ids that a put accepts, which includes the queues that are only read.
        violation: Why the topic accepts no messages.
    """

    write_queues: int
    valid_queues: int
    violation: str | None = None


@dataclass(frozen=True)
class StoreRules:
    """The rules of one store. The defaults are those of a new store.

    Attributes:
        new_topic: The rule of a topic that a put would create.
        violation: Why the whole store accepts no messages.
        lowest_priorities: For each topic with priorities, the queue of a message that has none.
    """

    settings: Settings = field(default_factory=Settings)
    topics: Mapping[str, TopicRule] = field(default_factory=dict)
    new_topic: TopicRule = TopicRule(4, 4)  # noqa: RUF009
    violation: str | None = None
    lowest_priorities: Mapping[str, int] = field(default_factory=dict)

    def encode(self) -> bytes:
        """Serialize the rules. Other settings are left out, because they may name hosts and paths."""
        settings = {name: self.settings.text(name) for name in PUBLISHED_SETTINGS}
        return json.dumps({**vars(self), "settings": settings, "format": FORMAT}, sort_keys=True).encode()

    @classmethod
    def decode(cls, content: bytes) -> StoreRules:
        """Parse published rules. Raises ValueError, LookupError, TypeError or BadInput if they are damaged or newer."""
        stored = json.loads(content)
        if stored["format"] != FORMAT:
            raise ValueError(f"it has format {stored['format']}, so upgrade the gateway")
        return cls(
            Settings.of({name: stored["settings"][name] for name in PUBLISHED_SETTINGS}),
            {name: TopicRule(*rule) for name, rule in dict(stored["topics"]).items()},
            TopicRule(*stored["new_topic"]),
            stored["violation"],
            dict(stored.get("lowest_priorities", {})),
        )
