"""The rules of `message_states`. One query decides all cases, each of which has its own topic and groups."""

from collections import defaultdict
from dataclasses import dataclass, field

import numpy as np
import pytest
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.arrow import frame_of
from commitlake.pipelines.reading.query.key_positions import fair_key
from commitlake.pipelines.storage.encodings.offset_blocks import to_blocks
from commitlake.pipelines.storage.rocketmq.names import CANCELLATION_TOPIC
from commitlake.pipelines.storage.rocketmq.redaction import ERASED_MARK, EXPIRED_MARK
from commitlake.pipelines.storage.views.read import ViewReader
from commitlake.pipelines.storage.views.states import STATE_FACTS
from tests.harness import DISCARDED, HALF, OP, SCHEDULE, START_MS, WHEEL, raw

pytestmark = pytest.mark.slow

DUE_MS = START_MS + 60_000
# Upper-case names are properties, and the others are columns. `#` stands for the number of the case.
DELAYED = {"topic": SCHEDULE, "REAL_TOPIC": "T#", "due_ms": DUE_MS}
TIMED = {"topic": WHEEL, "REAL_TOPIC": "T#", "due_ms": DUE_MS, "TIMER_OUT_MS": DUE_MS}
UNLINKED = {"origin_offset": None, "source_offset": None}
CANCEL = TIMED | UNLINKED | {"UNIQ_KEY": "other", "TIMER_DEL_UNIQKEY": "T#+u#"}
PREPARED = {"topic": HALF, "REAL_TOPIC": "T#", "due_ms": DUE_MS, "queue_offset": 50}
MARKED, MARKER = PREPARED | {"queue_offset": 77}, {"topic": OP, "UNIQ_KEY": "", "body": b"76,77,"}
DISCARD = {"topic": DISCARDED, "REAL_TOPIC": "T#"}
OF_GROUP = {"RETRY_TOPIC": "T#", "reconsume_times": 1, "claim": "group"}
BACKOFF = DELAYED | OF_GROUP | {"REAL_TOPIC": "%RETRY%g#"}
RETRY = OF_GROUP | {"topic": "%RETRY%g#", "claim": "settle"}
DEAD = OF_GROUP | {"topic": "%DLQ%g#", "reconsume_times": 2}
FOR_ALL = {"topic": CANCELLATION_TOPIC, "UNIQ_KEY": "", "purpose": "cancel", "claim": "cancel"}
FOR_GROUP, FOR_OTHER = FOR_ALL | {"claim": "cancel:g#"}, FOR_ALL | {"claim": "cancel:other"}
UNPARKED = FOR_ALL | {"claim": "settle"}
REDRIVEN = {"purpose": "redrive", "queue_offset": 1, "reconsume_times": 0}
ERASED, EXPIRED = ({"sys_flag": mark, "UNIQ_KEY": ""} for mark in (ERASED_MARK, EXPIRED_MARK))
ARCHIVED = UNLINKED | {"append_id": "archive 0A 1 0 0 broker-a"}
DELETED = {"origin_offset": -99}  # the original has left the log
FLOORS = {
    "schedule:6": 1,
    "timer:queue_offset": 1,
    "timer:read_time_ms": DUE_MS,
    "half": 1,
    "deleted:Gone": 10**9,
}


def imported(*rows: dict) -> list[dict]:
    return [row | UNLINKED | {"append_id": "import:0", "claim": None} for row in rows]


@dataclass
class Case:
    """Log rows, each derived from the one before, and the (state, attempts, due time) of each message in group `g`.

    Attributes:
        read, retries_read: The group's offsets in its topic and retry topic, by client id if there are several.
    """

    rows: list[dict]
    expected: list[tuple]
    read: int | dict | None = 1
    retries_read: int | dict | None = None
    tables: dict[str, list[dict]] = field(default_factory=dict)
    group: str | None = "g#"


def case(rows, state, attempts=0, due_ms=None, read=1, retries_read=None, group="g#", **tables) -> Case:
    listed = {name: each if isinstance(each, list) else [each] for name, each in tables.items()}
    return Case(rows, [(state, attempts, due_ms)], read, retries_read, listed, group)


def subscribed(kind: str, expression: str) -> dict:
    return {"topic": "T#", "expression_type": kind, "expression": expression}


def starting(generation: int) -> dict:
    """Return the tables of a subscription whose first offsets will have a generation."""
    attributes = {"commitlake.first.generation.T#": str(generation)} if generation else {}
    return {"subscriptions": subscribed("TAG", "*"), "subscription_groups": {"attributes": attributes}}


def failure(outcome: str, at: int = 0, **more) -> dict:
    return {
        "source_offset": at,
        "origin_offset": 0,
        "attempt": 1,
        "failed_ms": START_MS + at,
        "outcome": outcome,
        **more,
    }


def paused(tries: int) -> dict:
    return {"topic": "T#", "queue_id": 0, "queue_offset": 0, "tries": tries, "due_ms": DUE_MS}


def skip(reason: str, at: int = 0, generation: int = 0) -> dict:
    return {"source_offset": at, "origin_offset": 0, "generation": generation, "reason": reason}


def changes(*steps: tuple[str, int, int], topic: str = "T#", **columns) -> list[dict]:
    """Return a queue's history, given each row's `cause`, `read_to` and `next_offset`. The last has generation -1."""
    return [
        {
            "topic": topic,
            "queue_id": 0,
            "client_id": "",
            "sequence": at,
            "generation": at - len(steps),
            **columns,
        }
        | {"cause": cause, "read_from": steps[at - 1][2] if at else 0, "read_to": end, "next_offset": start}
        for at, (cause, end, start) in enumerate(steps)
    ]


def ahead(offset: int, **more) -> dict:
    row = {"topic": "T#", "queue_id": 0, "client_id": "", "generation": 0}
    return row | {"queue_offset": offset, "bits": 1 << offset % 64, **more}


def lagging(value: str | None, start: int = 0, end: int = 9, **more) -> dict:
    """Return a key's range. `key_hash` is its value until `views` hashes it."""
    row = {"topic": "T#", "queue_id": 0, "client_id": "", "origin": "", "generation": 0, "front": 99}
    rule = {"property": "TENANT", "expression_type": "TAG", "expression": "*"}
    return row | rule | {"key_hash": value, "next_offset": start, "end_offset": end} | more


def block(offset: int, **more) -> dict:
    no_key = dict.fromkeys(("property", "expression_type", "expression", "end_offset"))
    return lagging(None, offset, bits=to_blocks(np.array([offset]))[0][1], **no_key | more)


def fair(rows, state, *positions, attempts=None, read=0, **more) -> Case:
    """Return the case of a group with `fair_by`. A single row is a message of tenant `a` at queue offset 5."""
    rows = [OF_A | rows] if isinstance(rows, dict) else rows
    attempts = int(state == "consumed") if attempts is None else attempts
    return case(rows, state, attempts, read=read, key_positions=list(positions), **more)


def retry_of_a(state, attempts, *positions, **more) -> Case:
    rows, read = [{}, BACKOFF, RETRY | OF_A], {"": 0, "topic": 200, "topic:T#": 2, "topic:X": 0}
    return fair(rows, state, *positions, attempts=attempts, read=1, retries_read=read, **more)


OF_A, HOLD = {"TENANT": "a", "queue_offset": 5}, {"held_until_ms": DUE_MS}
IN_RETRIES, CLIENTS = {"topic": "%RETRY%g#", "origin": "T#"}, {"x": 0, "y": 0}
ONLY_A = {"expression_type": "TAG", "expression": "a"}
NEXT_B = {"next_expression_type": "TAG", "next_expression": "b"}
A_TO_B = {
    "subscriptions": subscribed("TAG", "b"),
    "offset_history": changes(("filter", 99, 99), generation=0, **ONLY_A | NEXT_B),
}
CASES = {
    "no group": case([{}], "stored", read=None, group=None),
    "scheduled without a group": case([TIMED], "scheduled", 0, DUE_MS, read=None, group=None),
    "unread": case([{}], "waiting", read=0),
    "only subscribed": case([{}], "waiting", read=None, subscriptions=subscribed("TAG", "*")),
    "queue without an offset": case([{"queue_id": 1}], "waiting"),
    "slowest client": case([{}], "waiting", read={"a": 1, "b": 0}),
    "read": case([{}], "consumed", 1),
    "delayed": case([DELAYED], "scheduled", 0, DUE_MS),
    "further levels": case([DELAYED | {"TIMING-LIST": "1,2,"}], "scheduled", 0, DUE_MS + 6_000),
    "level above the highest": case([DELAYED | {"TIMING-LIST": "99"}], "scheduled", 0, DUE_MS + 7_200_000),
    "invalid levels": case([DELAYED | {"TIMING-LIST": "1,x"}], "scheduled", 0, DUE_MS),
    "delivered": case([DELAYED, {}], "consumed", 1),
    "rolled": case([TIMED, TIMED | {"purpose": "roll"}], "scheduled", 0, DUE_MS),
    "cancelled": case([TIMED, CANCEL], "cancelled"),
    "cancelled twice": case([TIMED, CANCEL, CANCEL], "cancelled"),
    "cancelled too late": case([TIMED, {}, CANCEL], "consumed", 1),
    "other slot": case([TIMED, CANCEL | {"due_ms": 1}], "scheduled", 0, DUE_MS),
    "other topic": case([TIMED, CANCEL | {"TIMER_DEL_UNIQKEY": "Other+u#"}], "scheduled", 0, DUE_MS),
    "sent after the cancellation": case([TIMED, CANCEL | {"UNIQ_KEY": "CANCEL-BEFORE-1-a"}], "scheduled", 0, DUE_MS),
    "checked": case([PREPARED, PREPARED], "open_transaction"),
    "rolled back": case([PREPARED, {"topic": OP, "purpose": "rollback"}], "rolled_back"),
    "committed": case([PREPARED, {}, {"topic": OP, "purpose": "commit"}], "consumed", 1),
    "repeated commit": case([PREPARED, {"topic": OP, "purpose": "commit"}], "rolled_back"),
    "discarded": case([PREPARED, DISCARD], "discarded"),
    "backoff": case([{}, BACKOFF], "retrying", 1, DUE_MS),
    "retry unread": case([{}, BACKOFF, RETRY], "retrying", 1),
    "retry read": case([{}, BACKOFF, RETRY], "consumed", 2, retries_read=1),
    "own topic behind": case([{}, BACKOFF, RETRY], "retrying", 1, retries_read={"": 0, "topic": 5, "topic:T#": 0}),
    "other topic behind": case([{}, BACKOFF, RETRY], "consumed", 2, retries_read={"": 0, "topic": 5, "topic:X": 0}),
    "dead": case([{}, BACKOFF, RETRY, DEAD], "dead_lettered", 2, retries_read=1),
    "redriven": case([{}, DEAD, REDRIVEN], "redriven"),
    "redrive read": case([{}, DEAD, RETRY | REDRIVEN], "consumed", 1, retries_read=2),
    "redriven elsewhere": case([{}, DEAD, REDRIVEN | {"topic": "Manual"}], "redriven"),
    "two dead letters, one redrive": case([{}, DEAD, DEAD, RETRY | REDRIVEN], "consumed", 1, retries_read=2),
    "dead again": case([{}, DEAD, REDRIVEN, DEAD], "dead_lettered", 2, read=2),
    "dropped": case([{}], "dropped", 1, failures=failure("dropped")),
    "oversized": case([{}], "dead_lettered", 1, failures=failure("oversized")),
    "oversized and redriven": case([{}, REDRIVEN], "consumed", 1, read=2, failures=failure("oversized")),
    "errors": case([{}, BACKOFF, RETRY, DEAD], "dead_lettered", 2,
                   failures=[failure("dead_letter", 2, error="last"), failure("retry", error="first")]),
    "orderly": case([{}], "retrying", 2, DUE_MS, read=0, in_flight=paused(2)),
    "held after two attempts": case([{}], "retrying", 2, DUE_MS, read=0, in_flight=paused(-2)),
    "held": case([{}], "waiting", 0, DUE_MS, read=0, in_flight=paused(0)),
    "other tag": case([{"TAGS": "c"}], "filtered_out", subscriptions=subscribed("TAG", "a || b")),
    "no tag": case([{}], "filtered_out", subscriptions=subscribed("TAG", "a ||")),
    "own tag": case([{"TAGS": "b"}], "consumed", 1, subscriptions=subscribed("TAG", "a ||\tb ")),
    "SQL92 unread": case([{}], "waiting", read=0, subscriptions=subscribed("SQL92", "a > 1")),
    "SQL92 read": case([{}], "unknown", None, subscriptions=subscribed("SQL92", "a > 1")),
    "class read": case([{}], "unknown", None, subscriptions=subscribed("CLASS", "Mine")),
    "SQL92 retried": case([{}, BACKOFF, RETRY], "consumed", 2, retries_read=1, subscriptions=subscribed("SQL92", "a > 1")),
    "erased": case([DELAYED | ERASED], "erased", None),
    "expired": case([EXPIRED], "expired", None),
    "expired after its delivery": case([TIMED, EXPIRED], "expired", None, read=None, group=None),
    "dead letter of an expired message": case([EXPIRED, DEAD], "dead_lettered", 2),
    "rolled by retention": case([TIMED | DELETED, TIMED | DELETED], "scheduled", 0, DUE_MS),
    "original deleted": case([RETRY | DELETED, DEAD | DELETED], "dead_lettered", 2),
    "only an error is left of the group": case([REDRIVEN | DELETED], "stored", read=None, group=None,
                                               failures=failure("dead_letter", -99, origin_offset=-99)),
    "cancelled unread": case([{}, FOR_GROUP], "cancelled", read=0),
    "cancelled in another group": case([{}, FOR_OTHER], "waiting", read=0),
    "cancelled without a group": case([{}, FOR_ALL], "cancelled", read=None, group=None),
    "cancelled during its call": case([{}, FOR_ALL], "consumed", 1),
    "cancelled and passed": case([{}, FOR_ALL], "cancelled", skips=skip("cancelled")),
    "cancelled delay": case([DELAYED, UNPARKED, FOR_ALL], "cancelled"),
    "cancelled delay in one group": case([DELAYED, FOR_GROUP], "cancelled"),
    "cancelled, still parked": case([DELAYED, FOR_ALL], "cancelled"),
    "cancelled before its backoff": case([{}, FOR_GROUP, BACKOFF], "cancelled", 1),
    "backoff cancelled in another group": case([{}, BACKOFF, FOR_OTHER], "retrying", 1, DUE_MS),
    "cancelled transaction": case([PREPARED, FOR_ALL], "cancelled"),
    "cancelled backoff": case([{}, BACKOFF, UNPARKED, FOR_GROUP], "cancelled", 1),
    "cancelled before its retry": case([{}, FOR_ALL, BACKOFF, RETRY], "cancelled", 1),
    "cancelled hold": case([{}, FOR_ALL], "cancelled", 2, read=0, in_flight=paused(-2)),
    "cancelled dead letter": case([{}, DEAD, FOR_GROUP], "cancelled", 2),
    "cancelled redrive": case([{}, DEAD, REDRIVEN, FOR_GROUP], "cancelled"),
    "cancelled after its drop": case([{}, FOR_GROUP], "cancelled", 1, failures=failure("dropped")),
    "cancelled without its original": case([FOR_ALL | DELETED, RETRY | DELETED], "cancelled", 1),
    "only a cancellation": Case([FOR_ALL | DELETED], []),
    "imported cancellation record": Case(imported(FOR_ALL), []),
    "imported, cancelled here": case([*imported(TIMED, {}), FOR_ALL | {"origin_offset": 1}], "cancelled", read=0),
    "finished ahead": case([{"queue_offset": 70}], "consumed", 1, finished_ahead=[ahead(5), ahead(70)]),
    "overtaken": case([{"queue_offset": 70}], "waiting", finished_ahead=[ahead(6), ahead(71)]),
    "finished before a reset": case([{}], "waiting", read=0, finished_ahead=ahead(0, generation=-1)),
    "finished by one client": case([{}], "waiting", read={"a": 0, "b": 0}, finished_ahead=ahead(0, client_id="a")),
    "finished ahead, then cancelled": case([{}, FOR_ALL], "consumed", 1, read=0, finished_ahead=ahead(0)),
    "other key lags": fair({}, "consumed", lagging("b")),
    "own key lags": fair({}, "waiting", lagging("b"), lagging("a", 5, 6)),
    "between two ranges": fair({}, "consumed", lagging("a", 0, 5), lagging("a", 6, 9)),
    "in a second range": fair({}, "waiting", lagging("a", 0, 2), lagging("a", 4, 9)),
    "at the front": fair({}, "waiting", lagging("b", 0, 5, front=5)),
    "range below the offset": fair({}, "consumed", lagging("a"), read=6),
    "front of another queue": fair({"queue_id": 1}, "waiting", lagging("b")),
    "void front": fair({}, "waiting", lagging("b", generation=-1)),
    "void range": fair({}, "consumed", lagging("a", generation=-1, **HOLD), lagging("b")),
    "in a block": fair({}, "waiting", block(5)),
    "in a block's last bit": fair({"queue_offset": 63}, "waiting", block(63)),
    "not in a block": fair({}, "consumed", block(4), block(69)),
    "key without the property": fair([{}], "waiting", lagging(None)),
    "key with the property": fair({}, "consumed", lagging(None)),
    "key is the tag": fair({"TAGS": "t"}, "waiting", lagging("a", 0, 2), lagging("t", property="TAGS")),
    "key of the former property": fair({"TAGS": "t"}, "waiting", lagging("a"), lagging("t", 9, 20, property="TAGS")),
    "value of another property": fair({"TAGS": "t"}, "consumed", lagging("t"), lagging("a", property="TAGS")),
    "key with an odd name": fair({"É.\\E(": "ü\x01é"}, "waiting", lagging("ü\x01é", property="É.\\E(")),
    "repeated property": fair({"TENANT": "b\x02TENANT\x01a\x02TENANT\x01", "MY_TENANT": "c"}, "waiting", lagging("a")),
    "key of the delivered record": fair([DELAYED | {"TENANT": "b"}, OF_A], "waiting", lagging("a")),
    "lagging and finished ahead": fair({}, "consumed", lagging("a"), finished_ahead=ahead(5)),
    "lagging and cancelled": fair([OF_A, FOR_GROUP], "cancelled", lagging("a")),
    "cancelled below the front": fair([OF_A, FOR_GROUP], "consumed", lagging("b")),
    "held key": fair({}, "waiting", block(5), lagging("a", 0, 0, **HOLD), due_ms=DUE_MS),
    "held in another queue": fair({"queue_id": 1}, "waiting", lagging("a", **HOLD), due_ms=DUE_MS),
    "other key held": fair({}, "waiting", lagging("a"), lagging("b", **HOLD)),
    "finished before the hold": fair({}, "consumed", lagging("a", 6, **HOLD)),
    "void hold": fair({}, "waiting", lagging("a", generation=-1, **HOLD)),
    "retry lags": retry_of_a("retrying", 1, lagging("a", 2, **IN_RETRIES)),
    "retry below the front": retry_of_a("consumed", 2, lagging("b", 2, **IN_RETRIES),
                                        lagging("a", **IN_RETRIES | {"origin": "X"})),
    "front of another origin": retry_of_a("retrying", 1, lagging("b", **IN_RETRIES | {"origin": "X"})),
    "retry of a held key": retry_of_a("retrying", 1, lagging("a", 1, **HOLD), due_ms=DUE_MS),
    "below all fronts": fair({}, "consumed", lagging("b", client_id="x"), block(0, client_id="y"), read=CLIENTS),
    "lags in one client": fair({}, "waiting", lagging("b", client_id="x"), block(5, client_id="y"), read=CLIENTS),
    "client without a front": fair({}, "waiting", lagging("b", client_id="x"), read=CLIENTS),
    "client has caught up": fair({}, "consumed", lagging("b", client_id="x"), read=CLIENTS | {"y": 6}),
    "read before a new filter": fair({"TAGS": "a"}, "consumed", lagging("b", **ONLY_A), **A_TO_B),
    "left out by the range's filter": fair({"TAGS": "b"}, "filtered_out", lagging("a", **ONLY_A), **A_TO_B),
    "lags behind a new filter": fair({"TAGS": "a"}, "filtered_out", lagging("a", **ONLY_A), **A_TO_B),
    "lags under both filters": fair({"TAGS": "b"}, "waiting", lagging("a", expression="a||b"), **A_TO_B),
    "lags under SQL92": fair({}, "waiting", lagging("a", expression_type="SQL92", expression="a > 1")),
    "left out by a new filter": fair({"TAGS": "a"}, "filtered_out", read=99, skips=skip("filtered"), **A_TO_B),
    "lagged at a reset": fair({}, "skipped", read=99, skips=skip("passed", 0, -1),
                              offset_history=changes(("reset", 99, 99))),
    "lagged at a reset back": fair({}, "waiting", skips=skip("passed", 0, -1), offset_history=changes(("reset", 99, 0))),
    "read below the front after a reset": fair({}, "consumed", lagging("b"), skips=skip("passed", 0, -1),
                                               offset_history=changes(("reset", 99, 0))),
    "lagged in a replay": fair({}, "consumed", read=99, skips=skip("passed", 0, -1),
                               offset_history=changes(("reset", 99, 0), ("reset", 99, 99))),
    "lagged at two resets": fair({}, "skipped", read=99, skips=skip("passed", 0, -2),
                                 offset_history=changes(("reset", 99, 0), ("reset", 0, 99))),
    "lagged at a failed reset": fair({}, "waiting", lagging("a"), skips=skip("passed")),
    "read after a failed reset": fair({}, "consumed", lagging("b"), skips=skip("passed")),
    "too old": case([{}], "skipped", skips=skip("too_old")),
    "replaced ahead of the offset": case([{}], "skipped", read=0, skips=skip("replaced")),
    "skipped before the first commit": case([{}], "skipped", read=None, skips=skip("too_old"), **starting(0)),
    "skipped before an unsubscription": case([{}], "waiting", read=None, skips=skip("too_old"), **starting(1)),
    "skipped after an unsubscription": case([{}], "skipped", read=None, skips=skip("too_old", 0, 1), **starting(1)),
    "finished before an unsubscription": case([{}], "waiting", read=None, finished_ahead=ahead(0), **starting(1)),
    "skipped by another group": case([{}], "consumed", 1, skips=skip("too_old") | {"group": "other"}),
    "skipped, then cancelled": case([{}, FOR_ALL], "skipped", skips=skip("too_old")),
    "skipped, then redriven": case([{}, RETRY | REDRIVEN], "consumed", 1, retries_read=2, skips=skip("too_old")),
    "retry too old": case([{}, BACKOFF, RETRY], "skipped", 1, retries_read=1, skips=skip("too_old", 2)),
    "late start": case([{}], "skipped", offset_history=changes(("start", 0, 1))),
    "read after a late start": case([{"queue_offset": 1}], "consumed", 1, read=2, offset_history=changes(("start", 0, 1))),
    "reset forward": case([{}], "skipped", offset_history=changes(("reset", 0, 1))),
    "retry passed by a reset": case([{}, BACKOFF, RETRY], "skipped", 1, retries_read=1,
                                    offset_history=changes(("reset", 0, 1), topic="%RETRY%g#")),
    "reset back": case([{}], "waiting", read=0, skips=skip("too_old", 0, -1), offset_history=changes(("reset", 1, 0))),
    "read after a reset": case([{}], "consumed", 1, skips=skip("too_old", 0, -1), offset_history=changes(("reset", 1, 0))),
    "read before a reset": case([{}], "consumed", 1, offset_history=changes(("reset", 1, 0), ("reset", 0, 1))),
    "skipped before a reset": case([{}], "skipped", skips=skip("too_old", 0, -1), offset_history=changes(("reset", 1, 1))),
    "filter narrowed": case([{}], "consumed", 1, subscriptions=subscribed("TAG", "a"),
                            offset_history=changes(("filter", 1, 1), **ONLY_A | {"expression": "*"})),
    "filter widened": case([{}], "filtered_out", offset_history=changes(("filter", 1, 1), **ONLY_A)),
    "imported delivery": case(imported(TIMED, {}), "consumed", 1),
    "imported, delivered here": case([*imported(TIMED), {}], "consumed", 1),
    "imported retry": case(imported({}, BACKOFF, RETRY | {"born_timestamp": 1}), "consumed", 2, retries_read=1),
    "imported dead letter": case(imported(DEAD), "dead_lettered", 2),
    "imported, redriven here": case([*imported({}, DEAD), REDRIVEN | {"origin_offset": 1}], "redriven"),
    "imported bare cancellation": case(imported(TIMED, CANCEL | {"TIMER_DEL_UNIQKEY": "u#"}), "cancelled"),
    "imported check": case(imported(PREPARED, PREPARED), "open_transaction"),
    "imported rollback": case(imported(MARKED, MARKER), "rolled_back"),
    "imported late marker": case(imported(MARKED, MARKER, DISCARD), "rolled_back"),
    "imported check after commit": case(imported(PREPARED, {"sys_flag": 8}, PREPARED), "consumed", 1),
    "imported keyless commit": case(
        imported(PREPARED | {"UNIQ_KEY": ""}, {"UNIQ_KEY": "", "sys_flag": 8, "prepared_transaction_offset": 0}),
        "consumed", 1),
    "imported erasure": case(imported(ERASED, DEAD | ERASED), "erased", None),
    "imported resend": Case(imported({}, {"queue_offset": 1}), [("consumed", 1, None), ("waiting", 0, None)]),
    "below the level's watermark": case(imported(DELAYED | {"queue_id": 5}), "unknown", None),
    "above the timer's watermark": case(imported(TIMED), "scheduled", 0, DUE_MS),
    "below the timer's watermark": case(imported(TIMED | {"TIMER_OUT_MS": DUE_MS - 1}), "unknown", None),
    "below the half watermark": case(imported(PREPARED | {"queue_offset": 0}), "rolled_back"),
    "deleted topic": case(imported({"topic": "Gone"}), "stored", group=None,
                          subscriptions=subscribed("TAG", "*") | {"topic": "Gone"}),
    "POP retry": case(imported({}, {"topic": "%RETRY%g#_T#", "reconsume_times": 1}), "retrying", 1),
    "retried upstream": case([ARCHIVED, RETRY | ARCHIVED], "unknown", None),
}  # fmt: skip
_OFFSETS = ("physical_offset", "origin_offset", "source_offset", "prepared_transaction_offset")
_ZEROS = dict.fromkeys(("queue_id", "queue_offset", "sys_flag", "body_crc", "reconsume_times"), 0)


def numbered(row: dict, number: int) -> dict:
    """Give a row the names and offsets of its case."""

    def own(name, value):
        if name == "attributes":
            return {own("key", key): text for key, text in value.items()}
        if name in _OFFSETS and value is not None:
            return number if value < 0 else (number + 1) * 1_000 + value
        return value.replace("#", str(number)) if isinstance(value, str) else value

    return {name: own(name, value) for name, value in row.items()}


def table_rows(each: Case) -> dict[str, list[dict]]:
    log = []
    for at, row in enumerate(each.rows):
        lineage = {"origin_offset": 0, "source_offset": at - 1, "claim": "settle"} if at else {}
        plain = {
            "topic": "T#",
            "append_id": "put",
            "born_timestamp": START_MS,
            "store_timestamp": START_MS + at,
        }
        properties = raw(
            **{"UNIQ_KEY": "u#"} | {name: value for name, value in row.items() if name.isupper()}
        )
        columns = {name: value for name, value in row.items() if not name.isupper()}
        log.append(
            _ZEROS
            | plain
            | lineage
            | columns
            | {"segment": 1_000, "physical_offset": at, "properties": properties}
        )
    offsets = [
        {"topic": topic, "queue_id": 0, "client_id": client, "next_offset": offset, "generation": 0}
        for topic, read in (("T#", each.read), ("%RETRY%g#", each.retries_read))
        if read is not None
        for client, offset in (read if isinstance(read, dict) else {"": read}).items()
    ]
    of_group = each.tables | {"consumer_offsets": offsets}
    return {"commitlog": log} | {
        name: [{"group": "g#"} | row for row in rows] for name, rows in of_group.items()
    }


@pytest.fixture(scope="module")
def views(spark) -> ViewReader:
    tables = defaultdict(list, floors=list(FLOORS.items()))
    for number, each in enumerate(CASES.values()):
        for name, rows in table_rows(each).items():
            tables[name] += [numbered(row, number) for row in rows]

    keys = [row for row in tables["key_positions"] if row["property"]]
    texts = [raw(**{row["property"]: row["key_hash"] or ""}) for row in keys]
    names = {row["property"] for row in keys}
    hashes = spark.createDataFrame([(text,) for text in texts], "properties string").select(
        F.struct(*(fair_key(name).alias(name) for name in names))
    )
    for row, (by_name,) in zip(keys, hashes.collect(), strict=True):
        row["key_hash"] = by_name[row["property"]]

    class Tables:
        def read(self, table):
            return frame_of(spark, tables[table.name], table.columns)

    return ViewReader(Tables())


@pytest.fixture(scope="module")
def states(views) -> dict[str, list]:
    found, names = defaultdict(list), list(CASES)
    for row in views.evaluate(STATE_FACTS).orderBy("physical_offset").collect():
        found[names[row.physical_offset // 1_000 - 1]].append(row)
    return found


@pytest.mark.parametrize("name", CASES)
def test_state_follows_from_the_records(states, name):
    each, number = CASES[name], str(list(CASES).index(name))
    assert [(row.state, row.attempts, row.due_ms) for row in states[name]] == each.expected
    for row in states[name]:
        assert row["group"] == (each.group and each.group.replace("#", number))
        assert row.topic == ("Gone" if name == "deleted topic" else f"T{number}")


@pytest.mark.parametrize(
    ("name", "facts"),
    [
        ("unread", (True, 0, None)),
        ("no group", (True, 0, None)),
        ("read", (False, 0, None)),
        ("rolled", (True, 0, 1)),
        ("backoff", (True, 0, 1)),
        ("retry unread", (True, 0, None)),
        ("own key lags", (True, 0, None)),
        ("other key lags", (False, 0, None)),
        ("dead", (True, 0, None)),
        ("dropped", (True, 0, None)),
        ("imported retry", (False, 2, None)),
        ("cancelled delay", (False, 0, None)),
        ("cancelled delay in one group", (False, 0, 0)),
    ],
)
def test_facts_name_the_record_to_act_on(states, name, facts):
    [row] = states[name]
    offsets = (row.record_origin, row.parked_offset)
    assert (row.is_open, *(each and each - row.physical_offset for each in offsets)) == facts


def test_cancelled_messages_are_not_scheduled(views):
    names = list(CASES)
    rows = views.frame("scheduled_messages").select("physical_offset").collect()
    listed = {names[offset // 1_000 - 1] for (offset,) in rows}
    assert {"delayed", "backoff", "backoff cancelled in another group"} <= listed
    assert {name for name in listed if name.startswith("cancelled")} == {"cancelled delay in one group"}


def test_properties_are_those_of_the_first_record(states):
    [row] = states["own tag"]
    assert row.properties == {"UNIQ_KEY": row.unique_key, "TAGS": "b"}


def test_error_is_the_last_one(states):
    assert [row.error for row in states["errors"] + states["read"]] == ["last", None]


@pytest.mark.parametrize(
    ("name", "detail"),
    [
        ("backoff", "attempt 2"),
        ("orderly", "attempt 3, blocking its queue"),
        ("repeated commit", "its commit was a repeat of another message"),
        ("retry read", "on attempt 2"),
        ("too old", "too old"),
        ("replaced ahead of the offset", "replaced by a newer message"),
        ("late start", "before the group's start"),
        ("reset forward", "passed by a reset"),
        ("lagged at a reset", "passed by a reset"),
        ("held", "held by its listener"),
        ("held key", "held by its listener"),
        ("other key held", None),
        ("left out by the range's filter", "because the group selects only “a”"),
        ("lags behind a new filter", "because the group selects only “b”"),
        ("left out by a new filter", "because the group had changed its filter"),
        ("cancelled backoff", None),
        ("oversized", "after 1 attempt"),
        ("redriven elsewhere", "to Manual"),
        ("redrive read", "after a redrive"),
        ("other tag", "because the group selects only “a || b”"),
        ("SQL92 read", "consumed, unless its SQL92 filter left it out"),
    ],
)
def test_detail_explains_the_state(states, name, detail):
    assert [row.detail for row in states[name]] == [detail]
