"""Names, sources, repeats and failovers in plans, without Spark."""

import pytest

from commitlake.pipelines.lake.feeds.formats.recognition import unsupported_format
from commitlake.pipelines.lake.feeds.model import problems, table_json
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.planning.names import resolved
from commitlake.pipelines.lake.feeds.planning.round_plan import plan_round
from tests.lake.feeds.messages import canal_ddl, canal_rows, person
from tests.lake.feeds.summaries import events_from, group_of

pytestmark = pytest.mark.quick

FIELDS = [{"field": "id", "type": "int32"}]


def planned(*rounds, changes="canal"):
    """Plan rounds of (number, body, queue or key). Return the plans after the last; the numbers are the offsets in kB."""
    tables, plans = {}, {}
    for messages in rounds:
        groups = [
            group_of(1000 * number, body, queue=more)
            if changes == "canal"
            else group_of(1000 * number, body, more)
            for number, body, more in messages
        ]
        events = resolved(events_from(groups, changes), tables)
        plans = plan_round(
            events, {name: tables.get(name, TablePlan()) for each in events for name in each.names}, changes
        )
        for name, plan in plans.items():
            state = table_json.from_json(table_json.to_json(plan.state), "lake")
            tables[name] = TablePlan(state, name, applied=plan.watermark, watermark=plan.watermark)
    return {".".join(name): plan for name, plan in plans.items()}


def outcome(plan):
    """Return the numbers of the messages that a plan applies, in order, and its problems."""
    rows = sorted(plan.rows, key=lambda each: (each.span.first_position, each.span.first_offset))
    return [each.span.first_offset // 1000 for each in rows], [each.kind for each in plan.state.problems]


def batch(number, body, ms=None):
    return body | {"id": number, "ts": 1_000_000 + (100 * number if ms is None else ms)}


def row(table="t", database="shop"):
    return person("INSERT", (1, "a"), table=table, database=database)


WIDER = canal_rows("INSERT", [{"id": "1", "name": "a", "c": "5"}], id="int", name="varchar(20)", c="int")
SWAP, CYCLE = canal_ddl("RENAME TABLE t TO old, u TO t"), canal_ddl("RENAME TABLE t TO x, u TO t, x TO u")
BOTH = [(1, batch(1, row()), 0), (2, batch(2, row("u")), 0)]


@pytest.mark.parametrize(
    ("messages", "expected"),
    [
        ([(1, batch(2, row()), 1), (2, batch(1, canal_ddl("TRUNCATE t")), 0)], ([1], [])),
        ([(1, batch(2, canal_ddl("TRUNCATE t")), 0), (2, batch(1, row()), 1)], ([], [])),
        ([(1, batch(1, row()), 1), (2, batch(1, canal_ddl("TRUNCATE t")), 0)], ([], [problems.UNORDERED])),
        ([(1, batch(1, row(), 101), 1), (2, batch(1, canal_ddl("TRUNCATE t")), 0)], ([1], [])),
        ([(1, batch(2, row()), 0), (2, batch(1, canal_ddl("TRUNCATE t")), 0)], ([], [])),
        (
            [(1, batch(1, row()), 1), (2, batch(2, WIDER), 2),
             (3, batch(2, canal_ddl("ALTER TABLE t ADD c int DEFAULT 1")), 0),
             (4, batch(2, row()), 1)],
            ([1, 4, 2], []),
        ),
    ],
    ids=["late statement", "late rows", "one batch", "later in the batch", "the queue outranks the clock", "by columns"],
)  # fmt: skip
def test_rows_and_statements_in_different_queues(messages, expected):
    assert outcome(planned(messages)["shop.t"]) == expected


@pytest.mark.parametrize(
    ("first", "second"), [(row(), canal_ddl("TRUNCATE t")), (canal_ddl("TRUNCATE t"), row())]
)
def test_what_precedes_an_earlier_round_needs_a_replay(first, second):
    assert planned([(1, batch(2, first), 1)], [(2, batch(1, second), 0)])["shop.t"].is_disordered
    assert not planned([(1, batch(2, first), 1)], [(2, batch(3, second), 0)])["shop.t"].is_disordered


@pytest.mark.parametrize(
    ("statement", "again", "expected"),
    [
        (SWAP, batch(4, SWAP), ([2], [])),
        (CYCLE, batch(1, CYCLE, 900), ([2], [])),
        (CYCLE, batch(3, CYCLE), ([1], [])),
        (CYCLE, batch(4, CYCLE), ([1], [problems.UNORDERED])),
    ],
    ids=["impossible twice", "after a restart", "twice in a batch", "resent or run twice"],
)
def test_repeated_swaps(statement, again, expected):
    assert outcome(planned([*BOTH, (3, batch(3, statement), 0), (4, again, 0)])["shop.t"]) == expected


def test_restart_repeats_a_swap_of_an_earlier_round():
    first = [*BOTH, (3, batch(3, SWAP), 0), (4, batch(4, row()), 0)]
    plan = planned(first, [(5, batch(1, SWAP, 900), 0), (6, batch(1, row(), 900), 0)])["shop.t"]
    assert (plan.base, outcome(plan), plan.is_disordered) == (("shop", "t"), ([6], []), False)


@pytest.mark.parametrize(("others", "kinds"), [([], []), ([row(database="eu")], [problems.OPAQUE])])
def test_rename_is_resolved_in_the_only_database_that_has_the_table(others, kinds):
    rename = canal_ddl("RENAME TABLE t TO backup.t1") | {"database": "backup"}
    plans = planned([(n, body, 0) for n, body in enumerate([row(), *others, rename], 1)])
    assert (outcome(plans["shop.t"])[1], plans["shop.t"].state.is_dropped) == (kinds, not others)
    assert "backup.t" not in plans


@pytest.mark.parametrize(
    ("sql", "kinds"),
    [
        ("ALTER TABLE t ALTER name SET VISIBLE", []),
        ("ALTER TABLE t DROP name, DROP CHECK c", [problems.OPAQUE]),
    ],
)
def test_statement_that_canal_could_not_parse(sql, kinds):
    unparsed = canal_ddl(sql, "") | {"database": "", "type": "QUERY"}
    assert outcome(planned([(1, row(), 0), (2, unparsed, 0)])["shop.t"]) == ([1], kinds)


def mysql(number, file, pos, second, ddl=None, server=1, name="cdc", table="t"):
    source = {
        "name": name, "db": "shop", "table": table, "snapshot": "false", "server_id": server, "row": 0,
        "file": f"bin.{file:06}", "pos": pos, "ts_ms": 1000 * second,
    }  # fmt: skip
    payload = {"source": source} | ({"ddl": ddl} if ddl else {"op": "c"})
    body = {"schema": {"fields": [{"field": "after", "fields": FIELDS}]}, "payload": payload}
    return number, body, None if ddl else '{"id": 1}'


@pytest.mark.parametrize(
    ("later", "restarts"),
    [
        ([mysql(4, 3, 50, 20), mysql(5, 3, 60, 20, server=2)], 1),
        ([mysql(4, 7, 50, 21, server=2)], 1),
        ([mysql(4, 1, 50, 500)], 1),
        ([mysql(4, 7, 200, 15), mysql(5, 7, 300, 20)], 0),
    ],
    ids=["starts with a repeat", "same file number", "reset", "connector restart"],
)
def test_failover_keeps_every_change(later, restarts):
    first = [
        mysql(1, 7, 100, 10, "CREATE TABLE t (id int PRIMARY KEY)"),
        mysql(2, 7, 200, 15),
        mysql(3, 7, 300, 20),
    ]
    for rounds in ([first, later], [first + later]):
        plan = planned(*rounds, changes="debezium")["shop.t"]
        assert (len(plan.state.debezium.restarts), plan.state.problems) == (restarts, [])
        assert {each[0] for each in later} <= {*outcome(plan)[0]}
        assert outcome(plan)[0][-1] == later[-1][0]


def test_long_alter_across_a_new_binlog_file_is_no_failover():
    messages = [mysql(1, 1, 10, 5), mysql(2, 2, 10, 10, "ALTER TABLE t MODIFY id int"), mysql(3, 1, 20, 900)]
    assert planned(messages, changes="debezium")["shop.t"].state.debezium.restarts == []


def test_only_rows_make_a_connector_the_source_of_a_table():
    own = [mysql(1, 1, 10, 5), mysql(2, 9, 10, 6, "DROP TABLE t", name="other")]
    plan = planned(own, changes="debezium")["shop.t"]
    assert (outcome(plan), plan.rival) == (([1], []), None)
    assert planned(own, [mysql(3, 9, 20, 7, name="other")], changes="debezium")["shop.t"].rival == "other"


@pytest.mark.parametrize(
    "body", [b"", b"\x18\x07", b'{"op": "c", "source": "web"}', b'{"table": "t", "data": {}}']
)
def test_other_bodies_get_no_advice(body):
    assert unsupported_format(body) is None


@pytest.mark.parametrize(("copy", "kept"), [("_t_gho", [1]), ("fresh", [])])
def test_swap_with_a_copy_that_debezium_may_not_capture(copy, kept):
    statements = (f"CREATE TABLE {copy} LIKE t", "RENAME TABLE t TO old", f"RENAME TABLE {copy} TO t")
    messages = [mysql(n, 1, min(n, 3) * 10, 5, sql) for n, sql in enumerate((None, *statements), 1)]
    assert outcome(planned(messages, changes="debezium")["shop.t"]) == (kept, [problems.RENAMED])


def test_rename_follows_the_connector_of_the_old_name():
    renames = [mysql(n, 1, 20, 6, "RENAME TABLE t TO u", name=name) for n, name in ((2, "other"), (3, "cdc"))]
    plan = planned([mysql(1, 1, 10, 5)], renames, changes="debezium")["shop.u"]
    assert (plan.base, plan.state.source) == (("shop", "t"), "cdc")


def test_failover_while_a_broker_was_down():
    messages = [mysql(1, 3, 10, 90, server=2), mysql(2, 40, 110, 2), mysql(3, 3, 20, 91, server=2)]
    assert outcome(planned(messages, changes="debezium")["shop.t"]) == ([2, 1, 3], [])


def sent_at(message, ms, **source):
    number, body, key = message
    payload = body["payload"] | {"ts_ms": ms, "source": body["payload"]["source"] | source}
    return number, body | {"payload": payload | ({"op": "r"} if source else {})}, key


def test_failover_that_overtakes_the_last_changes_of_the_old_master():
    new = sent_at(mysql(1, 3, 20, 91, server=2), 91_500)
    old, first_new = sent_at(mysql(2, 40, 110, 80), 80_500), sent_at(mysql(3, 3, 10, 90, server=2), 90_500)
    assert outcome(planned([new, old, first_new], changes="debezium")["shop.t"]) == ([2, 3, 1], [])


def test_late_rows_of_a_long_snapshot_are_no_failover():
    read = [
        sent_at(mysql(n, 7, 100, second, server=0), 1000 * second, snapshot="true")
        for n, second in ((1, 10), (3, 30))
    ]
    plan = planned([read[0], sent_at(mysql(2, 7, 200, 20), 40_000)], [read[1]], changes="debezium")["shop.t"]
    assert (plan.state.debezium.restarts, plan.base, outcome(plan)) == ([], ("shop", "t"), ([3], []))


def test_late_rows_of_a_renamed_table_need_a_replay():
    first = [mysql(1, 1, 10, 5), mysql(2, 1, 30, 6, "RENAME TABLE t TO u")]
    assert planned(first, [mysql(3, 1, 20, 5)], changes="debezium")["shop.t"].is_disordered


def test_failover_of_canal_does_not_revive_a_swapped_copy():
    first = [*BOTH, (3, batch(3, SWAP), 0), (4, batch(4, canal_ddl("DROP TABLE old", "old")), 0)]
    plan = planned(first, [(5, batch(1, row("u"), 900), 0)], [(6, batch(2, SWAP, 950), 0)])["shop.t"]
    assert (plan.base, outcome(plan)) == (("shop", "t"), ([], []))


def test_round_may_end_between_a_new_column_and_its_rows():
    first = [(1, batch(1, row()), 1), (2, batch(2, canal_ddl("ALTER TABLE t ADD c int")), 0)]
    assert [planned(first, [(3, batch(2, each), 1)])["shop.t"].is_disordered for each in (WIDER, row())] == [
        False,
        True,
    ]


@pytest.mark.parametrize("is_one_round", [True, False])
@pytest.mark.parametrize(
    ("sql", "newer"),
    [
        ("ALTER TABLE t ADD c int", WIDER),
        (
            "ALTER TABLE t MODIFY id bigint",
            canal_rows("INSERT", [{"id": "1", "name": "a"}], id="bigint", name="varchar(20)"),
        ),
    ],
)
def test_rows_that_overtake_a_statement_and_older_rows_need_a_replay(sql, newer, is_one_round):
    early = [[(1, batch(1, row()), 1)], [(2, batch(4, newer), 1)]]
    older, statement = (3, batch(2, row()), 0), (4, batch(3, canal_ddl(sql)), 0)
    late = [[older, statement]] if is_one_round else [[older], [statement]]
    assert planned(*early, *late)["shop.t"].is_disordered
    assert planned(*early, [older, statement, (5, batch(1, canal_ddl(sql), 900), 0)])["shop.t"].is_disordered
    assert not planned(*early, [statement])["shop.t"].is_disordered
    assert outcome(planned([*early[0], *early[1], older, statement])["shop.t"]) == ([1, 3, 2], [])


CREATE = canal_ddl("CREATE TABLE t (id int, name varchar(20), PRIMARY KEY (id))")
ADD, DROP = canal_ddl("ALTER TABLE t ADD c int"), canal_ddl("ALTER TABLE t DROP c")


@pytest.mark.parametrize(
    ("earlier", "sent", "expected"),
    [
        ([], [row(), CREATE, row()], [1, 3]),
        ([CREATE], [WIDER, ADD, row()], [3, 1]),
        ([CREATE], [ADD, DROP, WIDER], [3]),
        ([CREATE], [row(), canal_ddl("TRUNCATE t"), row()], [3]),
        ([CREATE], [row(), canal_ddl("DROP TABLE t"), CREATE, row()], [4]),
        ([WIDER], [canal_ddl("DROP TABLE t"), CREATE, WIDER], [3]),
        ([CREATE], [row(), canal_ddl(CREATE["sql"].replace("CREATE", "CREATE OR REPLACE")), row()], [3]),
    ],
)
def test_partitions_that_share_a_queue_are_ordered_by_their_columns(earlier, sent, expected):
    first = [(0, batch(1, each), 0) for each in earlier]
    plan = planned(first, [(number, batch(2, each), 0) for number, each in enumerate(sent, 1)])["shop.t"]
    assert (outcome(plan), plan.is_disordered) == ((expected, []), False)


@pytest.mark.parametrize(("queue", "expected"), [(0, []), (1, [problems.UNORDERED])])
def test_queue_does_not_order_a_truncation_if_the_table_has_several_partitions(queue, expected):
    first, truncation = [(1, batch(1, row()), queue)], (2, batch(2, canal_ddl("TRUNCATE t")), 0)
    later = (3, batch(2, row()), 0)
    assert outcome(planned(first, [truncation, later])["shop.t"])[1] == expected
    assert planned([*first, truncation], [later])["shop.t"].is_disordered == bool(expected)


def test_round_may_end_between_a_harmless_statement_and_a_row_of_its_queue():
    first = [(1, batch(1, row()), 1), (2, batch(2, canal_ddl("ALTER TABLE t MODIFY name varchar(50)")), 0)]
    assert not planned(first, [(3, batch(2, row()), 0)])["shop.t"].is_disordered


def test_statement_that_arrives_after_a_later_swap_needs_a_replay():
    assert planned([*BOTH, (3, batch(4, SWAP), 0)], [(4, batch(3, ADD), 1)])["shop.t"].is_disordered


def test_partitions_that_share_a_queue_are_ordered_by_their_times():
    sent = [(1, batch(2, row(), 201), 0), (2, batch(2, canal_ddl("TRUNCATE t"), 200), 0)]
    assert outcome(planned(sent)["shop.t"]) == ([1], [])
    assert planned(sent[:1], sent[1:])["shop.t"].is_disordered


def test_round_that_ends_between_rows_and_the_creation_of_their_table_needs_a_replay():
    first = [(1, batch(2, row()), 0)]
    assert planned(first, [(2, batch(2, CREATE), 0)])["shop.t"].is_disordered
    replaced = [(2, batch(2, canal_ddl("DROP TABLE t")), 0), (3, batch(2, CREATE), 0)]
    assert not planned(first, replaced)["shop.t"].is_disordered


def test_table_keeps_its_name_in_another_database():
    rename = canal_ddl("ALTER TABLE t RENAME TO backup.t") | {"database": "backup"}
    plans = planned([(1, row(), 0), (2, rename, 0), (3, row(database="backup"), 0)])
    assert outcome(plans["backup.t"]) == ([1, 3], [])
