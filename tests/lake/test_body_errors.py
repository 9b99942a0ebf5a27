"""A value that does not fit costs a table only that value, decides nothing, and is counted."""

import pytest
from deltalake import DeltaTable
from pyspark.sql import functions as F

from commitlake import BadInput
from commitlake.pipelines.lake.targets.doubts import DoubtMarks
from commitlake.pipelines.lake.targets.target import TargetChange, change_target
from tests.harness import START_MS
from tests.lake.marking import has_written_vectors, marking_small_tables
from tests.lake.scenario import DAY_MS, TOPIC, Scenario, expire_segments

pytestmark = pytest.mark.slow

SCHEMA = "id INT, v INT, gone BOOLEAN, zip INT"
SKIPPED = "TARGET_CHANGE_SKIPPED"


def statuses(orders):
    return {each.name: (each.code or each.status, each.body_errors) for each in orders.api.tables().tables}


def targets(orders, *names):
    return [Scenario(orders.harness, to=str(orders.harness.directory / name)) for name in names]


@pytest.mark.parametrize("marking", ["--deletion-vectors", "--no-deletion-vectors"])
def test_upsert_applies_a_row_with_another_bad_value(harness, marking):
    orders = Scenario(harness(), SCHEMA)
    orders.append(*({"id": key, "v": 1, "zip": "x" if key < 3 else 1} for key in range(40)))
    orders.materialize("--upsert-key", "id", "--order-by", "v", "--delete-where", "gone", marking)
    assert statuses(orders) == {"lake.target": ("ok", 3)}
    orders.append(
        {"id": 0, "v": 2, "zip": 2}, {"id": 1, "v": 2, "gone": True, "zip": "x"}, {"id": 3, "v": 2, "zip": []}
    )
    with marking_small_tables(True):
        result = orders.materialize()
    assert has_written_vectors(orders.harness.directory) == (marking == "--deletion-vectors")
    assert [result[name] for name in ("body_errors", "total_body_errors", "skipped")] == [2, 2, 0]
    rows = orders.target.rows.where("id < 4").select("id", "v", "zip").collect()
    assert sorted(rows) == [(0, 2, 2), (2, 1, None), (3, 2, None)]
    assert statuses(orders) == {"lake.target": ("ok", 2)}


def test_bad_value_decides_no_key_order_deletion_or_row(harness):
    orders = Scenario(harness(), SCHEMA)
    plain, selected, filtered, projected = targets(orders, "plain", "selected", "filtered", "projected")
    orders.append(*({"id": key, "v": 1, "zip": 1} for key in range(4)))
    orders.append(
        {"id": "x", "v": 2},
        {"id": 1, "v": "x"},
        {"id": 2, "v": 2, "gone": "x"},
        {"id": 3, "v": 2, "zip": "x"},
    )
    assert (
        plain.materialize("--upsert-key", "id", "--order-by", "v", "--delete-where", "gone")["skipped"] == 3
    )
    select = "coalesce(id, 0) AS `the key`, coalesce(v, 9) AS v, gone IS NOT NULL AS gone, zip"
    options = ("--upsert-key", "the_key", "--order-by", "v", "--delete-where", "gone")
    assert selected.materialize("--select", select, *options)["skipped"] == 3
    assert plain.state("id", "v") == selected.state("the_key", "v") == {0: 1, 1: 1, 2: 1, 3: 2}
    filtered.materialize("--select", "SELECT id FROM topic_orders WHERE zip = 1")
    projected.materialize("--select", "id, zip")
    assert statuses(orders) == {
        "lake.plain": (SKIPPED, 1),
        "lake.selected": (SKIPPED, 4),
        "lake.filtered": (SKIPPED, 4),
        "lake.projected": ("ok", 4),
    }
    assert orders.api.validate(suite=["targets"]).broken == 0


def test_deletion_depends_only_on_the_fields_of_items_that_it_reads(harness):
    orders = Scenario(harness(), "id INT, lines ARRAY<STRUCT<`the qty`: INT, price: INT>>")
    (selected,) = targets(orders, "selected")
    orders.append(*({"id": key, "lines": []} for key in range(4)))
    orders.append(
        {"id": 0, "lines": [{"the qty": -1, "price": "x"}]},
        {"id": 1, "lines": [{"the qty": 1, "price": "x"}]},
        {"id": 2, "lines": [{"the qty": "x", "price": 1}]},
        {"id": 3, "lines": ["x"]},
    )
    for target, column, select in (
        (orders, "lines", ()),
        (selected, "items", ("--select", "id, lines AS items")),
    ):
        where = f"exists({column}, x -> x.the_qty < 0)"
        assert target.materialize(*select, "--upsert-key", "id", "--delete-where", where)["skipped"] == 2
        assert target.state("id", column) == {1: [{"the_qty": 1, "price": None}], 2: [], 3: []}


def test_count_reads_only_the_changed_files(harness, monkeypatch):
    orders = Scenario(harness(), "id INT, zip INT")
    orders.append({"id": 1, "zip": "x"}, {"id": 2, "zip": "x"})
    orders.materialize("--upsert-key", "id", "--partition-by", "id")
    counted, count_texts, read = [], TargetChange.count_texts, TargetChange.read

    def recording(change, *arguments):
        with monkeypatch.context() as patch:
            patch.setattr(change, "read", lambda files: counted.extend(files) or read(change, files))
            return count_texts(change, *arguments)

    def refresh(*bodies, **columns):
        counted.clear()
        orders.append(*bodies, **columns)
        return orders.materialize()["total_body_errors"], [file.name.partition("/")[0] for file in counted]

    monkeypatch.setattr(TargetChange, "count_texts", recording)
    assert refresh({}, topic="Other") == (2, [])
    assert refresh({"id": 3, "zip": 3}, {"id": 4, "zip": "x"}) == (3, [])
    assert refresh({"id": 1, "zip": 1}) == (2, ["id=1"])

    DeltaTable(orders.to).delete("id = 2")
    assert orders.materialize("--rebuild")["total_body_errors"] == 2


def test_count_follows_appends_schemas_and_erasures(harness, monkeypatch):
    monkeypatch.setenv("COLUMNS", "240")  # a narrower table wraps its headers
    orders = Scenario(harness(), "id INT, n INT")
    (selected,) = targets(orders, "selected")
    orders.put({"id": 1, "n": "x"}, {"id": 2, "n": 2**40})
    orders.materialize()
    selected.materialize("--select", "id, n")
    orders.put({"id": 3, "n": "x"})
    assert [orders.api.materialize().total_body_errors for _ in range(2)] == [6, 6]
    orders.record("id INT, n BIGINT")
    assert orders.api.materialize().total_body_errors == 4
    orders.api.erase("id = 1", "ticket 1", topic=TOPIC)
    assert statuses(orders)["lake.target"] == ("ok", 1)
    assert "body errors" in orders.harness.commitlake("tables", "--store", orders.store.uri).stderr


def as_released(orders):
    """Rewrite a table as release 0.10.0 left it: uncounted, and without any value of a body that has an error."""

    def rewrite(change):
        rows, marks = change.target.rows, DoubtMarks.of(change.target)
        fits = F.col("body_error").isNull()
        if change.definition.upsert_key:
            change.add(rows.where(fits))
        else:
            change.add(rows.withColumns({name: F.when(fits, F.col(name)) for name in ("id", "zip")}))
        change.remove(change.files())
        skipped_at = 0 if change.definition.upsert_key else -1
        change.versions |= DoubtMarks(skipped_at, body_error_ms=START_MS).versions_after(marks)
        change.commit()

    change_target(orders.store.spark, orders.to, rewrite)


def test_tables_of_earlier_releases_are_repaired(harness):
    orders = Scenario(harness(mappedFileSizeCommitLog="4096"), "id INT, zip INT")
    (current,) = targets(orders, "current")
    orders.put({"id": 1, "zip": "x"}, {"id": 2, "zip": 2})
    orders.materialize()
    current.materialize("--upsert-key", "id")
    as_released(orders)
    as_released(current)
    assert set(statuses(orders).values()) == {(SKIPPED, None)}
    orders.api.materialize()
    assert orders.values("id", "zip") == current.values("id", "zip") == [(1, None), (2, 2)]
    assert set(statuses(orders).values()) == {("ok", 1)}

    # The rows of expired messages cannot be derived again.
    later = START_MS + 9 * DAY_MS
    orders.api.send("Other", "x" * 3_900, force_clock=True, now_ms=later)
    orders.api.materialize()
    orders.api.dispatch()
    assert expire_segments(orders.harness, later, hours=72) == 1
    as_released(orders)
    orders.materialize()
    assert statuses(orders)["lake.target"] == (SKIPPED, 1)
    orders.materialize("--accept-gaps")
    assert statuses(orders)["lake.target"] == ("ok", 1)


def test_advice_keeps_expired_rows_and_later_deletions(harness):
    orders = Scenario(harness(mappedFileSizeCommitLog="4096"), SCHEMA)
    orders.put({"id": 1, "v": 1}, {"id": 2, "v": "x"}, {"id": 3, "v": 1}, {"id": 4})
    orders.materialize("--upsert-key", "id")
    later = START_MS + 9 * DAY_MS
    orders.api.send("Other", "x" * 3_900, force_clock=True, now_ms=later)
    orders.materialize()
    orders.api.dispatch()
    assert expire_segments(orders.harness, later, hours=72) == 1

    with pytest.raises(BadInput) as raised:
        orders.api.materialize(to=orders.to, rebuild=True, delete_where="v IS NULL OR gone")
    assert raised.value.code == "TARGET_HAS_EXPIRED_ROWS"
    orders.materialize("--rebuild", "--delete-where", str(raised.value).split("`")[-2])
    assert orders.values("id") == [1, 2, 3]
    orders.put({"id": 1, "v": 2, "gone": True, "zip": "x"}, now=later)
    orders.materialize()
    assert orders.values("id") == [2, 3]
    assert statuses(orders) == {"lake.target": ("ok", 1)}
