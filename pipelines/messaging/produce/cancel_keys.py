"""Cancel a topic's messages by unique key, from outside any input.

Such a request has no place in an inbox's order, so it would overtake a send that waits there. A unique topic holds the key
against that send. For any other topic, the request fails.
"""

import json
import os
from collections.abc import Iterator, Sequence
from contextlib import ExitStack, suppress
from dataclasses import dataclass
from pathlib import Path

from commitlake.pipelines.errors import BadInput, StoreError
from commitlake.pipelines.formatting import plural
from commitlake.pipelines.messaging.inputs.column_names import normalized
from commitlake.pipelines.messaging.inputs.decoding import decode
from commitlake.pipelines.messaging.inputs.json_parser import json_records
from commitlake.pipelines.messaging.produce.cancel_matches import MAX_NAMED
from commitlake.pipelines.messaging.produce.cancellations import cancellations_of_keys
from commitlake.pipelines.messaging.produce.put_input import append_cancellations
from commitlake.pipelines.storage.log.inbox_marks import InboxSurvey
from commitlake.pipelines.storage.log.time_marks import DRAINED
from commitlake.pipelines.storage.metadata.topics import read_topics
from commitlake.pipelines.storage.metadata.unique_windows import unique_windows
from commitlake.pipelines.storage.store.context import JobContext
from commitlake.pipelines.storage.store.recent_versions import forget_versions
from commitlake.pipelines.storage.store.scratch import Scratch
from commitlake.pipelines.times import system_time_ms

# The directory of the files that a drain is putting. `messaging/inbox` defines it.
_BATCH = "_batch"
_REMEDY = (
    "Cancel with Producer.cancel, which keeps the inbox's order, or repeat this once the inbox is drained. The messages "
    "that are in the log have been cancelled."
)


@dataclass(frozen=True)
class CancelledKeys:
    """The counts of `CancelResult`, and the end offset of the appended records, if any."""

    cancelled: int
    unmatched: int
    unknown: int
    end_offset: int | None


def cancel_keys(context: JobContext, topic: str, keys: Sequence[str]) -> CancelledKeys:
    """Cancel the messages with these distinct keys in every group, and warn about the keys that cancel none.

    Raises:
        StoreError: If a message with one of the keys may be in an inbox, and the topic is not unique.
    """
    store = context.store
    is_unique = topic in unique_windows(read_topics(store.snapshot()))
    # A file moves from the inbox to the log, so the inboxes are read first.
    inboxes = {} if is_unique else _waiting_keys(context, topic)
    with ExitStack() as cleanup:
        requested = cancellations_of_keys(
            store.snapshot(), topic, keys, context.now_ms, Scratch(store, cleanup)
        )
        cancellations, end_offset = append_cancellations(context, requested)
        outcome = cancellations.report(context)
    for path, waiting in inboxes.items():
        if waiting is None and outcome.unknown:
            raise StoreError(
                f"Topic {topic} has no message for {plural(outcome.unknown, 'key')}, but one may still be in the inbox "
                f"{path}, which this process cannot search. {_REMEDY} If you no longer use that inbox, delete the "
                f"store's directory {DRAINED}.",
                code="KEY_MAY_BE_IN_INBOX",
            )
        if found := [key for key in keys if key in (waiting or ())]:
            raise StoreError(
                f"The inbox {path} may still have a message for {plural(len(found), 'key')} of topic {topic}, such as "
                f"{', '.join(map(repr, found[:MAX_NAMED]))}, which would be delivered. {_REMEDY}",
                code="KEY_MAY_BE_IN_INBOX",
            )
    return CancelledKeys(outcome.cancelled, outcome.missed, outcome.unknown, end_offset)


def _waiting_keys(context: JobContext, topic: str) -> dict[str, set[str] | None]:
    """Return the unique keys of the topic's messages in each of the store's inboxes, or None if it cannot be searched."""
    survey, found = InboxSurvey.take(context.store, system_time_ms()), dict[str, set[str] | None]()
    for term, paths in survey.paths.items():
        found[paths[0]] = None
        if term in survey.seen_ms:
            with suppress(OSError):
                directories = [Path(path, name) for path in paths for name in ("", _BATCH)]
                found[paths[0]] = {key for each in directories for key in _keys_in(each, topic)}
    forget_versions()
    return found


def _keys_in(directory: Path, topic: str) -> Iterator[str]:
    """Read the files of sends and of open transactions. One that is malformed will not be put."""
    with suppress(FileNotFoundError):
        for name in [each for each in os.listdir(directory) if not each.startswith((".", "_manifest"))]:
            with suppress(FileNotFoundError, IsADirectoryError, BadInput, ValueError, RecursionError):
                records = json_records(decode([(directory / name).read_bytes()], name, None), name)
                keys = (
                    message_key(json.loads(record, parse_int=str), topic)
                    for record in records
                    if record.strip()
                )
                yield from filter(None, keys)


def message_key(line: object, topic: str) -> str | None:
    """Return the unique key of an inbox's parsed line, if it is a message for the topic.

    >>> message_key({"Topic": "T", "uniqueKey": "a"}, "T"), message_key({"topic": "U", "unique_key": "a"}, "T")
    ('a', None)
    >>> message_key({"topic": "T", "properties_raw": "TAGS\\x01t\\x02UNIQ_KEY\\x01b\\x02"}, "T")
    'b'
    """
    row = {normalized(name): value for name, value in line.items()} if isinstance(line, dict) else {}
    if row.get("topic") != topic or row.get("canceluniquekey"):
        return None
    properties = row.get("properties")
    if not isinstance(properties, dict):
        properties = dict(pair.partition("\x01")[::2] for pair in str(row.get("propertiesraw")).split("\x02"))
    key = row.get("uniquekey") or properties.get("UNIQ_KEY")
    return key if isinstance(key, str) else None
