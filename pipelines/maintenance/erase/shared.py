"""Find the erased messages that also hold other people's rows, and compute their remainders.

A message is shared if a target turns the elements of one of its arrays into rows, and the predicate selects only some of
those elements. To decide that, the predicate is evaluated on copies of the message that have one element each. Other arrays
of the same length, such as Canal's `old`, are taken to describe the same rows.
"""

from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import reduce

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F
from pyspark.sql import types as t

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.targets.columns import OFFSET, VERSION
from commitlake.pipelines.lake.targets.originals import PLACE, original_places
from commitlake.pipelines.lake.targets.registry import all_registrations, masters_targets
from commitlake.pipelines.lake.targets.remainders import (
    JSON_OPTIONS,
    exploded_names,
    remainder_messages,
    typed_remainders,
)
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.maintenance.erase.feed_messages import CANAL_ROWS, split_canal_messages
from commitlake.pipelines.maintenance.erase.predicate import ROW_ID, Predicate
from commitlake.pipelines.maintenance.erase.row_set import RowSet
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.names import BODY_ERROR, MESSAGE, column_names
from commitlake.pipelines.storage.body_schemas.unfit_fields import FieldRead, has_unfit
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory, read_histories
from commitlake.pipelines.storage.log.redactions import IDENTITY
from commitlake.pipelines.storage.rocketmq.flags import COMPRESSED, COMPRESSION_BITS, NEEDS_UNWRAPPING
from commitlake.pipelines.storage.rocketmq.record import body_crc, property_pair
from commitlake.pipelines.storage.store.epochs import read_epochs
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.store.sql_text import quoted_name
from commitlake.pipelines.storage.views.read_only_sql import sql_errors
from commitlake.schemas import ARCHIVE_POSITIONS, COMMITLOG, REMAINDERS

# Common to all rows of a message. The second keeps a resent message in the place of its original.
KEPT_PROPERTIES = ("TAGS", "ORIGIN_MESSAGE_ID")
# The outcome of `split_messages` per message.
IS_SHARED, IS_UNDECIDED = "is_shared", "is_undecided"
# Among the names of exploded fields, stands for every array of structs.
ANY_ROWS = "*"

# The names of the structs that lead to a field, then its own.
Path = tuple[str, ...]

_LEAD, _SIZE, _PROBE = "_commitlake_lead", "_commitlake_size", "_commitlake_probe"
# The position of a NULL element. Unlike an empty array, it does not make `data[0]` fail.
_NOBODY = -1


@dataclass(frozen=True)
class SharedMessages:
    """The erased messages that hold, or may hold, other people's rows.

    Attributes:
        remainders: Rows for the table `remainders`, whose `erasure_ids` lack the new erasure. None if there are none.
        unsplit: The `physical_offset` of those that are erased with all their rows. None if there are none.
    """

    remainders: RowSet | None = None
    unsplit: RowSet | None = None


def exploded_by_topic(stores: Sequence[Snapshot]) -> dict[str, set[str]]:
    """Return the `exploded_names` of the targets that have any, including those that a master may yet take over.

    A topic also gets ANY_ROWS if it may have a target whose definition is unknown: one that cannot be opened now, or
    one that a former master created after it was last replicated.

    Args:
        stores: The master, then its slaves.
    """
    master, names = stores[0], dict[str, set[str]]()
    fields = {topic: history[-1].fields for topic, history in read_histories(master).items()}
    with_rows = {topic for topic in fields if _row_arrays(fields[topic])}
    topics = dict.fromkeys(masters_targets(master), with_rows)
    topics |= {uri: {row.topic} for each in stores for uri, row in all_registrations(each).items()}
    unknown = set(with_rows) if len(read_epochs(master)) > 1 else set()
    for uri, possible in topics.items():
        try:
            definition = Target(master.store.spark, uri).definition
        except Exception:  # the erasure reports it when it cannot delete from the target
            definition = None
        if definition is None:
            unknown |= {topic for topic in possible & fields.keys() if array_paths(fields[topic])}
        elif found := exploded_names(definition.select):
            names.setdefault(definition.topic, set()).update(found)
    return names | {topic: {*names.get(topic, ()), ANY_ROWS} for topic in unknown}


def find_shared(
    snapshot: Snapshot,
    predicate: Predicate,
    exploded: Mapping[str, set[str]],
    erased: RowSet,
    log: DataFrame,
    messages: DataFrame,
    earlier: DataFrame | None,
) -> SharedMessages:
    """Split the erased messages.

    Args:
        exploded: The result of `exploded_by_topic`.
        erased: The records to erase.
        log: The log rows that were searched.
        messages: Their view `messages` with `payload`.
        earlier: The valid remainders of those records, with the column `is_match`. They take the place of their messages.
    """
    histories = read_histories(snapshot)
    candidates = {*exploded, *(topic for topic, each in histories.items() if array_paths(each[-1].fields))}
    if not erased.count or (not candidates and earlier is None):
        return SharedMessages()
    topics = [row[0] for row in erased.rows.select("topic").distinct().collect()]  # one row per topic
    whole = erased.among(messages, IDENTITY)
    kept, unsplit, reduced = [], [], None
    if earlier is not None:
        whole = whole.join(earlier.select(*IDENTITY), list(IDENTITY), "left_anti").select(*messages.columns)
        kept.append(earlier.where(~F.col("is_match")).select(*REMAINDERS.names))
        reduced = earlier.where("is_match")
    for topic in sorted(candidates.intersection(topics)):
        if CANAL_ROWS in exploded.get(topic, ()):
            outcomes = _split_feed(predicate, topic, whole, reduced)
        else:
            outcomes = _split_topic(predicate, histories.get(topic), exploded.get(topic), whole, reduced)
        if outcomes is None:
            unsplit += [erased.rows.where(F.col("topic") == topic)] if topic in exploded else []
            continue
        # Without a target that needs it, nothing of a matching message is kept.
        is_kept = F.col(IS_SHARED) & (F.lit(topic in exploded) | (F.size("erasure_ids") > 0))
        kept.append(_with_places(snapshot, log, topic, outcomes.where(is_kept)).select(*REMAINDERS.names))
        is_doubtful = F.col(IS_SHARED) | (F.col(IS_UNDECIDED) & F.lit(topic in exploded))
        unsplit.append(outcomes.where(is_doubtful & ~is_kept))
    return SharedMessages(_evaluated(kept), _evaluated([each.select("physical_offset") for each in unsplit]))


def _with_places(snapshot: Snapshot, log: DataFrame, topic: str, remainders: DataFrame) -> DataFrame:
    """Set `message_version` for the copies that came back through a broker, while the log still shows their originals."""
    if snapshot.is_empty(ARCHIVE_POSITIONS):
        return remainders
    offset = F.col("physical_offset")
    first, last = remainders.agg(F.min(offset), F.max(offset)).collect()[0]
    if first is None:
        return remainders
    places = original_places(snapshot, log.where(offset <= last), topic, first)
    placed = remainders.join(places.withColumnRenamed(OFFSET, "physical_offset"), "physical_offset", "left")
    return placed.withColumn(VERSION, F.coalesce(VERSION, PLACE))


def _split_topic(
    predicate: Predicate,
    history: SchemaHistory | None,
    exploded: set[str] | None,
    whole: DataFrame,
    reduced: DataFrame | None,
) -> DataFrame | None:
    """Run `split_messages` on one topic and add what earlier erasures stored. None if its elements cannot be told apart."""
    if history is None or (predicate.history or history)[-1].topic != history[-1].topic:
        return None
    fields = history[-1].fields
    leads = [path for path in array_paths(fields) if path[-1].lower() in (exploded or ())]
    if exploded is None or ANY_ROWS in exploded:
        leads += [path for path in _row_arrays(fields) if path not in leads]
    if not leads:
        return None
    rows = typed_rows(whole, history)
    if reduced is not None:
        rows = rows.unionByName(typed_remainders(remainder_messages(reduced), history))
    try:
        with sql_errors():
            outcomes = split_messages(rows, fields, leads, predicate).localCheckpoint()
    except BadInput:  # such as `data[1]` on a single element
        return None
    nothing = F.array().cast("array<string>")
    if reduced is None:
        return outcomes.withColumns({"erasure_ids": nothing, VERSION: F.lit(None).cast("long")})
    joined = outcomes.join(reduced.select(*IDENTITY, "erasure_ids", VERSION), list(IDENTITY), "left")
    return joined.withColumn("erasure_ids", F.coalesce("erasure_ids", nothing))


def _split_feed(
    predicate: Predicate, topic: str, whole: DataFrame, reduced: DataFrame | None
) -> DataFrame | None:
    """Like `_split_topic`, for the topic of a Canal feed. Its remainders must keep what a body schema leaves out."""
    messages = whole if reduced is None else whole.unionByName(remainder_messages(reduced))
    try:
        with sql_errors():
            split = split_canal_messages(messages.where(F.col("topic") == topic), predicate)
            outcomes = split.select(*_log_columns(F.struct("*")), IS_SHARED, IS_UNDECIDED).localCheckpoint()
    except BadInput:  # such as `data[1]` on a single element
        return None
    earlier = whole.sparkSession.createDataFrame([], REMAINDERS.columns) if reduced is None else reduced
    stored = [name for name in REMAINDERS.names if name not in COMMITLOG.names]
    joined = outcomes.join(earlier.select(*IDENTITY, *stored), list(IDENTITY), "left")
    return joined.withColumn("erasure_ids", F.coalesce("erasure_ids", F.array().cast("array<string>")))


def split_messages(
    rows: DataFrame, fields: t.StructType, leads: Sequence[Path], predicate: Predicate
) -> DataFrame:
    """Remove the elements that the predicate selects from the rows of a typed view.

    Args:
        leads: The arrays whose elements are rows. In each message, the first with several elements is used.

    Returns:
        For each message with such an array, or one that does not fit, its remainder as a log row, IS_SHARED, and
        IS_UNDECIDED: whether it is not shared although the predicate did not select each element by its own content.
    """
    names, paths = column_names(fields.names), list(array_paths(fields))
    sizes = [(paths.index(path), F.size(_field(names, path))) for path in leads]
    lead = F.coalesce(
        *(F.when(size > 1, F.struct(F.lit(index).alias(_LEAD), size.alias(_SIZE))) for index, size in sizes)
    )
    identity = F.struct(*(F.col(MESSAGE)[name].alias(name) for name in IDENTITY))
    several = (
        rows.withColumns({ROW_ID: identity, _LEAD: lead[_LEAD], _SIZE: lead[_SIZE]})
        .where(F.col(_SIZE).isNotNull() | has_unfit(FieldRead(path, reads_inside=False) for path in leads))
        .dropDuplicates([ROW_ID])  # a slave may have the same message
        .localCheckpoint()
    )

    def matching(messages: DataFrame, *columns: str) -> DataFrame:
        view = messages if predicate.history else messages.select(f"{MESSAGE}.*", ROW_ID, *columns)
        return view.where(F.expr(predicate.where)).select(ROW_ID, *columns)

    # Each element is tried with its counterparts in the other arrays, and without them.
    positions, nobody = F.sequence(F.lit(0), F.col(_SIZE) - 1), F.lit(_NOBODY)
    probes = F.concat(
        F.transform(positions, lambda each: F.struct(each.alias("own"), each.alias("other"))),
        F.transform(positions, lambda each: F.struct(each.alias("own"), nobody.alias("other"))),
        F.array(F.struct(nobody.alias("own"), nobody.alias("other"))),
    )
    own, other = F.col(_PROBE)["own"], F.col(_PROBE)["other"]
    probed = _reduced(several.withColumn(_PROBE, F.explode(probes)), fields, F.array(own), F.array(other))
    summary = F.struct(
        F.collect_set(F.when(own != _NOBODY, own)).alias("selected"),
        F.bool_or((own != _NOBODY) & (other == _NOBODY)).alias("by_own_array"),
        F.bool_or(own == _NOBODY).alias("by_message"),
    )
    found = matching(probed, _PROBE).groupBy(ROW_ID).agg(summary.alias(_PROBE))
    selected, by_own_array, by_message = (
        F.col(_PROBE)[name] for name in ("selected", "by_own_array", "by_message")
    )
    others = F.array_except(positions, selected)
    remainders = _reduced(several.join(found, ROW_ID, "left"), fields, others, others)
    still = matching(remainders).withColumn("_commitlake_still_matches", F.lit(True))
    # A remainder has no `body_error`, so later erasures and rebuilds would trust the NULL of a value that does not fit.
    by_element = F.coalesce(by_own_array & ~by_message, F.lit(False)) & F.col(BODY_ERROR).isNull()
    is_shared = by_element & (F.size(others) > 0) & F.col("_commitlake_still_matches").isNull()
    is_undecided = ~is_shared & ~(by_element & (F.size(others) == 0))
    return remainders.join(still, ROW_ID, "left").select(
        *_log_columns(F.col(MESSAGE)), is_shared.alias(IS_SHARED), is_undecided.alias(IS_UNDECIDED)
    )


def array_paths(fields: t.StructType) -> dict[Path, t.ArrayType]:
    """Return a schema's arrays by path, except those inside other arrays or maps."""

    def arrays(struct: t.StructType, path: Path) -> Iterator[tuple[Path, t.ArrayType]]:
        for field in struct:
            if isinstance(field.dataType, t.ArrayType):
                yield (*path, field.name), field.dataType
            elif isinstance(field.dataType, t.StructType):
                yield from arrays(field.dataType, (*path, field.name))

    return dict(arrays(fields, ()))


def _row_arrays(fields: t.StructType) -> list[Path]:
    return [
        path for path, array in array_paths(fields).items() if isinstance(array.elementType, t.StructType)
    ]


def _reduced(rows: DataFrame, fields: t.StructType, own: Column, other: Column) -> DataFrame:
    """Keep the positions `own` of the lead array and `other` of equally long ones. The body becomes the fields' JSON."""
    names, changed = column_names(fields.names), dict[str, Column]()
    for index, path in enumerate(array_paths(fields)):
        array, name = _field(names, path), names[path[0]]
        chosen = _elements(array, F.when(F.col(_LEAD) == index, own).otherwise(other))
        value = F.when(F.size(array) == F.col(_SIZE), chosen).otherwise(array)
        if len(path) > 1:
            struct = changed.get(name, F.col(quoted_name(name)))
            value = struct.withField(".".join(map(quoted_name, path[1:])), value)
        changed[name] = value
    body = F.struct(*(F.col(quoted_name(name)).alias(field) for field, name in names.items()))
    text = F.to_json(body, JSON_OPTIONS)
    message = F.col(MESSAGE).withField("body_text", text).withField("body", text.cast("binary"))
    return rows.withColumns(changed).withColumn(MESSAGE, message)


def _elements(array: Column, positions: Column) -> Column:
    return F.transform(positions, lambda position: F.get(array, position))


def _field(names: Mapping[str, str], path: Path) -> Column:
    return F.col(".".join(map(quoted_name, (names[path[0]], *path[1:]))))


def _log_columns(message: Column) -> list[Column]:
    """Return the columns of a log row, without the content other than the body that an erasure overwrites."""
    changed = {
        "properties": F.concat(
            *(property_pair(name, message["properties"][name]) for name in KEPT_PROPERTIES)
        ),
        "body_crc": body_crc(message["body"]),
        "sys_flag": message["sys_flag"].bitwiseAND(~(COMPRESSED | COMPRESSION_BITS | NEEDS_UNWRAPPING)),
        "flag": F.lit(0),
        "born_host": F.lit("0.0.0.0:0"),
        **dict.fromkeys(("first_due_ms", "redriven_ms"), F.lit(None).cast("long")),
    }
    return [changed.get(name, message[name]).alias(name) for name in COMMITLOG.names]


def _evaluated(frames: Sequence[DataFrame]) -> RowSet | None:
    rows = RowSet.of(reduce(DataFrame.unionByName, frames)) if frames else None
    return rows if rows is not None and rows.count else None
