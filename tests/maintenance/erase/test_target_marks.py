"""Which erasures a target has yet to apply."""

from dataclasses import replace

import pytest

from commitlake.pipelines.lake.targets.target import ErasureMark
from commitlake.pipelines.maintenance.erase.journal import COMPLETE, RECORDED, REDACTED, Erasure
from commitlake.pipelines.maintenance.erase.target_marks import plan_catch_up

pytestmark = pytest.mark.quick


def erasure(system_ms, state=COMPLETE):
    return Erasure(f"id-{system_ms}", state, "ticket", 0, system_ms, 0, 0)


def mark_after(*journal):
    return plan_catch_up(journal, ErasureMark(unchecked=1))[1]


def test_target_without_a_mark_needs_only_incomplete_erasures():
    journal = [erasure(1), erasure(2, REDACTED)]
    assert plan_catch_up(journal, ErasureMark()) == (journal[1:], mark_after(*journal))


def test_adopted_target_needs_the_erasures_after_its_mark():
    journal = [erasure(1), erasure(2)]
    assert plan_catch_up(journal, ErasureMark(unchecked=1))[0] == journal
    assert plan_catch_up(journal, replace(mark_after(journal[0]), unchecked=1))[0] == journal[1:]
    assert plan_catch_up(journal, mark_after(*journal)) == ([], mark_after(*journal))


def test_older_erasure_from_another_replica_is_not_missed():
    journal = [erasure(1), erasure(2)]
    assert plan_catch_up(journal, mark_after(journal[1]))[0] == journal


def test_mark_stops_before_an_erasure_that_is_not_redacted():
    journal = [erasure(1), erasure(2, RECORDED), erasure(3, RECORDED)]
    assert plan_catch_up(journal, mark_after(journal[0]), {"id-3"}) == (journal[2:], mark_after(journal[0]))
