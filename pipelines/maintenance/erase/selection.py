"""Evaluate the predicate of an erasure over the log, the truncated records and the rejected input rows."""

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, replace
from functools import reduce

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.targets.remainders import remainder_messages, valid_remainders
from commitlake.pipelines.maintenance.erase.feed_messages import CANAL_ROWS, canal_topics
from commitlake.pipelines.maintenance.erase.leftovers import (
    LeftoverSearch,
    MatchingRows,
    has_early_expiry,
    has_expired_messages,
)
from commitlake.pipelines.maintenance.erase.lineage import described, trace_links, with_copies
from commitlake.pipelines.maintenance.erase.predicate import ROW_ID, Predicate, content_only
from commitlake.pipelines.maintenance.erase.records import IS_HIT, is_bookkeeping
from commitlake.pipelines.maintenance.erase.requests import (
    can_cancel_later_message,
    quoting_requests,
    with_spent_requests,
)
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.maintenance.erase.scrubs import with_superseded
from commitlake.pipelines.maintenance.erase.shared import SharedMessages, exploded_by_topic, find_shared
from commitlake.pipelines.maintenance.erase.source_tables import with_table_links
from commitlake.pipelines.storage.dispatch.entries import message_index_entries
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import unique_windows
from commitlake.pipelines.storage.rocketmq.record import property_pair, property_pairs
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_TEXT, has_content
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets, read_unverified_log_offsets
from commitlake.pipelines.storage.store.progress import followed_rows, last_derived_append
from commitlake.pipelines.storage.store.replicas import has_followed
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.bodies import with_payload
from commitlake.pipelines.storage.views.read import ViewReader, as_messages
from commitlake.pipelines.storage.views.read_only_sql import sql_errors
from commitlake.schemas import COMMITLOG, CUT_ROWS, ERASURES, MESSAGE_INDEX, REJECTED_MESSAGES

# A shorter key could equal an unrelated value in a rejected row, such as an amount.
MIN_SEARCHED_KEY_CHARS = 6
REJECTED_KEY = ("batch_id", "arrival")

_INPUT_ROW = (
    "topic string, body string, body_base64 string, tags string, keys string, unique_key string, "
    "properties map<string,string>, properties_raw string"
)
_WORD_SEPARATORS = r"""[\s\p{Cntrl}"',;|=\\\[\]{}()]+"""


@dataclass(frozen=True)
class Selection:
    """The rows that an erasure removes.

    Attributes:
        matched: The number of log rows that the predicate selected.
        log: Those rows with their copies, traces and spent requests to cancel, as `described` returns them.
        cut_rows: Truncated records of the store and its slaves, in the same form. None if there are no such records.
        rejected: The `batch_id` and `arrival` of rejected input rows. None if there are no such rows.
        materialized: The `topic` and `physical_offset` of matching messages that have expired in a store but not in its
            materialized tables. None if no such table was searched.
        single_rows: The matching rows of expired messages in tables that have several rows per message.
        shared: The records of `log` that also hold other people's rows.
        pending_requests: The requests that quote an erased key and stay, because they can still cancel a later message.
    """

    matched: int
    log: RowSet
    cut_rows: DataFrame | None
    rejected: DataFrame | None
    materialized: DataFrame | None
    single_rows: Sequence[MatchingRows]
    shared: SharedMessages
    pending_requests: RowSet | None

    def count_expired(self) -> int:
        """Count the expired messages of which materialized tables lose rows."""
        frames = [each.messages for each in self.single_rows]
        frames += [] if self.materialized is None else [self.materialized]
        return reduce(DataFrame.unionByName, frames).distinct().count() if frames else 0


def select(
    snapshot: Snapshot,
    predicate: Predicate,
    slaves: Sequence[Snapshot],
    expired_where: Mapping[str, str],
    now_ms: int,
) -> Selection:
    """Find what the predicate selects in a master and its slaves.

    A slave may keep messages longer than its master. If it was once a master, it has truncated and rejected rows of its own.

    Raises:
        BadInput: If the predicate is invalid or fails on a row.
        StoreError: If data of expired messages needs a predicate in `expired_where`, or a body cannot be searched.
    """
    stores = (snapshot, *slaves)
    leftovers = LeftoverSearch.parse(stores, predicate, expired_where)
    snapshot.version(MESSAGE_INDEX)  # pinned first, so that it is never ahead of the log
    searched = [snapshot, *(each for each in slaves if _has_older_messages(each, snapshot))]
    log = reduce(DataFrame.unionByName, (each.read(COMMITLOG) for each in searched))
    with sql_errors():
        messages = reduce(
            DataFrame.unionByName, (ViewReader(each).with_payload("messages") for each in searched)
        )
        expired = leftovers.run(messages)
        materialized, traced, exploded = expired.messages, expired.traced, exploded_by_topic(stores)
        matches = RowSet.of(predicate.matching_records(messages, *IDENTITY).distinct())
        records = described(matches.among(log, IDENTITY).where(has_content() & ~is_bookkeeping()))
        seeds = RowSet.of(records.dropDuplicates(list(IDENTITY)))
        found = with_copies(log, seeds, None if traced is None else trace_links(traced))
        found = RowSet.of(found.rows.where(~F.col("is_erased")))
        unclaimed = found.among(messages, IDENTITY).where(~F.col("topic").isin(*exploded))
        of_canal = canal_topics(stores, unclaimed)
        exploded |= {topic: {CANAL_ROWS} for topic in of_canal}
        if exploded and has_early_expiry(snapshot):
            # The original of a matching copy may have expired. Listing it would take the rows of other people too.
            intact = found.among(log, IDENTITY).where(has_content()).select(*IDENTITY)
            blank = found.rows.where(F.col("topic").isin(*exploded)).join(intact, list(IDENTITY), "left_anti")
            materialized = [*materialized, blank.select("topic", "physical_offset")]
            found = RowSet.of(found.rows.join(blank.select(*IDENTITY), list(IDENTITY), "left_anti"))
        matched, earlier = seeds.count, None
        if (remainders := _searched_remainders(stores, predicate)) is not None:
            further = RowSet.of(found.without(described(remainders.where("is_match"))))
            matched, found = matched + further.count, RowSet.of(found.rows.unionByName(further.rows))
            earlier = found.among(remainders, IDENTITY)
        truncated = _union([_cut_rows(each, predicate) for each in stores if has_cut_rows(each)])
        named = found if truncated is None else RowSet.of(found.rows.unionByName(truncated))
        pending = None
        if named.count:
            is_pending = can_cancel_later_message(unique_windows(read_topics(snapshot)), now_ms)
            if (requests := quoting_requests(log, named, is_pending)).count:
                found = RowSet.of(with_spent_requests(found.rows, log, requests))
                pending = RowSet.of(requests.rows.where("is_pending").distinct())
            if truncated is not None:
                cut = reduce(
                    DataFrame.unionByName, (each.read(CUT_ROWS) for each in stores if has_cut_rows(each))
                )
                requests = quoting_requests(cut, named, F.lit(False))
                truncated = with_spent_requests(truncated, cut, requests).localCheckpoint()
        rejected = [each.read(REJECTED_MESSAGES) for each in stores if not each.is_empty(REJECTED_MESSAGES)]
        return Selection(
            matched,
            with_table_links(found, messages, of_canal),
            truncated,
            _union([_rejected(snapshot, rows, predicate, found) for rows in rejected]),
            _union(materialized),
            expired.rows,
            find_shared(snapshot, predicate, exploded, found, log, messages, earlier),
            pending,
        )


def _searched_remainders(stores: Sequence[Snapshot], predicate: Predicate) -> DataFrame | None:
    """Return the remainders that have not expired, with the column `is_match`. A slave may keep them longer."""
    master, frames = stores[0], [rows for each in stores if (rows := valid_remainders(each)) is not None]
    if not frames:
        return None
    stored = reduce(DataFrame.unionByName, frames).where(F.col("body").isNotNull())
    current = with_superseded(stored, master.read(ERASURES)).where(~F.col(IS_HIT)).drop(IS_HIT)
    rows = current.dropDuplicates(list(IDENTITY)).localCheckpoint()
    matches = replace(predicate, reads_remainders=True).matching_records(remainder_messages(rows), *IDENTITY)
    flagged = rows.join(matches.distinct().withColumn("is_match", F.lit(True)), list(IDENTITY), "left")
    return flagged.fillna({"is_match": False}).localCheckpoint()


def slaves_may_differ(master: Snapshot) -> bool:
    """Return whether a slave may hold messages that its master does not, because of retention or a failover."""
    return has_expired_messages(master) or len(read_epochs(master)) > 1


def _has_older_messages(slave: Snapshot, master: Snapshot) -> bool:
    """Return whether a slave, whose log is known to be a part of the master's, keeps messages that have expired there."""
    own, masters = read_unverified_log_offsets(slave), read_log_offsets(master)
    return has_followed(slave, master.store.uri) and (
        own.min_offset < masters.min_offset
        or has_early_expiry(master)
        or any(
            start < masters.min_queue_offsets.get(queue, 0) for queue, start in own.min_queue_offsets.items()
        )
    )


def has_cut_rows(snapshot: Snapshot) -> bool:
    """Return whether the store may hold truncated records. The first format had no table for them."""
    return snapshot.store.delta(CUT_ROWS).newest().exists and not snapshot.is_empty(CUT_ROWS)


def _cut_rows(snapshot: Snapshot, predicate: Predicate) -> DataFrame:
    """Select the matching truncated records, and their copies in the same truncation."""
    rows = snapshot.read(CUT_ROWS).where(has_content() & ~is_bookkeeping())
    messages = with_payload(as_messages(rows), snapshot.store.settings["maxUnpackedBytes"])
    matches = rows.join(predicate.matching_records(messages, *IDENTITY), list(IDENTITY), "left_semi")
    family = F.struct("cut_seq", F.coalesce("origin_offset", "physical_offset").alias("origin")).alias(
        "family"
    )
    return described(rows.select("*", family).join(matches.select(family), "family", "left_semi"))


def _rejected(snapshot: Snapshot, rejected: DataFrame, predicate: Predicate, erased: RowSet) -> DataFrame:
    """Select the rejected rows that match as the message they would have been, or that name an erased message's key."""
    rows = rejected.where(~F.col("raw").eqNullSafe(ERASED_TEXT))
    default_topic = None if predicate.history is None else predicate.history[-1].topic
    messages = as_messages(_as_log_rows(rows, default_topic)).withColumns(
        {
            "payload": F.col("body"),
            ROW_ID: F.struct(F.col("append_id").alias("batch_id"), F.col("append_seq").alias("arrival")),
        }
    )
    words = F.array_distinct(F.split(F.concat_ws(" ", "raw", "reason"), _WORD_SEPARATORS))
    keys = erased.rows.select(F.explode("words").alias("key")).where(
        F.length("key") >= MIN_SEARCHED_KEY_CHARS
    )
    naming = rows.select(*REJECTED_KEY, F.explode(words).alias("key")).join(
        erased.joinable(keys), "key", "left_semi"
    )
    # A key that a remaining message also has, such as a region, does not identify the person.
    entries = followed_rows(snapshot, MESSAGE_INDEX).unionByName(
        message_index_entries(snapshot.read_after(COMMITLOG, last_derived_append(snapshot, MESSAGE_INDEX)))
    )
    remaining = entries.join(
        erased.joinable(erased.rows.select("physical_offset")), "physical_offset", "left_anti"
    )
    naming = naming.localCheckpoint()
    matches = predicate.matches(content_only(messages).where(F.lit(predicate.is_by_content)))
    if naming.isEmpty():
        return matches
    shared = remaining.join(naming.select("key").distinct(), "key", "left_semi").select("key").distinct()
    return matches.union(naming.join(shared, "key", "left_anti").select(*REJECTED_KEY))


def _as_log_rows(rejected: DataFrame, default_topic: str | None) -> DataFrame:
    """Read rejected rows leniently as log rows, with their key in `append_id` and `append_seq`.

    If a row has no readable body, its whole text stands for the body.
    """
    row = F.from_json("raw", _INPUT_ROW)
    encoded = F.try_to_binary(row["body_base64"], F.lit("base64"))
    values = {
        "topic": F.coalesce(row["topic"], F.lit(default_topic)),
        "body": F.coalesce(row["body"].cast("binary"), encoded, F.col("raw").cast("binary")),
        "properties": F.concat_ws(
            "",
            property_pairs(row["properties"]),
            property_pair("TAGS", row["tags"]),
            property_pair("KEYS", F.regexp_replace(row["keys"], r'^\["|","|"\]$', " ")),
            property_pair("UNIQ_KEY", row["unique_key"]),
            row["properties_raw"],
        ),
        "append_id": F.col("batch_id"),
        "append_seq": F.col("arrival"),
    }
    return rejected.select(
        *(
            values.get(each.name, F.lit(None)).cast(each.dataType).alias(each.name)
            for each in COMMITLOG.columns
        )
    ).withColumn("sys_flag", F.lit(0))


def _union(frames: Sequence[DataFrame]) -> DataFrame | None:
    """Evaluate the distinct rows of all frames, or return None if there are no frames."""
    return reduce(DataFrame.unionByName, frames).distinct().localCheckpoint() if frames else None
