"""Widen a topic's inferred schema before a refresh decodes messages with it.

Every refresh examines exactly the messages that it is about to write. No row can therefore miss a field, whichever job
refreshes the target and wherever an earlier one was killed.
"""

from collections.abc import Iterable
from functools import lru_cache, partial
from typing import Any

from pyspark.sql.types import StructType

from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.targets.columns import only_adds_fields
from commitlake.pipelines.lake.targets.position import for_topic
from commitlake.pipelines.lake.targets.target import Target
from commitlake.pipelines.lake.topics.established import EstablishedColumns
from commitlake.pipelines.lake.topics.expired_values import expired_shape
from commitlake.pipelines.lake.topics.rows import stored_messages
from commitlake.pipelines.storage.body_schemas.compatibility import type_changes
from commitlake.pipelines.storage.body_schemas.inferred import record_established, record_inferred
from commitlake.pipelines.storage.body_schemas.options import flag
from commitlake.pipelines.storage.body_schemas.proposal import detected_options
from commitlake.pipelines.storage.body_schemas.sampling import SAMPLE_SIZE, newest_bodies, summarize_rows
from commitlake.pipelines.storage.body_schemas.shapes import Sample, Shape
from commitlake.pipelines.storage.body_schemas.versions import SchemaVersion, read_histories
from commitlake.pipelines.storage.body_schemas.widening import MAX_ID_COLUMNS, id_columns, widen
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.log_offsets import read_log_offsets
from commitlake.pipelines.storage.store.role import is_slave
from commitlake.pipelines.storage.store.snapshot import Snapshot

_WARNINGS_PER_REFRESH = 10


def first_fields(snapshot: Snapshot, topic: str, found: Shape, target: Target) -> StructType:
    """Infer a topic's fields from a sample, and from the rows of expired messages if it had a schema and table before."""
    fields = widen(StructType(), found).fields
    if target.topic != topic:
        return fields
    log_start = for_topic(snapshot, read_log_offsets(snapshot), topic).min_offset
    if (expired := expired_shape(target, fields, log_start)) is None:
        return fields
    expired.merge(found)
    return widen(StructType(), expired).fields


def widen_inferred_schema(
    context: JobContext,
    snapshot: Snapshot,
    topic: str,
    log_start: int,
    start: int,
    end: int,
    target: Target | None,
    examined: Sample | None = None,
) -> bool:
    """Make an inferred schema hold the messages at the physical offsets [start, end). Return whether it has changed.

    Call it again until it has not, because ids can hide other keys at first.
    A slave cannot record a schema. Its targets rewind when the master's next version arrives.

    Args:
        target: A table with the columns of the typed view. The schema must also hold its rows of expired messages.
        examined: The summary of these messages, if the caller has it.
    """
    known = read_histories(snapshot).get(topic, [None])[-1]
    if known is None or known.inferred_from is None or start >= end or is_slave(snapshot):
        return False
    known_options = known.options.non_default()
    charset = known_options.get("charset")

    def examine(since: int) -> Sample:
        return summarize_rows(stored_messages(snapshot, topic, since, end), charset, known.fields)

    options_for = partial(_options_for, snapshot, topic, log_start, start, known_options)
    established = EstablishedColumns(snapshot, known, target, log_start, range(start, end))
    widened_by = partial(widen, known.fields, is_established=established.has)
    found = examined or examine(start)
    widened, options, recent = widened_by(found.root), options_for(found), None
    if (widened.fields, options) != (known.fields, known_options):
        recent = summarize_rows(newest_bodies(snapshot, topic)[0], charset).root
        widened = widened_by(found.root, recent)
        # Earlier values may rule out the wider type or the character set.
        if start > log_start and (
            options != known_options or not only_adds_fields(known.fields, widened.fields)
        ):
            found = examine(log_start)
            widened, options = widened_by(found.root, recent), options_for(found)
    if target is not None and (expired := expired_shape(target, widened.fields, log_start)):
        found.root.merge(expired)
        widened = widened_by(found.root, recent)
    if (widened.fields, options) == (known.fields, known_options):
        _warn_of_left_out(context, topic, widened.left_out)
        if established.paths != known.established:
            record_established(context, known, established.paths)
        return False
    was_left_out = MAX_ID_COLUMNS <= len(id_columns(known.fields)) < len(id_columns(widened.fields))
    from_offset = log_start if was_left_out else start
    if record_inferred(context, topic, widened.fields, options, known, from_offset, established.paths):
        _report_additions(context, known, widened.fields, options)
    return True


def _report_additions(
    context: JobContext, known: SchemaVersion, fields: StructType, options: dict[str, Any]
) -> None:
    if added := type_changes(known.fields, fields)[0]:
        context.info(f"{known.topic}: added {listed(added)}")
    for name in options.keys() - known.options.non_default().keys():
        context.info(f"{known.topic}: now read with {flag(name)} {options[name]}".removesuffix(" True"))


def _options_for(
    snapshot: Snapshot, topic: str, log_start: int, start: int, known: dict[str, Any], found: Sample
) -> dict[str, Any]:
    """Return the `known` options, and those that the messages from `start` on need."""
    options = detected_options(found) | known
    # A stray body must not make every refresh examine a large topic again.
    if options.keys() - known.keys() - {"unquoted_keys"}:
        earlier = stored_messages(snapshot, topic, log_start, start).limit(SAMPLE_SIZE).count()
        if earlier == SAMPLE_SIZE:
            return {name: options[name] for name in options if name in (*known, "unquoted_keys")}
    return options


def _warn_of_left_out(context: JobContext, topic: str, fields: Iterable[str]) -> None:
    warned = _left_out_fields(context.run_id, topic)
    for left_out in [each for each in fields if each not in warned][:_WARNINGS_PER_REFRESH]:
        context.warn(f"{topic}: no column for {left_out}; the values are in message.body_text")
        warned.add(left_out)


@lru_cache(maxsize=1024)
def _left_out_fields(_run_id: str, _topic: str) -> set[str]:
    """Return the fields that a run has warned of, so that the rounds of `--every` name each once."""
    return set()
