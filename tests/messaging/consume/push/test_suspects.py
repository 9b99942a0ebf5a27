"""Which deaths count against a message, and which calls may run together."""

import sys
from dataclasses import replace

import pytest

from commitlake.pipelines.messaging.consume.push import call_gate
from commitlake.pipelines.messaging.consume.push.call_gate import CallGate
from commitlake.pipelines.messaging.consume.push.suspects import CalledRange, CallRecord, find_suspects

QUEUE, OTHER = ("T", 0), ("%RETRY%g/T", 0)
SERIES = CallRecord("boot", frozenset({CalledRange(QUEUE, 5, 8), CalledRange(OTHER, 0, 1)}))


def alone(boot_id):
    return CallRecord(boot_id, frozenset({CalledRange(QUEUE, 6, 7)}), alone=600)


def test_death_counts_only_with_one_call_and_without_a_reboot():
    suspects = find_suspects(
        [SERIES, alone("boot"), alone("earlier boot"), alone("boot")], "boot", {QUEUE: 0, OTHER: 0}
    )
    assert (suspects[QUEUE].deaths, suspects[OTHER].deaths) == ({600: 2}, {})
    assert [suspects[QUEUE].first_from(each) for each in (0, 7, 8)] == [5, 7, sys.maxsize]


def test_reset_of_the_queue_forgets_its_deaths():
    later = replace(alone("boot"), generation=1)
    assert find_suspects([alone("boot"), later], "boot", {QUEUE: 1})[QUEUE].deaths == {600: 1}
    assert CallRecord.parse(later.as_json()) == later


def test_record_survives_its_file_and_shrinks_as_queues_pass_it():
    assert CallRecord.parse(alone("boot").as_json()) == alone("boot")
    assert SERIES.without_settled({QUEUE: 7}) == SERIES
    assert SERIES.without_settled({QUEUE: 8}).ranges == {CalledRange(OTHER, 0, 1)}


@pytest.mark.parametrize(
    "text", ["", SERIES.as_json()[:-9], "[]", SERIES.as_json().replace(": 1,", ": 2,", 1)]
)
def test_incomplete_or_unknown_record_is_ignored(text):
    assert CallRecord.parse(text) is None


def test_call_runs_alone_once_the_others_have_ended(monkeypatch):
    monkeypatch.setattr(call_gate, "RESERVED_SECONDS", 3600)
    gate = CallGate()
    assert (gate.enter("a"), gate.enter("b")) == (True, True)
    gate.reserve()
    gate.leave("a")
    assert (gate.enter("suspect", is_alone=True), gate.enter("c")) == (False, False)
    gate.leave("b")
    assert (gate.enter("suspect", is_alone=True), gate.enter("next", is_alone=True)) == (True, False)
    monkeypatch.setattr(call_gate, "RESERVED_SECONDS", 0)
    gate.reserve()
    assert not gate.enter("c")
    gate.leave("suspect")
    assert gate.enter("c")
