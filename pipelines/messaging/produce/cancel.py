"""The cancel operation: withdraw scheduled messages by topic and unique key."""

from collections.abc import Sequence
from dataclasses import dataclass

from pyspark.sql import Row

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.produce.cancellations import cancellations_of_names
from commitlake.pipelines.messaging.produce.put_input import append_cancellations, expect_accepts_puts
from commitlake.pipelines.messaging.produce.send_status import SendStatus, await_replicas
from commitlake.pipelines.reading.query.queues import expect_topic
from commitlake.pipelines.reading.query.states import states_of_keys
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.result import OperationResult
from commitlake.pipelines.storage.store.snapshot import Snapshot


@dataclass(frozen=True)
class CancelResult(OperationResult):
    """The outcome of cancelling scheduled messages.

    Attributes:
        cancelled: Pending messages that will not be delivered.
        unmatched: Keys that cancelled no message. A warning gives the state of the first five, such as `retrying`.
        send_status: As in the result of `put_messages`.
    """

    cancelled: int
    unmatched: int
    send_status: str


def cancel(context: JobContext, topic: str, unique_keys: str | Sequence[str]) -> CancelResult:
    """Cancel the pending timed messages that have these unique keys, even if they are overdue.

    Safe to repeat, and to run concurrently with `deliver`: a message that is counted as cancelled is never delivered. A
    message that is sent afterwards is delivered, even with the same key and time. As in RocketMQ, a message that waits by
    delay level cannot be cancelled. To cancel from a file or DataFrame, put rows with `topic` and `cancel_unique_key`.

    Args:
        topic: The topic to which the messages would be delivered.
        unique_keys: One or more values of `unique_key`, as `send` returns it or `scheduled_messages` shows it.

    Raises:
        BadInput: If the topic does not exist or the store does not accept puts.
    """
    keys = list(unique_keys) if isinstance(unique_keys, list | tuple | set) else [unique_keys]
    if not keys or not all(isinstance(key, str) and key for key in keys):
        raise BadInput(
            f"unique_keys is {unique_keys!r}; expected one or more non-empty strings.", code="INVALID_OPTION"
        )
    snapshot = context.store.snapshot()
    expect_accepts_puts(snapshot)
    expect_topic(snapshot, topic)
    cancellations = cancellations_of_names(snapshot, [f"{topic}+{key}" for key in dict.fromkeys(keys)])
    end = append_cancellations(context, cancellations)
    status = SendStatus.SEND_OK if end is None else await_replicas(context, lambda: end, None)

    def explain(names: list[str]) -> str:
        return _describe_states(context.store.snapshot(), topic, [name.partition("+")[2] for name in names])

    return CancelResult(*cancellations.report(context, explain), str(status))


def _describe_states(snapshot: Snapshot, topic: str, keys: Sequence[str]) -> str:
    """Say what has become of the newest message with each key."""
    newest_first = states_of_keys(snapshot, topic, keys)
    sentences = []
    for key in keys:
        rows = [row for row in newest_first if row.unique_key == key]
        states = [_describe_state(row) for row in rows if row.physical_offset == rows[0].physical_offset]
        sentences.append(
            f"The state of {key!r} is {', '.join(states)}."
            if states
            else f"Topic {topic} has no message {key!r}."
        )
    return " ".join([*sentences, "The view message_states has the state of every message."])


def _describe_state(row: Row) -> str:
    in_group = "" if row["group"] is None else f" in group {row['group']}"
    return f"{row.state}{in_group}" + (f" ({row.detail})" if row.detail else "")
