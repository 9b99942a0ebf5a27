"""How the server's answers and the user's requests change the problems of tables, and which of those cause a load."""

import pytest

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import (
    LOADS_TOPIC,
    FeedState,
    Loaded,
    Problem,
    TableEntry,
)
from commitlake.pipelines.lake.feeds.model.notices import new_problem_warnings
from commitlake.pipelines.lake.feeds.observations import cancel_reload, ignore_message, request_reload
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.workflows.mysql.risks import ServerRisks, TableRisks
from commitlake.pipelines.workflows.snapshots.checks import (
    DatabaseCheck,
    apply_check,
    charset_warnings,
    note_unconvertible,
)
from commitlake.pipelines.workflows.snapshots.choice import tables_to_load
from commitlake.pipelines.workflows.verify.verdicts import TableVerdict, record

FEED, NAME = Definition(f"Binlog,{LOADS_TOPIC}", changes="canal"), ("shop", "t")
AT = table_status.FeedLocation("store", "lake/canal")


class Table:
    """A feed with one loaded table. Each step happens at a later offset, and passes through the stored form."""

    def __init__(self, *found, topics=("Binlog", LOADS_TOPIC)):
        entry = TableEntry(
            [*topics], True, has_start=True, start_offset=9, problems=[*found], loaded=Loaded(20, 1000)
        )
        self.state, self.offset = FeedState({NAME: entry}), 100

    def edit(self, edit, *arguments):
        """Return the kinds of the table's problems afterwards, and whether it is to be loaded."""
        self.offset += 100
        edit(*arguments, self.state, self.offset)
        self.state = FeedState.from_json(self.state.to_json(), "lake")
        kinds = [each.kind for each in table_status.problems_of(self.state, NAME, FEED)]
        return kinds, bool(tables_to_load(self.state, FEED, [NAME], None))

    def check(self, table=None, changed_ms=0, **settings):
        risks = ServerRisks({NAME: table or TableRisks()}, **settings)
        return self.edit(apply_check, DatabaseCheck({"shop"}, risks, {NAME: changed_ms}), FEED)

    def load(self):
        entry = self.state.tables[NAME]
        entry.start_offset, entry.problems, entry.loaded = self.offset, [], Loaded(self.offset + 50, 5000)


@pytest.mark.parametrize(
    ("risk", "symptom", "kinds"),
    [
        ({"binlog_format": "MIXED"}, problems.UNKNOWN_ROW, [problems.BINLOG_FORMAT]),
        ({"row_image": "MINIMAL"}, problems.LOST_COLUMN, [problems.ROW_IMAGE]),
        (
            {"has_partial_json": True, "table": TableRisks(has_json=True)},
            problems.BAD_JSON,
            [problems.PARTIAL_JSON],
        ),
        ({"table": TableRisks(cascades=["a", "b"])}, None, [problems.CASCADE] * 2),
        ({"table": TableRisks(packed=["v"])}, problems.PACKED, [problems.PACKED]),
        ({"table": TableRisks({"v": "gbk"})}, problems.GARBLED, [problems.CHARSET]),
        ({"table": TableRisks({"v": "utf16"})}, None, [problems.CHARSET]),
    ],
)
def test_risk_outlasts_loads_and_causes_one_when_it_is_gone(risk, symptom, kinds):
    table = Table(*([Problem(symptom, 50, "v")] if symptom else []))
    found, is_due = table.check(**risk)
    assert (found[-len(kinds) :], is_due) == (kinds, False)
    stored = table.state.to_json()
    table.check(**risk)
    assert table.state.to_json() == stored, "it is announced once"
    assert table.edit(request_reload, FEED, ["*.t"])[1]
    table.load()
    assert table.check(**risk) == (kinds, False)
    assert table.check() == ([problems.WAS_AT_RISK], True)
    table.load()
    assert table.check() == ([], False)


def test_harmless_settings_are_no_problem():
    table, latin1 = Table(), TableRisks({"city": "latin1"})
    assert table.check(latin1, changed_ms=9000, row_image="NOBLOB", has_partial_json=True) == ([], False)
    (warning,) = charset_warnings(ServerRisks({NAME: latin1}), table.state, FEED, warned := set())
    assert "shop.t (city)" in warning
    (warning,) = charset_warnings(
        ServerRisks({NAME: latin1, ("shop", "new"): latin1}), table.state, FEED, warned
    )
    assert warning.startswith("shop.new (city): ")


def test_replacement_character_in_utf8_text_causes_one_load():
    assert Table(Problem(problems.GARBLED, 50, "v")).check() == ([problems.GARBLED], True)


def test_user_can_declare_that_canal_has_the_character_set():
    table, gbk = Table(Problem(problems.GARBLED, 50, "v")), TableRisks({"v": "gbk"})
    table.check(gbk)
    table.edit(ignore_message, 50)
    assert table.check(gbk) == ([problems.WAS_AT_RISK], True)
    table.load()
    assert table.check(gbk) == ([], False)
    table.state.tables[NAME].problems.append(Problem(problems.GARBLED, table.offset, "v"))
    assert table.check(gbk) == ([problems.CHARSET], False)


@pytest.mark.parametrize("is_requested", [False, True])
def test_table_that_canal_does_not_capture_is_inexact(is_requested):
    table = Table(topics=[LOADS_TOPIC])
    assert table.check(changed_ms=1000) == ([], False)
    assert table.check(changed_ms=2000) == table.check() == ([problems.UNCAPTURED], False)
    if is_requested:
        table.edit(request_reload, FEED, ["shop.t"])
    else:
        table.state.tables[NAME].topics.append("Binlog")
    assert table.check(changed_ms=2000) == ([problems.RELOAD if is_requested else problems.WAS_AT_RISK], True)
    table.load()
    assert table.check(changed_ms=2000) == ([], False)


def test_proof_shows_that_a_statement_changed_nothing():
    table = Table(topics=[LOADS_TOPIC])
    assert table.check(changed_ms=2000) == ([problems.UNCAPTURED], False)
    table.edit(record, TableVerdict("shop.t", equal=1), NAME, 3000)
    assert table.check(changed_ms=2000) == ([], False)
    assert table.check(changed_ms=4000) == ([problems.UNCAPTURED], False)


def test_request_can_be_withdrawn():
    table = Table()
    table.edit(request_reload, FEED, ["shop.t"])
    assert "--cancel-reload shop.t`" in table_status.explain(table.state, NAME, FEED, AT)
    assert table.edit(cancel_reload, ["shop.*"]) == ([], False)
    with pytest.raises(BadInput, match="the feed has none"):
        table.edit(cancel_reload, ["shop.t"])


def test_damaged_column_reports_the_others_of_its_character_set_in_one_warning():
    table, risks = (
        Table(Problem(problems.GARBLED, 50, "b")),
        TableRisks({"a": "gbk", "b": "gbk", "c": "latin1"}),
    )
    before = table.state.to_json()
    assert table.check(risks) == table.check(risks) == ([problems.CHARSET] * 2, False)
    (warning,) = new_problem_warnings(FeedState.from_json(before, "lake"), table.state, FEED, AT)
    assert (" a (gbk) and b (gbk)," in warning, warning.count("`commitlake")) == (True, 1)
    table.edit(ignore_message, 50)
    assert table.check(risks) == ([problems.WAS_AT_RISK], True)


def test_warning_has_only_the_new_problem_and_names_the_table_to_reload():
    table = Table(Problem(problems.UNKNOWN_ROW, 77))
    before = table.state.to_json()
    table.check(TableRisks(cascades=["a", "b"]))
    (warning,) = new_problem_warnings(FeedState.from_json(before, "lake"), table.state, FEED, AT)
    assert (warning.count("--reload shop.t`"), "77" in warning) == (1, False)


def test_advice_to_reload_is_given_once():
    table = Table(Problem(problems.UNKNOWN_ROW, 50), Problem(problems.VALUE, 60, "v"))
    assert table_status.explain(table.state, NAME, FEED, AT).count("--snapshot") == 1


def test_proved_table_that_stays_inexact_is_explained():
    table = Table()
    table.check(TableRisks(cascades=["a"]))
    assert "proof" not in table_status.explain(table.state, NAME, FEED, AT)
    assert table.edit(record, TableVerdict("shop.t", equal=1), NAME, 3000) == ([problems.CASCADE], False)
    assert "proof" in table_status.explain(table.state, NAME, FEED, AT)


def test_cascade_is_not_blamed_on_canals_filter():
    assert Table(topics=[LOADS_TOPIC]).check(TableRisks(cascades=["a"]), 2000) == ([problems.CASCADE], False)


def test_table_that_a_statement_on_its_twin_has_dropped_is_loaded():
    table = Table()
    table.state.tables[NAME].is_dropped = True
    assert table.check(is_case_sensitive=True) == ([], True)
    assert table.state.exact_names == ["shop"]


def test_request_does_not_wait_for_the_pause_after_a_load():
    table = Table()
    table.edit(request_reload, FEED, ["shop.*", "!*.other"])
    assert tables_to_load(table.state, FEED, [NAME], now_ms=1001) == [NAME]


@pytest.mark.parametrize(
    ("feed", "patterns"),
    [(FEED, ["t"]), (FEED, ["shop.t", "shop.x"]), (FEED, []), (Definition("", changes="debezium"), ["*"])],
)
def test_request_that_nothing_can_meet_is_refused(feed, patterns):
    with pytest.raises(BadInput):
        Table().edit(request_reload, feed, patterns)


def test_only_a_feed_of_an_earlier_release_takes_unnamed_loads():
    new = FeedState()
    old = FeedState.from_json(new.to_json().replace(',"ids":[]', ""), "lake")
    for state in (new, old, old):
        state.identify()
    assert ([*map(bool, new.ids)], [*map(bool, old.ids)]) == ([True], [False, True])


def test_name_that_the_server_does_not_store_is_reported_and_not_loaded():
    table, frozen = Table(), ("shop", "OldCarts")
    table.state.tables[frozen] = TableEntry(["Binlog"], True)
    assert table.check(folds_names=True) == table.check(folds_names=True) == ([], False)
    assert (table.state.folded_names, tables_to_load(table.state, FEED, [frozen], None)) == (["shop"], [])
    assert [(each.kind, each.subject) for each in table.state.observed[frozen]] == [
        (problems.MISSPELLED, "shop.oldcarts")
    ]
    table.check(is_case_sensitive=True)
    assert (table.state.folded_names, table.state.observed) == ([], {})


def test_characters_that_no_load_can_read_are_reported_until_they_are_gone():
    table = Table()
    assert table.edit(note_unconvertible, NAME, ["name"]) == ([problems.UNCONVERTIBLE], False)
    table.load()
    assert table.check() == ([problems.UNCONVERTIBLE], False)
    assert table.edit(note_unconvertible, NAME, []) == ([], False)


@pytest.mark.parametrize("kind", problems.CAUSES)
def test_every_problem_can_be_described(kind):
    assert "{" not in table_status.describe([Problem(kind, 1, "x")], "canal", AT, [NAME])
