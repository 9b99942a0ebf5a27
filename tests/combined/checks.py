"""Compare the files with the model. Each check yields a subject and how it differs."""

import json
import re
from collections import Counter
from collections.abc import Iterator
from itertools import zip_longest
from pathlib import Path

from tests.combined import files
from tests.combined.messages import SEGMENT_BYTES, body_of, number_of
from tests.combined.rows import columns_of, event_fields, order_fields
from tests.combined.system import Report
from tests.model.deployment import (
    CANCELLATIONS,
    EVENTS,
    GROUP,
    ORDERS,
    Change,
    Deployment,
    Record,
    Replica,
    Target,
)
from tests.model.events import EVENTS_TABLE, widened_types
from tests.model.feed import DATABASE, TABLES, VISITS, Feed, changes_in
from tests.model.operations import Publish
from tests.model.operations.base import Operation, Outcome
from tests.model.states import PASSED, RETURNED, messages, states

Violations = Iterator[tuple[str, str]]
BLANK, COMPLETE = "blank", {"complete"}
_REQUEST = re.compile(r"A reload was requested\. [^.]*\. To withdraw the request.*? --cancel-reload [^`]+\W*")


def logs(model: Deployment, directory: Path) -> Violations:
    """Each message is in each log once, in order, until it expires or is erased. This covers archived ones too."""
    for store in model.stores:
        yield from _log(store, directory)


def backup(model: Deployment, directory: Path) -> Violations:
    for _, difference in _log(model.backup, directory) if model.backup else ():
        yield "backup", difference


def _log(store: Replica, directory: Path) -> Violations:
    rows, segments = files.read_log(directory / store.name), store.segments()
    found = [(row["physical_offset"] // SEGMENT_BYTES, row["topic"], _stored_content(row)) for row in rows]
    expected = [(segments[index], each.topic, _content(each)) for index, each in store.retained()]
    if found != expected:
        pairs = enumerate(zip_longest(found, expected), store.start)
        differences = (
            f"record {index} is {_describe(a)}, expected {_describe(b)}" for index, (a, b) in pairs if a != b
        )
        yield f"log of {store.name}", "; ".join(differences)
    else:
        yield from _queues(store, [row["queue_id"] for row in rows])


def _stored_content(row: dict) -> bytes | str:
    if row["topic"] == CANCELLATIONS:
        return row["claim"]
    return row["body"] if any(row["body"]) else BLANK


def _content(record: Record) -> bytes | str:
    if record.topic == CANCELLATIONS:
        return f"cancel:{record.cancelled_in}" if record.cancelled_in else "cancel"
    return body_of(record.changes, record.topic).encode() if record.has_content else BLANK


def _queues(store: Replica, queue_ids: list[int]) -> Violations:
    """An order is in its key's queue, and the messages of a key that one redrive appends share a queue."""
    redriven = {}
    for (index, record), found in zip(store.retained(), queue_ids, strict=True):
        expected = record.queue
        if expected is None and record.topic == ORDERS and record.shard is not None:
            expected = redriven.setdefault((record.day, record.shard), found)
        if expected not in (None, found):
            yield f"queue of record {index} in {store.name}", f"{found}, expected {expected}"


def _describe(record) -> str:
    if record is None:
        return "absent"
    segment, topic, body = record
    return (
        f"{body if isinstance(body, str) else f'message {number_of(body)}'} of {topic} in segment {segment}"
    )


def message_states(model: Deployment, directory: Path, rows: list[tuple[int, str | None, str]]) -> Violations:
    """The view equals the model's record of calls, for each order that is neither erased nor expired.

    Args:
        rows: The view's `physical_offset`, `group` and `state`.
    """
    store = model.master
    offsets = (row["physical_offset"] for row in files.read_log(directory / store.name))
    numbers = {offset: each.number for offset, (_, each) in zip(offsets, store.retained(), strict=False)}
    found = Counter(
        (numbers.get(offset), group, state)
        for offset, group, state in rows
        if state not in ("erased", "expired")
    )
    expected = Counter(
        (store.log[message[0]].number, group, "redriven" if state == RETURNED else state)
        for message in messages(store)
        for group, state in states(store, message).items()
    )
    missing, extra = expected - found, found - expected
    # No rule names the state of an order that a group has passed for another reason. But no listener has consumed it.
    for number, group, _ in [each for each in missing.elements() if each[2] == PASSED]:
        allowed = (each for each in +extra if each[:2] == (number, group) and each[1:] != (GROUP, "consumed"))
        if other := next(allowed, None):
            extra[other] -= 1
            missing[number, group, PASSED] -= 1
    if +missing or +extra:
        yield (
            "message_states",
            f"lacks {list(missing.elements())}, and should not have {list(extra.elements())}",
        )


def targets(model: Deployment, directory: Path, earlier: Deployment | None = None) -> Violations:
    """A table has exactly the model's rows. The model derives retained messages anew, as a rebuild does.

    Args:
        earlier: The model before a step that deletes rows in several commits. A table may still have any of its rows.
    """
    allowed = _expected_rows(earlier or model)
    for (name, path), expected in _expected_rows(model).items():
        target = model.targets[name]
        ignored = ("message", "padding", *(["extra"] if isinstance(target, Feed) and target.has_gap else []))
        stored = files.read_table(directory / path)
        if name == EVENTS_TABLE:
            stored = list(map(_widened, stored))
        optional = [_order_row(target, *row) for row in target.rows if row[1] in target.optional]
        found, expected, most, optional = (
            Counter(
                _text({column: row[column] for column in row if not column.startswith(ignored)})
                for row in rows
            )
            for rows in (stored, expected, allowed.get((name, path), []), optional)
        )
        most |= expected
        expected -= optional
        if not expected <= found <= most:
            missing, extra = sorted((expected - found).elements()), sorted((found - most).elements())
            yield f"{path} target", f"lacks {missing}, and should not have {extra}"


def _expected_rows(model: Deployment) -> dict[tuple[str, str], list[dict[str, object]]]:
    """Return the rows of each table, by the name of its target and its path."""
    tables = {}
    for name, target in model.targets.items():
        if isinstance(target, Feed):
            for table in TABLES:
                rows = [columns_of(row, target.extras(table)) for _, row in target.rows if row.table == table]
                tables[name, f"{name}/{DATABASE}/{table}"] = rows
        elif name == EVENTS_TABLE:
            tables[name, name] = [_widened(event_fields(event)) for _, event in target.rows]
        else:
            tables[name, name] = [_order_row(target, *row) for row in target.rows]
    return tables


def _order_row(target: Target, index: int, change: Change) -> dict[str, object]:
    nulls = dict.fromkeys(target.bad_values.null_fields(index, change))
    return {"number": change.number, **order_fields(change), **nulls}


def bad_values(model: Deployment, directory: Path) -> Violations:
    """A table of orders counts the messages with a bad value, and is `inexact` if and only if it has skipped one."""
    for name in (name for name, target in model.targets.items() if target.topic == ORDERS):
        expected = model.targets[name].bad_values
        if (count := files.doubt_mark(directory / name, "body_errors")) not in expected.counts:
            yield f"body errors of {name}", f"{count}, expected {expected.counts}"
        is_inexact = files.doubt_mark(directory / name, "skipped_at") >= 0
        if is_inexact != bool(expected.skipped) and not (is_inexact and expected.has_erased_skip):
            yield f"skipped messages of {name}", f"{is_inexact}, expected {sorted(expected.skipped)}"


def _widened(event: dict[str, object]) -> dict[str, object]:
    """Give an event its widest types. Those of its table also depend on messages that have been erased or lost."""
    return event | {"amount": float(event["amount"]), "code": str(event["code"])}


def inferred_types(model: Deployment, directory: Path) -> Violations:
    """An inferred column is BIGINT until a message needs a wider type."""
    if EVENTS_TABLE not in model.targets:
        return
    found = files.column_types(directory / EVENTS_TABLE)
    widened = widened_types(changes_in(model.upstream[EVENTS].records, EVENTS))
    for column in ("id", "amount", "code"):
        if found.get(column) not in ("long", widened.get(column, "long")):
            yield f"type of {column}", str(found.get(column))


def feed_problems(model: Deployment, report: Report) -> Violations:
    """A refresh reports each table that differs from the database, and none unless messages were lost or a reload waits."""
    for name, inexact in report.inexact.items():
        feed = model.targets[name]
        if unreported := feed.differing_tables(model.master) - inexact.keys():
            yield f"unreported differences in {name}", str(sorted(unreported))
        requested = {table for table, text in inexact.items() if _REQUEST.search(text)}
        if requested != ({VISITS} if feed.awaits_reload else set()):
            yield f"reloads that wait in {name}", str(sorted(requested))
        if not (feed.has_lost_messages or all(map(_REQUEST.fullmatch, inexact.values()))):
            yield f"false alarms in {name}", str(inexact)


def _text(row: dict[str, object]) -> str:
    return json.dumps(
        {name: value for name, value in row.items() if value is not None}, default=int, sort_keys=True
    )


def erasures(model: Deployment, directory: Path) -> Violations:
    """No file holds data of an erasure that a store reports as complete.

    That covers the store and its targets, and for a master its slave. A backup is a store of its own.
    """
    reach = [(store, [store]) for store in (*model.stores, model.backup) if store]
    if model.slave and model.has_rejoined:
        reach.append((model.master, [model.slave]))
    for reporter, stores in reach:
        complete = [
            day
            for day, reported in files.erasure_states(directory / reporter.name).items()
            if reported == COMPLETE
        ]
        forbidden = {change.secret for day in complete for change in model.forbidden.get(day, ())}
        for place in [*(store.name for store in stores), *model.targets_of(*stores)] if forbidden else ():
            held = files.secrets_in(directory / place)
            if kept := {
                secret: str(held[secret].relative_to(directory)) for secret in forbidden & held.keys()
            }:
                yield (
                    f"erased data in {place}",
                    f"{kept}, although {reporter.name} has completed {sorted(complete)}",
                )


def outcome(
    model: Deployment, directory: Path, step: Operation, expected: Outcome, report: Report
) -> Violations:
    """Each message is delivered once, or after a kill at most twice. Losses and lag are counted, and erasures complete."""
    found, wanted = Counter(report.delivered), Counter(expected.delivered)
    may_repeat = report.was_killed and not isinstance(step, Publish)  # the model has a replay's repetitions
    if not wanted <= found <= (wanted + wanted if may_repeat else wanted):
        yield "deliveries", f"{sorted(report.delivered)}, expected {sorted(expected.delivered)}"
    # A killed run takes its count with it.
    if report.lost > expected.lost or (report.lost < expected.lost and not report.was_killed):
        yield "lost upstream", f"{report.lost}, expected {expected.lost}"
    if report.cancelled != expected.cancelled and not (report.was_killed and report.cancelled == 0):
        yield "cancelled", f"{report.cancelled}, expected {expected.cancelled}"
    if expected.lag is not None and report.lag not in expected.lag:
        yield "lag", f"{report.lag}, expected {expected.lag}"
    if expected.warns and not (report.has_warned or report.was_killed):
        yield "warnings", "none"
    recorded = files.erasure_states(directory / model.master.name)
    # An erasure that is repeated after a recovery may find nothing, and is then not recorded.
    unrecorded = {each.day for each in model.master.erasures if not each.messages} - recorded.keys()
    if waiting := {
        day: recorded.get(day) for day in expected.completed - unrecorded if recorded.get(day) != COMPLETE
    }:
        yield "incomplete erasures", f"by day, {waiting}"


def atomic_state(model: Deployment, directory: Path, earlier: Deployment | None = None) -> dict[str, str]:
    """Run the checks that must also hold after a kill, for the model either before or after the step."""
    return dict([*targets(model, directory, earlier), *erasures(model, directory), *backup(model, directory)])
