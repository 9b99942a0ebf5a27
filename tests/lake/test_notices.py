"""A refresh's warnings about renamed and retyped columns, unreadable messages, sources and failures."""

from unittest.mock import Mock

import pytest
from pyspark.sql import types as t

from commitlake.jobs.launch.run import Run
from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.lake.feeds.formats.sources import unmatched_warnings
from commitlake.pipelines.lake.feeds.model.feed_state import FeedState, TableEntry
from commitlake.pipelines.lake.feeds.model.notices import new_problem_warnings
from commitlake.pipelines.lake.feeds.model.table_status import FeedLocation, problems_of
from commitlake.pipelines.lake.feeds.results import RefreshTotals, feed_result
from commitlake.pipelines.lake.targets.columns import RESERVED, portable_schema
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.result import FailureWarnings, MaterializeResult
from commitlake.pipelines.lake.topics.notices import renaming_notice


def struct(*names):
    return t.StructType([t.StructField(name, t.LongType()) for name in names])


def test_renamed_fields_get_a_comment_and_one_notice():
    in_bodies = {"body_message": "message"}
    source = struct("user name", "user_name", "body_message").add("items", t.ArrayType(struct("a.b")))
    first = portable_schema(source, None, RESERVED, in_bodies)
    comments = [each.metadata.get("comment") for each in first]
    assert comments == ["The field 'user name'", None, "The field 'message'", None]
    notice = renaming_notice("T", struct(), first, in_bodies)
    assert notice.endswith(": 'user name' is user_name_2, 'message' is body_message, 'a.b' is items.a_b")
    assert renaming_notice("T", first, first, in_bodies) is None
    second = portable_schema(source.add("user-name", t.LongType()), first, RESERVED, in_bodies)
    assert renaming_notice("T", first, second, in_bodies).endswith(": 'user-name' is user_name_3")


def test_ignoring_unreadable_messages_hides_no_others():
    state = FeedState({("shop", "t"): TableEntry(["A", "B"])})

    def reported():
        return [
            (each.offset, each.subject)
            for each in problems_of(state, ("shop", "t"), Definition("A,B", changes="canal"))
        ]

    for topic, last_offset, count in [("B", 0, 1), ("A", 100, 2), ("A", 200, 1), ("A", 200, 3)]:
        state.note_unreadable(topic, last_offset, count)
    assert reported() == [(200, "A, like 2 earlier ones,"), (0, "B")]
    assert [state.ignore_unreadable(offset) for offset in (100, 200, 200)] == [False, True, True]
    state.note_unreadable("A", 200, 3)  # as a rebuild does
    assert reported() == [(0, "B")]
    state.note_unreadable("A", 300, 1)
    assert reported() == [(300, "A"), (0, "B")]


def test_tables_share_one_warning_with_a_complete_command():
    tables = {("shop", name): TableEntry([topic]) for name, topic in [("a", "A"), ("b", "A"), ("c", "C")]}
    before, after = FeedState(tables=tables), FeedState(tables=tables)
    after.note_unreadable("A", 200, 1)
    feed = Definition("A,C", changes="canal"), FeedLocation("/my store", "/lake/canal")
    (warning,) = new_problem_warnings(before, after, *feed)
    assert warning.startswith("Tables shop.a, shop.b may differ from their sources.")
    assert "`commitlake materialize --store '/my store' --to /lake/canal --ignore-unreadable 200`" in warning
    assert list(new_problem_warnings(after, after, *feed)) == []


def test_source_rule_without_a_match_is_named():
    rules = ["w=west*", "e=East"]
    canal, debezium = Definition("east,west1", changes="canal"), Definition("T", changes="debezium")
    assert unmatched_warnings(rules, canal, ()) == [
        "--source 'e=East' matches no topic of the feed; found east, west1"
    ]
    assert [each.split()[1] for each in unmatched_warnings(rules, debezium, {"East"})] == ["'w=west*'"]
    assert unmatched_warnings(rules, debezium, ()) == []


def with_failures(refreshed, failed, stopped):
    of_targets = {name: StoreError("Gone.") for name in failed}
    errors = (*of_targets.values(), *(StoreError(f"Table {name}.") for name in stopped))
    return MaterializeResult(refreshed, failed_targets=len(errors), errors=errors, target_errors=of_targets)


@pytest.mark.parametrize(
    ("failed", "stopped", "lines"),
    [
        ("", "a", ["Table a."]),
        ("", "ab", ["2 feed tables are stopped:", "Table a.", "Table b."]),
        ("", "a" * 12, ["12 feed tables are stopped:", *["Table a."] * 10, "2 more."]),
        ("x", "", ["1 of 2 targets failed: x was not refreshed: Gone."]),
        (
            "x",
            "a",
            ["1 of 2 targets failed, and 1 feed table is stopped:", "x was not refreshed: Gone.", "Table a."],
        ),
    ],
)
def test_stopped_tables_are_not_counted_as_targets(failed, stopped, lines):
    with pytest.raises(StoreError) as raised:
        with_failures(1, failed, stopped).expect_no_failure()
    assert str(raised.value).split("\n  ") == lines


def test_failure_is_reported_again_only_after_a_recovery(capsys):
    run, failures = Run("materialize", "store"), FailureWarnings()
    for stopped in ("a", "a", "ab", "b", "ab"):
        failures.warn_of_new(run, with_failures(1, "", stopped))
    assert capsys.readouterr().err.splitlines() == [f"warning: Table {name}." for name in "aba"]


@pytest.mark.parametrize(("pattern", "warnings"), [("shop.nope*", 1), ("shop.ord*", 0)])
def test_selection_without_tables_is_reported(pattern, warnings):
    context, definition = Mock(), Definition("Feed", changes="canal", tables=(pattern,))
    state = FeedState({("shop", "orders"): TableEntry(is_written=True, has_start=True)})
    feed_result(context, "lake", definition, state, state, RefreshTotals(), 0)
    assert context.warn_once.call_count == warnings
