"""Act on the decision about a topic: record or delete its inferred schema, and warn the user."""

from commitlake.pipelines.lake.topics.shared_scan import SharedScan
from commitlake.pipelines.storage.body_schemas.inferred import forget_inferred, record_inferred
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.workflows.sync.decision import (
    ChangeFeed,
    Decision,
    Keep,
    KeysAreData,
    NewJson,
    Outcome,
    ReadAsText,
    decide,
)


def decide_and_record(context: JobContext, topic: str, uri: str, scan: SharedScan | None) -> Outcome:
    """The step that settles the format of a topic whose table is, or will be, at `uri`."""
    if scan is not None and scan.is_familiar(topic):
        return Keep.NOTHING_NEW
    return record(context, topic, decide(context.store.snapshot(), topic, uri))


def record(context: JobContext, topic: str, decision: Decision) -> Outcome:
    """Carry out a decision. Return its outcome, or `Keep.CHANGED_MEANWHILE` if another job has changed the schema."""
    for advice in decision.unsupported_feeds:
        context.warn_once(f"{topic} gets one row per message, because it has {advice}")
    outcome = decision.outcome
    if not _change_schema(context, topic, outcome):
        return Keep.CHANGED_MEANWHILE
    if isinstance(outcome, KeysAreData):
        context.warn_once(f"{topic} is kept as text, because its top-level keys keep changing, as ids do")
    elif isinstance(outcome, ReadAsText):
        context.warn_once(
            f"{topic} is JSON, but no schema is inferred, because {outcome.reader} reads it as text. To get columns, "
            "record a schema and rebuild that table"
        )
    return outcome


def _change_schema(context: JobContext, topic: str, outcome: Outcome) -> bool:
    """Return whether the topic now has the schema that the outcome asks for."""
    if isinstance(outcome, NewJson):
        return record_inferred(context, topic, outcome.fields, outcome.options)
    if isinstance(outcome, ChangeFeed | KeysAreData) and outcome.inferred is not None:
        return forget_inferred(context, outcome.inferred)
    return True
