"""Check messages against user-defined expectations, and quarantine or send back those that fail."""

from collections.abc import Callable, Mapping
from typing import Any

from pyspark.errors import AnalysisException
from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.engine.plugins.loading import load_driver_function
from commitlake.pipelines.engine.plugins.names import describe_exception
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.maintenance.validate.expectations import Validator
from commitlake.pipelines.maintenance.validate.invariant import (
    Invariant,
    InvariantCheck,
    check,
    record,
    violation,
)
from commitlake.pipelines.maintenance.validate.scope import Scope
from commitlake.pipelines.maintenance.validate.user_suites import invariants_of, is_suite
from commitlake.pipelines.reading.query.waiting import is_parked_for, parking_topics, still_waiting
from commitlake.pipelines.storage.body_schemas.decoding import typed_rows
from commitlake.pipelines.storage.body_schemas.versions import read_histories
from commitlake.pipelines.storage.log.park import HAS_DUE_TIME
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.snapshot import Snapshot
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.text import base64_text
from commitlake.schemas import COMMITLOG, REJECTED_MESSAGES

OPTION = "--expectations"
# Special delay levels of a send-back (docs/rocketmq/delay-retry-transaction.md 4.3).
BACKOFF_LEVEL, DEAD_LETTER_LEVEL = 0, -1


def messages_of(snapshot: Snapshot, topic: str, scope: Scope) -> DataFrame:
    """Return a topic's rows of the `messages` view, plus the columns of its typed view if it has a body schema.

    The messages that still wait for the topic are included whatever the scope. They have no `queue_offset` yet.
    """
    reader, history = ViewReader(snapshot), read_histories(snapshot).get(topic)
    stored = reader.with_payload("messages")
    rows = scope.of(stored.where(F.col("topic") == topic))
    if parking_topics(snapshot):
        destination = {
            "topic": F.lit(topic),
            "queue_id": F.col("properties")["REAL_QID"].try_cast("int"),
            "queue_offset": F.lit(None).cast("long"),
        }
        rows = rows.union(
            still_waiting(snapshot, stored.where(is_parked_for(topic))).withColumns(destination)
        )
    if history is None:
        return rows.drop("payload")
    return typed_rows(rows, history, keep=reader.frame("messages").columns)


def is_waiting() -> Column:
    """Match the rows of `messages_of` that have not reached the topic yet."""
    return F.col("queue_offset").isNull()


def load_expectations(source: Callable[[], Any] | str) -> tuple[str, Any]:
    """Call the user's function, and return its `MODULE:NAME` and its expectations.

    Raises:
        BadInput: If the function cannot be loaded or raises an exception.
    """
    function = load_driver_function(OPTION, source)
    named = function if hasattr(function, "__qualname__") else type(function)
    name = source if isinstance(source, str) else f"{named.__module__}:{named.__qualname__}"
    try:
        return name, function()
    except Exception as failure:
        raise BadInput(
            f"{OPTION} {name} raised {with_period(describe_exception(failure))}",
            code="INVALID_EXPECTATIONS",
        ) from failure


def descriptions_of(name: str, given: Any) -> list[str]:
    """Describe each user-defined expectation. Raises BadInput if `given` is neither a mapping nor an ExpectationSuite."""
    if isinstance(given, Mapping):
        return [str(description) for description in given]
    if not is_suite(given):
        raise _wrong_type(name, given, "unsupported type")
    return [invariant.description for invariant in invariants_of(given)]


def _wrong_type(name: str, given: Any, cause: object) -> BadInput:
    return BadInput(
        f"{OPTION} {name} returned {type(given).__name__}; expected a mapping from description to Column, or an "
        f"ExpectationSuite: {with_period(cause)}",
        code="INVALID_EXPECTATIONS",
    )


def content_check(name: str, given: Any, messages: DataFrame, validator: Validator) -> InvariantCheck:
    """Build a check of `messages` from the user-defined expectations that single messages can fail.

    Args:
        given: A mapping from description to boolean Column (NULL counts as a violation), or an ExpectationSuite.

    Raises:
        BadInput: If `given` has another type or refers to an unknown column.
    """
    try:
        if isinstance(given, Mapping):
            violations = {
                Invariant(f"invariant_{number}", str(description), "warning"): violation(
                    holds, _violation_text(str(description))
                )
                for number, (description, holds) in enumerate(given.items(), start=1)
            }
        else:
            violations = {
                invariant: F.when(is_unexpected, _violation_text(invariant.description))
                for invariant, is_unexpected in validator.conditions(given, messages).items()
            }
        return check(name, messages, F.col("physical_offset"), violations)
    except AnalysisException as wrong:
        raise BadInput(
            f"{OPTION} {name}: Spark cannot evaluate the expectations: {str(wrong).splitlines()[0]} "
            f"(columns: {', '.join(messages.columns)}).",
            code="INVALID_EXPECTATIONS",
        ) from wrong
    except TypeError as wrong:
        raise _wrong_type(name, given, wrong) from wrong


def _violation_text(description: str) -> Column:
    waiting = F.format_string("the record at byte %d (waiting for %s)", "physical_offset", "topic")
    return F.concat(F.when(is_waiting(), waiting).otherwise(record()), F.lit(f" violates: {description}"))


def failed_messages(content: InvariantCheck) -> DataFrame:
    """Return the `physical_offset` of each failed message, with all its violations joined as `reason`."""
    reasons = [F.col(invariant.column) for invariant in content.invariants]
    return content.rows.where(F.coalesce(*reasons).isNotNull()).select(
        F.col("place").alias("physical_offset"), F.concat_ws("; ", *reasons).alias("reason")
    )


def plan_quarantine(snapshot: Snapshot, name: str, failed: DataFrame, messages: DataFrame) -> Plan:
    """Plan copying failed messages to `rejected_messages`, at most once per message and suite name.

    A delivery has the origin of the record that waited, so it is not copied again.
    """
    known = snapshot.read(REJECTED_MESSAGES).where(F.col("batch_id") == name).select("arrival")
    text = F.coalesce("body_text", base64_text(F.col("body")))
    origin = F.coalesce("origin_offset", "physical_offset").alias("origin")
    waited = snapshot.read(COMMITLOG, HAS_DUE_TIME).select(F.col("physical_offset").alias("arrival"), origin)
    new = (
        failed.join(messages.select("physical_offset", text.alias("raw"), origin), "physical_offset")
        .join(waited.join(known, "arrival", "left_semi").select("origin"), "origin", "left_anti")
        .select(F.lit(name).alias("batch_id"), F.col("physical_offset").alias("arrival"), "reason", "raw")
        .join(known, "arrival", "left_anti")
        .select(*REJECTED_MESSAGES.names)
    )
    return Plan(() if new.isEmpty() else (snapshot.append(REJECTED_MESSAGES, new),))


def send_back_requests(failed: DataFrame, dead_letter: bool) -> DataFrame:
    """Convert failed messages to send-back requests, for a retry or for immediate dead-lettering."""
    return failed.select(
        F.col("physical_offset").alias("request"),
        "physical_offset",
        F.lit(None).cast("string").alias("message_id"),
        F.lit(DEAD_LETTER_LEVEL if dead_letter else BACKOFF_LEVEL).alias("delay_level"),
        F.lit(None).cast("int").alias("max_reconsume_times"),
        F.col("reason").alias("error"),
    )
