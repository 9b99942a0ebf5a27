"""Find the tables that a routing or a repeat makes unprovable. This reads only the messages, never the product."""

import json
import re
from collections import Counter, defaultdict

# A row shows which columns it was written with, and cannot precede its table. So its order with a CREATE or an ALTER of
# columns follows from the messages. Its order with these statements does not.
REPLACES_ROWS = ("TRUNCATE", "RENAME", "ERASE")


def unprovable_tables(recording, routing, has_outage=False):
    """Return, by table, why it need only be equal or reported. Every other table must be equal and `ok`."""
    reasons = dict(recording.unprovable)
    if recording.tool.startswith("canal"):
        messages = recording.routings[routing]
        reasons |= _repeated_without_key(messages) | (_without_key(messages) if has_outage else {})
        together = defaultdict(list)
        for each in messages:
            together[each.batch].append(each)
        partitioned = {each.table for each in messages if each.queue}
        for group in together.values():
            reasons |= _unordered_statements(group, partitioned) | _unordered_keys(group)
        _follow_renames(reasons, messages)
    else:
        reasons |= _swapped_with_empty_copy(recording.routings[routing])
    return reasons


def doubtful_tables(recording, routing):
    """Return, by table, why it may be reported although it must be equal."""
    messages = recording.routings[routing]
    if recording.tool.startswith("canal"):
        return _older_than_the_feed(messages)
    reasons = _defaults_that_may_be_null(messages) | _repeated_at_one_position(messages)
    _follow_renames(reasons, messages)
    return reasons


def _older_than_the_feed(messages):
    """Canal sends no existing rows, so only a table that it saw being created is known to have had none."""
    statements = (each for each in messages if re.search(r"\b(CREATE|RENAME)\b", each.statement or "", re.I))
    named = {name.rpartition(".")[2].lower() for each in statements for name in _named_tables(each)}
    older = {
        each.table for each in messages if each.rows and each.table.rpartition(".")[2].lower() not in named
    }
    return dict.fromkeys(older, "no message shows that it was empty when the feed began")


def _defaults_that_may_be_null(messages):
    """Debezium can replace NULLs by defaults. A NULL in a column with a default shows that it does not, from then on.

    The setting can change at any restart, and topics overtake each other, so that holds only for the same table.
    """
    reasons, keeps_nulls = {}, set()
    for message in (each for each in messages if each.rows and each.table not in keeps_nulls):
        fields = {each["field"]: each for each in json.loads(message.body)["schema"]["fields"]}
        defaulted = [each for each in fields["after"]["fields"] if each["optional"] and "default" in each]
        if any(message.rows[0][each["field"]] is None for each in defaulted):
            keeps_nulls.add(message.table)
        elif any(message.rows[0][each["field"]] == each["default"] for each in defaulted):
            reasons[message.table] = "no message shows that a value equal to the default was not NULL"
    return reasons


def _named_tables(message):
    words = re.findall(r"[\w.]+", re.sub(r"`|/\*.*?\*/", "", message.statement))
    keywords = {"ALTER", "RENAME", "TRUNCATE", "DROP", "TABLE", "TO", "IF", "EXISTS"}
    return {each if "." in each else f"shop.{each}" for each in words if each not in keywords}


def _unordered_statements(group, partitioned):
    """A batch is ordered only within a partition. `es` is when a statement began to wait for its locks.

    A message does not name its partition, and two can share a queue. So for the `partitioned` tables, only `ts` orders it.
    """
    reasons = {}
    for statement in (each for each in group if each.payload["type"] in REPLACES_ROWS):
        named = _named_tables(statement)
        for other in group:
            if other.table in named and (other.topic, other.queue) != (statement.topic, statement.queue):
                reasons[other.table] = f"`{statement.statement}` shares its batch with another queue"
            elif (
                other.table in named
                and other.rows
                and named & partitioned
                and other.payload["ts"] == statement.payload["ts"]
            ):
                reasons[other.table] = f"`{statement.statement}` may share its queue with another partition"
    return reasons


def _unordered_keys(group):
    """A key update goes to the queue of the new key, apart from the other changes of the old one."""
    queues = defaultdict(set)
    for message in group:
        names = message.payload["pkNames"] or ()
        olds = message.payload["old"] or [{}] * len(message.rows)
        for row, old in zip(message.rows, olds, strict=True):
            for image in (row, row | old):
                queues[message.table, *(image[name] for name in names)].add(message.queue)
    reason = "changes of one key share a batch, but not a queue"
    return {table: reason for (table, *key), used in queues.items() if key and len(used) > 1}


def _without_key(messages):
    reason = (
        "without a key, a deletion that overtakes its row looks like that of a row which predates the feed"
    )
    return {each.table: reason for each in messages if each.rows and not each.payload["pkNames"]}


def _repeated_without_key(messages):
    seen, reasons = {}, {}
    for each in messages:
        if each.rows and not each.payload["pkNames"]:
            change = json.dumps([each.table, *map(each.payload.get, ("es", "type", "data", "old"))])
            if seen.setdefault(change, each.batch) != each.batch:
                reasons[each.table] = (
                    "without a key, a repeated message looks like a second, identical change"
                )
    return reasons


def _repeated_at_one_position(messages):
    """PostgreSQL's COPY gives one position to several rows, which may be identical in a table without a key."""
    keyless = (each for each in messages if each.rows and not each.key and each.payload["op"] != "r")
    changes = Counter(
        (each.table, each.payload["source"].get("sequence"), str(each.rows)) for each in keyless
    )
    reason = "without a key, a repeated message looks like another row of one COPY"
    return {table: reason for (table, sequence, _), count in changes.items() if sequence and count > 1}


def _swapped_with_empty_copy(messages):
    """Debezium sends the statements on a table that it does not capture, so a copy without rows may have had some."""
    filled, reasons = set(), {}
    for each in messages:
        if found := re.fullmatch(r"RENAME TABLE (\S+) TO (\S+)", (each.statement or "").replace("`", "")):
            old, new = (name if "." in name else f"shop.{name}" for name in found.groups())
            if old not in filled and new in filled:
                reasons[new] = "it was swapped with a copy that had no rows, or was not captured"
            filled |= {new} if old in filled else set()
        elif each.rows:
            filled.add(each.table)
    return reasons


def _follow_renames(reasons, messages):
    for each in messages:
        is_rename = re.search(r"^RENAME |RENAME TO", each.statement or "")
        if is_rename and (doubted := sorted(_named_tables(each) & reasons.keys())):
            for name in _named_tables(each):
                reasons.setdefault(name, f"it shares a rename with {doubted[0]}")
