"""Search the data that outlives its message: rows of materialized tables, and traces.

The erasure's predicate is not stored, so whatever it cannot read now would never be searched. Such a place needs a
predicate of its own, or the erasure is rejected.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, replace

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql.types import StructType

from commitlake.pipelines.engine.runtime.query_size import note_large_read
from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.lake.deletion import delete_rows
from commitlake.pipelines.lake.targets.columns import OFFSET
from commitlake.pipelines.lake.targets.locations import resolve
from commitlake.pipelines.lake.targets.position import for_topic, schema_hashes
from commitlake.pipelines.lake.targets.registry import own_registrations, owned_targets
from commitlake.pipelines.lake.targets.remainders import exploded_names
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.omitted_bodies import messages_from_columns
from commitlake.pipelines.maintenance.erase.predicate import Predicate
from commitlake.pipelines.storage.body_schemas.names import MESSAGE
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.rocketmq.names import TRACE_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import EXPIRED_MARK, is_expired_early
from commitlake.pipelines.storage.store.direct_reads import are_small
from commitlake.pipelines.storage.store.holes import holes_of_log, touches_a_hole
from commitlake.pipelines.storage.store.lock import is_inside, is_same_directory
from commitlake.pipelines.storage.store.log_offsets import read_unverified_log_offsets
from commitlake.pipelines.storage.store.snapshot import OpenStore, Snapshot
from commitlake.pipelines.storage.views.bodies import with_payload
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.read_only_sql import (
    expect_predicate,
    is_predicate_over,
    matching_rows,
)
from commitlake.pipelines.storage.views.traces import MESSAGE_TRACES, traced_messages_sql
from commitlake.schemas import COMMITLOG

TRACES = MESSAGE_TRACES.name


def has_expired_messages(snapshot: Snapshot) -> bool:
    """Return whether retention has removed messages from the log, which a predicate therefore cannot see."""
    log_offsets = read_unverified_log_offsets(snapshot)
    # A new slave copies the rows of messages that have expired early, but not the start offsets of their queues.
    return (
        log_offsets.min_offset > 0
        or any(log_offsets.min_queue_offsets.values())
        or has_early_expiry(snapshot)
    )


def has_early_expiry(snapshot: Snapshot) -> bool:
    """Return whether the log has rows that their topic's retention has redacted."""
    greatest = snapshot.greatest_by_statistics(COMMITLOG, "sys_flag")
    return (greatest is None or greatest >= EXPIRED_MARK) and snapshot.cached(
        "has early expiry",
        (COMMITLOG,),
        lambda: not snapshot.read(COMMITLOG).where(is_expired_early()).isEmpty(),
    )


def is_erased_by_row(target: Target) -> bool:
    """Return whether a target's rows of one expired message may be several people's, so that each is judged on its own."""
    definition = target.definition
    return definition is not None and (
        bool(definition.changes)
        or (bool(exploded_names(definition.select)) and MESSAGE not in target.rows.columns)
    )


@dataclass(frozen=True)
class MatchingRows:
    """The rows of expired messages that a predicate selects in a target that `is_erased_by_row`.

    Attributes:
        messages: The `topic` and `physical_offset` of their messages.
    """

    store: OpenStore
    uri: str
    is_expired: Column
    where: str
    messages: DataFrame

    def delete(self) -> None:
        """Delete them now. The table `erasures` can only list whole messages, so no later job could."""
        delete_rows(self.store, self.uri, self.is_expired, self.where)


@dataclass(frozen=True)
class Leftovers:
    """The matches among the data of expired messages.

    Attributes:
        messages: Frames with the `topic` and `physical_offset` of those whose rows are all deleted.
        rows: The matches in targets that are erased by row.
        traced: The `unique_key` of those that only a trace describes, or None.
    """

    messages: list[DataFrame]
    rows: list[MatchingRows]
    traced: DataFrame | None


@dataclass(frozen=True)
class LeftoverSearch:
    """The search of one erasure.

    Attributes:
        stores: The master, then its slaves.
        own_predicates: The predicates of `--expired-where`, by target URI or TRACES.
    """

    stores: Sequence[Snapshot]
    predicate: Predicate
    own_predicates: Mapping[str, str]

    @classmethod
    def parse(
        cls, stores: Sequence[Snapshot], predicate: Predicate, expired_where: Mapping[str, str]
    ) -> LeftoverSearch:
        """Raises BadInput if a key of `expired_where` names neither the traces nor a materialized table."""
        known = [TRACES, *(row.uri for each in stores for row in own_registrations(each))]
        tables = [table for each in stores if expired_where for table in _feed_tables(each)]
        known += [table.uri for table in tables]
        resolved: dict[str, str] = {}
        for name, where in expired_where.items():
            uris = (resolve(each, name, use_catalog=False).uri for each in stores if name.strip())
            same = (each for uri in uris for each in known if each != TRACES and is_same_directory(uri, each))
            place = name if name in known else next(same, None)
            if place is None:
                raise BadInput(
                    f"--expired-where names {name!r}; expected one of {', '.join(known)}. Nothing was erased.",
                    code="TARGET_NOT_FOUND",
                )
            expect_predicate(stores[0].store.spark, "--expired-where", where)
            # The predicate of a feed's directory applies to each of its tables that has those columns.
            inside = [
                each.uri
                for each in tables
                if is_inside(each.uri, place) and is_predicate_over(each.rows, where)
            ]
            for uri in (place, *inside):
                resolved[uri] = f"({resolved[uri]}\n) OR ({where}\n)" if uri in resolved else where
        return cls(stores, predicate, resolved)

    def run(self, messages: DataFrame) -> Leftovers:
        """Search the materialized tables, and the traces of messages that are not among `messages`.

        Raises:
            StoreError: If some rows can be searched by none of the predicates.
        """
        unsearched: list[str] = []
        whole: list[DataFrame] = []
        rows: list[MatchingRows] = []
        for snapshot in self.stores:
            for target, is_expired in _expired_rows(snapshot):
                found = list(self._in_target(snapshot, target, target.rows.where(is_expired), unsearched))
                if not is_erased_by_row(target):
                    whole += found
                elif found:
                    where = self.own_predicates[target.uri]
                    rows.append(MatchingRows(snapshot.store, target.uri, is_expired, where, found[0]))
        traced = self._in_traces(messages, unsearched)
        if unsearched:
            raise StoreError(
                f"--where cannot read some data of expired messages: {'; '.join(unsearched)}. Nothing was erased. For "
                "each, add --expired-where with its name and a predicate over those columns, or `false` if it holds "
                "nothing to erase.",
                code="EXPIRED_DATA_NOT_SEARCHED",
            )
        return Leftovers(whole, rows, traced)

    def _in_target(
        self, snapshot: Snapshot, target: Target, expired: DataFrame, unsearched: list[str]
    ) -> Iterator[DataFrame]:
        # After --select, other columns may mean anything. A rebuild leaves the old rows without the columns that it adds.
        opaque = expired
        if _has_messages(snapshot, target):
            is_whole = F.col(f"{MESSAGE}.physical_offset").eqNullSafe(F.col(OFFSET))
            has_body = F.col(f"{MESSAGE}.body").isNotNull()
            whole = expired.where(is_whole & has_body).select(f"{MESSAGE}.*")
            messages = with_payload(whole, snapshot.store.settings["maxUnpackedBytes"])
            yield self.predicate.matching_records(messages, "topic", "physical_offset")
            by_columns = self._by_columns(snapshot, target, expired.where(is_whole & ~has_body))
            yield from () if by_columns is None else (by_columns,)
            opaque = expired.where(~(is_whole & has_body) if by_columns is None else ~is_whole)
        if target.uri in self.own_predicates:
            yield self._own_matches(target.uri, expired).select(
                F.lit(target.topic).alias("topic"), F.col(OFFSET).alias("physical_offset")
            )
        elif any(map(self.predicate.may_match_in, target.topics)) and (count := opaque.count()):
            unsearched.append(_describe(target.uri, plural(count, "row"), expired))

    def _by_columns(self, snapshot: Snapshot, target: Target, rows: DataFrame) -> DataFrame | None:
        """Search the rows whose bodies were omitted. None if there are none, or their columns cannot decide."""
        definition, predicate = target.definition, replace(self.predicate, reads_remainders=True)
        if definition is None or definition.omit_bodies is None or not definition.may_omit_bodies:
            return None
        history = read_histories(snapshot).get(definition.topic)
        if (
            history is None
            or target.position.body_schema not in schema_hashes(snapshot, definition.topic)
            or (predicate.history is not None and predicate.history[-1].topic != definition.topic)
        ):
            return None
        messages = messages_from_columns(rows, history[-1].fields)
        # The original body may have been spelled differently.
        if predicate.reads_body(messages):
            return None
        return predicate.matching_records(messages, "topic", "physical_offset")

    def _in_traces(self, messages: DataFrame, unsearched: list[str]) -> DataFrame | None:
        queues = read_unverified_log_offsets(self.stores[0]).next_queue_offsets
        if all(topic != TRACE_TOPIC for topic, _ in queues):
            return None
        traced = _traced_without_record(messages).localCheckpoint()
        condition, history = F.expr(self.predicate.where), self.predicate.history
        matches, undecided = [], traced
        if history is not None:
            undecided = traced.where(F.col("topic").isNull() | (F.col("topic") == history[-1].topic))
        elif is_predicate_over(traced, self.predicate.where):
            # Only a producer's trace names the topic and the tags.
            matches, undecided = (
                [traced.where(condition)],
                traced.where(condition.isNull() & F.isnull("topic")),
            )
        if TRACES in self.own_predicates:
            matches.append(self._own_matches(TRACES, traced))
        elif count := undecided.count():
            unsearched.append(_describe(TRACES, f"the traces of {plural(count, 'message')}", traced))
        return matches[0].union(matches[-1]).select("unique_key") if matches else None

    def _own_matches(self, place: str, rows: DataFrame) -> DataFrame:
        return matching_rows(rows, "--expired-where", self.own_predicates[place], place)


def _feed_tables(snapshot: Snapshot) -> list[Target]:
    return [
        each for each in owned_targets(snapshot) if each.definition is not None and each.definition.changes
    ]


def _expired_rows(snapshot: Snapshot) -> Iterator[tuple[Target, Column]]:
    """Yield the store's materialized tables that may have rows of messages which its log has lost, with their condition."""
    if not (has_expired_messages(snapshot) or holes_of_log(snapshot)):
        return
    offset, log = F.col(OFFSET), read_unverified_log_offsets(snapshot)
    for target in owned_targets(snapshot):
        if (files := target.version.listed_files) is None or not are_small(files):
            note_large_read(snapshot.store.spark)
        start = max((for_topic(snapshot, log, topic).min_offset for topic in target.topics), default=0)
        yield target, (offset < start) | touches_a_hole(snapshot, offset, offset + 1)


def _has_messages(snapshot: Snapshot, target: Target) -> bool:
    """Return whether a target has the column `message` with all its fields."""
    found = next((field.dataType for field in target.rows.schema if field.name == MESSAGE), None)
    return isinstance(found, StructType) and {*ViewReader(snapshot).frame("messages").columns} <= {
        *found.names
    }


def _traced_without_record(messages: DataFrame) -> DataFrame:
    """Return what the traces among `messages` say about each message that is not among them, in one row per message."""
    records = messages.where(F.col("topic") == TRACE_TOPIC).select(
        F.inline(F.expr(traced_messages_sql("CAST(payload AS STRING)")))
    )
    traced = (
        records.where(F.col("unique_key").isNotNull())
        .groupBy("unique_key")
        .agg(
            F.max("topic").alias("topic"),
            F.max("tags").alias("tags"),
            F.array_distinct(F.flatten(F.collect_set("keys"))).alias("keys"),
        )
    )
    stored = messages.select(F.coalesce("unique_key", "message_id").alias("unique_key"))
    return traced.join(stored, "unique_key", "left_anti")


def _describe(place: str, amount: str, rows: DataFrame) -> str:
    return f"{place} has {amount} (columns: {', '.join(rows.columns)})"
