"""The order in which the calls of several keys start."""

import math
import time

import numpy as np
import pytest

from commitlake.pipelines.engine.plugins import turns as module
from commitlake.pipelines.engine.plugins.turns import Turns
from commitlake.pipelines.messaging.consume.keys.turns import (
    NO_KEYS,
    Candidates,
    KeyPace,
    TurnSource,
    choose_turns,
)


@pytest.fixture(autouse=True)
def no_running_calls(monkeypatch):
    monkeypatch.setattr(module, "_running", {})


def codes(text):
    return np.array([ord(each.lower()) for each in text], np.int64)


def chosen(text, pace=None, levels=(0, 0), size=1, count=99, seconds=1, first_queue=0):
    """Each letter is a message of that key. Capitals are in the second queue."""
    waiting = Candidates(
        codes(text), np.array([int(each.isupper()) for each in text]), np.arange(len(text)), levels
    )
    order, more = choose_turns(waiting, pace or KeyPace(), size, count, seconds, first_queue)
    return "".join(text[index] for index in order), more if more is None else "".join(map(chr, more))


@pytest.mark.parametrize(
    ("text", "options", "expected"),
    [
        ("aaaabcb", {}, ("abcabaa", "")),
        ("aaaabbb", {"size": 2}, ("aabbaab", "")),
        ("aaaab", {"count": 3}, ("aba", None)),
        ("a" * 20 + "b", {"count": 2}, ("ab", None)),
        ("abcdefgh", {"count": 1}, ("a", None)),
        ("abcd", {"count": 2}, ("ab", None)),
        ("aaAA", {}, ("aAaA", "")),
        ("aaAA", {"first_queue": 1}, ("AaAa", "")),
        ("aabAAC", {"levels": (-1, 0)}, ("ACAaba", "")),
        ("aaaab", {"pace": KeyPace(2)}, ("aba", "")),
    ],
)
def test_keys_take_turns_within_each_level(text, options, expected):
    assert chosen(text, **options) == expected


def test_key_whose_last_call_is_longest_ago_begins():
    pace = KeyPace()
    pace.note(codes("ab"), time.time() - np.array([1, 2]), np.ones(2))
    assert chosen("aabc", pace)[0] == "cbaa"


def test_key_waits_for_the_gap_after_its_last_call():
    pace = KeyPace(0.01)
    pace.note(codes("a"), np.array([time.time()]), np.ones(1))
    assert (chosen("aab", pace)[0], chosen("aab", pace, seconds=150)[0]) == ("b", "ba")


def series(text, threads, rate=None, more=NO_KEYS, stop_at=math.inf):
    calls = TurnSource([0], KeyPace(rate), more).calls(
        codes(text), np.zeros(len(text), int), np.ones(len(text))
    )
    return Turns(calls, threads, stop_at, None)


def started(turns, now=0.0):
    return list(iter(lambda: turns.start(now)[0], None))


def test_slow_key_leaves_threads_for_keys_that_come_later():
    assert started(series("s" * 20, threads=8)) == [0, 1, 2, 3, 4, 5]
    later = series("ssab", threads=8)
    assert started(later) == [2, 3]


def test_free_thread_goes_to_the_key_with_the_fewest_calls():
    turns = series("sfsfsfsfsfsf", threads=6)
    assert started(turns) == [0, 1, 2, 3, 4]
    turns.end(1)
    assert started(turns) == [5]


def test_rate_spaces_each_key_alone():
    turns = series("abab", threads=8, rate=2, stop_at=1)
    assert (started(turns), turns.start(0.4), started(turns, 0.52)) == (
        [0, 1],
        (None, pytest.approx(0.11, abs=0.01)),
        [2, 3],
    )


def test_held_key_is_dropped_from_every_series():
    first, second = series("aab", threads=2), series("ac", threads=2)
    assert first.start(0) == (0, 0)
    first.drop_key(0)
    first.end(0)
    assert (started(first), started(second), first.start(0)) == ([2], [1], (None, math.inf))


@pytest.mark.parametrize(("more", "ends"), [("", False), ("b", True)])
def test_series_ends_instead_of_waiting_if_a_key_has_more_to_offer(more, ends):
    turns = series("aba", threads=8, rate=2, more=codes(more))
    assert started(turns) == [0, 1]
    assert (turns.start(0)[1] == math.inf) == ends
