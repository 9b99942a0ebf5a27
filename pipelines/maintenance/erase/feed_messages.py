"""Split the erased messages of Canal feeds, which can each hold the rows of many people.

The predicate is evaluated on copies of a message that have one row each. The remainder is a Canal message with the others.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.formats.reader import IMAGE
from commitlake.pipelines.lake.feeds.model.feed_state import LOADS_TOPIC, FeedState
from commitlake.pipelines.lake.feeds.request import matching_topics
from commitlake.pipelines.lake.targets.feed_directory import open_feed
from commitlake.pipelines.lake.targets.registry import all_registrations, masters_targets
from commitlake.pipelines.maintenance.erase.predicate import ROW_ID, Predicate
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.snapshot import Snapshot

# Stands for a Canal feed among the arrays that a topic's targets explode. No field has this name.
CANAL_ROWS = "canal rows"

# In Canal's own order. `sql` is left out, because it can quote every row of the statement.
_MESSAGE = (
    f"data array<{IMAGE}>, database string, es bigint, gtid string, id bigint, isDdl boolean, mysqlType {IMAGE}, "
    f"old array<{IMAGE}>, pkNames array<string>, sqlType map<string,int>, table string, ts bigint, type string"
)
_PARSED, _CHOSEN, _SELECTED = "_commitlake_parsed", "_commitlake_chosen", "_commitlake_selected"
_NOBODY = -1


def canal_topics(stores: Sequence[Snapshot], candidates: DataFrame) -> set[str]:
    """Return the topics of the stores' Canal feeds, including those that a store may yet take over or add to a feed.

    A feed is unknown if it cannot be opened now, or a former master created it after it was last replicated. If there
    may be one, any topic counts that has a Canal message with several rows among the `candidates`.
    """
    topics, has_unknown = set[str](), len(read_epochs(stores[0])) > 1
    for uri in {uri for each in stores for uri in (*all_registrations(each), *masters_targets(each))}:
        try:
            feed = open_feed(stores[0].store.spark, uri)
        except Exception:  # the erasure reports it when it cannot delete from the feed
            feed, has_unknown = None, True
        if feed is not None and feed.definition is not None and feed.definition.changes == "canal":
            topics |= {*feed.topics, *matching_topics(stores[0], FeedState.of(feed).topic_patterns)}
    if has_unknown:
        parsed = F.from_json("body_text", _MESSAGE)
        shared = candidates.where(parsed["mysqlType"].isNotNull() & (F.size(parsed["data"]) > 1))
        topics |= {row.topic for row in shared.select("topic").distinct().collect()}  # one row per topic
    return topics


def expect_no_snapshots(snapshot: Snapshot, topic: str | None) -> None:
    """Raise BadInput for the typed view of a feed's topic if the feed also has snapshots, which that view lacks."""
    if topic is not None and any(
        {topic, LOADS_TOPIC} <= {*each.topics} for each in all_registrations(snapshot).values()
    ):
        raise BadInput(
            f"--topic {topic} would miss the rows that `sync --snapshot` has loaded into {LOADS_TOPIC}. Leave out --topic, "
            """and select by content, as in --where "contains(body_text, 'ann@example.com')".""",
            code="CONFLICTING_OPTIONS",
        )


def split_canal_messages(messages: DataFrame, predicate: Predicate) -> DataFrame:
    """Remove the rows that the predicate selects from messages with `payload`.

    Returns:
        For each message with several rows, the columns of `messages` with its remainder as the body, `is_shared`, and
        `is_undecided` if the predicate selects the message as a whole.
    """
    parsed = messages.withColumn(_PARSED, F.from_json("body_text", _MESSAGE))
    size = F.size(F.col(_PARSED)["data"])
    several = (
        parsed.where(size > 1).dropDuplicates(list(IDENTITY)).localCheckpoint()
    )  # a slave may have it too

    def matching(rows: DataFrame, positions: Column, label: Column) -> DataFrame:
        copies = _with_rows(rows, positions).withColumn(ROW_ID, F.struct(*IDENTITY, label.alias(_CHOSEN)))
        return predicate.matches(copies.select(*messages.columns, ROW_ID))

    chosen = F.col(_CHOSEN)
    probes = several.withColumn(_CHOSEN, F.explode(F.sequence(F.lit(_NOBODY), size - 1)))
    found = (
        matching(probes, F.array(chosen), chosen)
        .groupBy(*IDENTITY)
        .agg(F.collect_set(chosen).alias(_SELECTED))
    )
    judged = several.join(found, list(IDENTITY), "left").localCheckpoint()
    others = F.array_except(F.sequence(F.lit(0), size - 1), _SELECTED)
    by_row = F.coalesce(~F.array_contains(_SELECTED, _NOBODY), F.lit(False))
    still = matching(judged.where(by_row & (F.size(others) > 0)), others, F.lit(0))
    is_shared = by_row & (F.size(others) > 0) & chosen.isNull()
    return _with_rows(judged.join(still, list(IDENTITY), "left"), others).select(
        *messages.columns,
        is_shared.alias("is_shared"),
        (~is_shared & ~(by_row & (F.size(others) == 0))).alias("is_undecided"),
    )


def _with_rows(messages: DataFrame, positions: Column) -> DataFrame:
    """Keep the rows at some positions. A position of -1 gives NULL, which unlike no row does not make `data[0]` fail."""

    def chosen(name: str) -> Column:
        rows = F.col(_PARSED)[name]
        return F.when(rows.isNotNull(), F.transform(positions, lambda position: F.get(rows, position)))

    text = F.to_json(F.col(_PARSED).withField("data", chosen("data")).withField("old", chosen("old")))
    return messages.withColumns(
        {"body_text": text, "body": text.cast("binary"), "payload": text.cast("binary")}
    )
