"""The columns by which messages of unique topics are compared, and found in the key index."""

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.storage.dispatch.entries import key_hash
from commitlake.pipelines.storage.log.park import TIME_OF_DAY
from commitlake.pipelines.storage.rocketmq.names import HOLDING_TOPICS
from commitlake.pipelines.storage.rocketmq.properties import property_value, stored_property
from commitlake.pipelines.storage.rocketmq.record import java_hash


def key_columns(topic: Column, key: Column, word: Column) -> dict[str, Column]:
    """Build the columns that `find_records` needs in order to look up a key, whose `indexed_word` is `word`.

    `name` is `TOPIC+KEY`, as in a cancellation, and `name_hash` its hash. `word_hash` is the hash of one of the key's
    entries in the index, `index_hash` that entry's `key_hash`, and `index_hash_N` the same in each of HOLDING_TOPICS,
    because the index lists a waiting message under its system topic.
    """
    name = F.concat(topic, F.lit("+"), key)

    def index_hash(stored_topic: Column) -> Column:
        return key_hash(java_hash(F.concat(stored_topic, F.lit("#"), word)))

    return {
        "name": name,
        "name_hash": F.xxhash64(name),
        "word_hash": F.xxhash64(word),
        "index_hash": index_hash(topic),
        **{f"index_hash_{n}": index_hash(F.lit(each)) for n, each in enumerate(HOLDING_TOPICS)},
    }


def topic_and_key(name: Column) -> tuple[Column, Column]:
    """Split a `name`. A topic has no plus sign."""
    topic = F.substring_index(name, "+", 1)
    return topic, F.substr(name, F.length(topic) + 2)


def content_hash(plain_body: Column, properties: Column) -> Column:
    """Hash what a repeat must have in common with its original: the body, the tag and any absolute due time.

    The due time is the requested one, which a message keeps on delivery. A delay is left out, because it ends at another
    time on each attempt.
    """
    values = (property_value(properties, name) for name in ("TAGS", "TIMER_DELIVER_MS", TIME_OF_DAY))
    # xxhash64 skips nulls, so a missing value would let the next one take its place.
    return F.xxhash64(plain_body, *(F.coalesce(value, F.lit("")) for value in values))


def indexed_word(key: Column) -> Column:
    """The index splits a key at spaces. Any word finds the message, but one with a digit finds the fewest others."""
    numbered = F.get(F.regexp_extract_all(key, F.lit("[^ 0-9]*[0-9][^ ]*"), 0), 0)
    last = F.substring_index(F.trim(key), " ", -1)
    return (
        F.when(~key.contains(" "), key).when(last.rlike("[0-9]"), last).otherwise(F.coalesce(numbered, last))
    )


def real_topic() -> Column:
    """Return the topic to which a log row is addressed."""
    topic = F.col("topic")
    return F.when(topic.isin(*HOLDING_TOPICS), stored_property("REAL_TOPIC")).otherwise(topic)


def stored_name() -> Column:
    """Return the `name` of a log row."""
    return F.concat(real_topic(), F.lit("+"), stored_property("UNIQ_KEY"))
