"""What a refresh says about renamed and retyped columns, and about unreadable messages of a feed."""

from pyspark.sql import types as t

from commitlake.pipelines.lake.feeds.problems import (
    FeedLocation,
    new_problem_warnings,
    problems_of,
)
from commitlake.pipelines.lake.targets.columns import RESERVED, portable_schema
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_state import FeedState, TableEntry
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
    state, table = FeedState(), TableEntry(["A", "B"])

    def reported():
        return [
            (each.offset, each.subject)
            for each in problems_of(state, table, Definition("A,B", changes="canal"))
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
