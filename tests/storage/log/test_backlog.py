"""Re-appends from staged files: their order and offsets, and what other jobs commit between their appends."""

import random
from bisect import bisect_right
from dataclasses import dataclass
from pathlib import Path

import pyarrow as pa
import pytest

from commitlake.pipelines.errors import StoreError
from commitlake.pipelines.storage.log import backlog, copy_order, staged_copies
from commitlake.pipelines.storage.log.backlog import Backlog, Selection, commit_copies
from commitlake.pipelines.storage.log.claims import unclaimed
from commitlake.pipelines.storage.log.copies import copies_of, plan_copies
from commitlake.pipelines.storage.log.copy_order import Key, split_number
from commitlake.pipelines.storage.log.staged_copies import Block, cuts_between_blocks, cuts_from_sample
from commitlake.pipelines.storage.rocketmq.flags import INNER_BATCH
from commitlake.pipelines.storage.store.commit import commit
from commitlake.pipelines.storage.store.plan import Plan
from commitlake.pipelines.storage.store.scratch import BULK_SETTINGS
from tests.harness import START_MS

CHOSEN = pa.schema(
    {
        "source_offset": pa.int64(),
        "order": pa.int64(),
        "rank": pa.int32(),
        "claim": pa.string(),
        "purpose": pa.string(),
    }
)


@dataclass(frozen=True)
class Unchanged(Selection):
    """Copies of the chosen messages as they are."""

    chosen: pa.Table

    def choose(self, snapshot):
        return unclaimed(snapshot, snapshot.store.spark.createDataFrame(self.chosen))

    def copy(self, rows):
        return copies_of(rows, {})


@dataclass(frozen=True)
class Context:
    store: object

    def commit(self, planner):
        return commit(self.store, planner)


def selection(*chosen):
    defaults = {"order": 0, "rank": 0, "claim": "x", "purpose": "copy"}
    return Unchanged(pa.Table.from_pylist([defaults | row for row in chosen], CHOSEN))


def copy_few(store, few):
    def plan(snapshot):
        return Plan(plan_copies(snapshot, few.chosen, few.copy, START_MS, "copies").writes)

    commit(store.store, plan)


def copy_many(store, many, append_rows=None, between=lambda number: None):
    """Return the rows per append. `between` gets the number of the append that follows it."""
    counts = []

    def plan(snapshot, left):
        if left is None:
            return Plan((), {"more": Backlog(many, append_rows)})
        planned, more = left.plan_next(snapshot, START_MS, "copies")
        return Plan(planned.writes, {"more": more, "rows": sum(planned.rows_by_purpose.values())})

    def after_each(result):
        if "rows" in result:
            counts.append(result["rows"])
            if result["more"] is not None:
                between(len(counts))

    commit_copies(Context(store.store), plan, (), after_each)
    return counts


def copies_in(store):
    return [row for row in store.rows() if row.append_id == "copies"]


@pytest.fixture
def stagings(monkeypatch):
    """The arguments of each staging."""
    calls = []
    monkeypatch.setattr(
        backlog, "stage_copies", lambda *given: calls.append(given) or staged_copies.stage_copies(*given)
    )
    return calls


@pytest.mark.parametrize("way", [copy_few, copy_many])
def test_order_queue_offsets_and_segment_ends(harness, way):
    store = harness(mappedFileSizeCommitLog=1_024, maxMessageSize=200)
    batch = {"sys_flag": INNER_BATCH, "properties": "INNER_NUM\x013\x02"}
    rows = store.append({}, batch, {"queue_id": -2}, {"topic": "U"}, {})
    plain, three, negative, other, passed_over = (row.physical_offset for row in rows)
    way(
        store,
        selection(
            {"source_offset": plain, "order": 2, "rank": 1, "claim": "second"},
            {"source_offset": plain, "order": 2, "claim": "first"},
            {"source_offset": other, "order": -1},
            {"source_offset": negative, "order": 3},
            {"source_offset": three, "order": -1},
            {"source_offset": three, "order": 4, "rank": 1, "claim": "again"},
            {"source_offset": passed_over, "purpose": None},
            {"source_offset": 7},
        ),
    )
    copies = copies_in(store)
    assert [(row.source_offset, row.claim, row.queue_id, row.queue_offset) for row in copies] == [
        (three, "x", 0, 5),
        (other, "x", 0, 1),
        (plain, "first", 0, 8),
        (plain, "second", 0, 9),
        (negative, "x", -2, 1),
        (three, "again", 0, 10),
    ]
    assert [row.physical_offset for row in copies] == [477, 582, 675, 768, 861, 1_024]


@pytest.mark.slow
@pytest.mark.parametrize("is_shuffled", [False, True], ids=["in log order", "in another order"])
def test_many_appends_and_splits_equal_one_append_from_the_driver(harness, monkeypatch, is_shuffled):
    store, draw = harness(), random.Random(1)
    rows = store.append(*({"queue_id": number % 3, "body": b"b" * number} for number in range(90)))
    chosen = selection(
        *(
            {"source_offset": row.physical_offset, "order": draw.randrange(9) if is_shuffled else number // 7}
            for number, row in enumerate(rows[::3])
        )
    )
    whole, split = store.copied("whole"), store.copied("split")
    copy_few(whole, chosen)
    monkeypatch.setattr(copy_order, "TARGET_FILE_BYTES", 800)
    monkeypatch.setattr(staged_copies, "BLOCK_BYTES", 512)
    copy_few(split, chosen)
    assert copy_many(store, chosen, append_rows=10) == pytest.approx([10, 10, 10], abs=1)
    expected, *found = (
        [row.asDict() | {"append_seq": 0} for row in copies_in(each)] for each in (whole, split, store)
    )
    assert len(expected) == 30
    assert found == [expected, expected]
    assert not list(Path(store.store.path_of("_staging").removeprefix("file:")).glob("copies-*"))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("other_claim", "copied", "staged"), [("x", [2, 1, 2], 2), ("y", [2, 2, 2], 1)], ids=["same", "other"]
)
def test_only_the_append_with_a_newly_claimed_message_is_staged_again(
    harness, stagings, other_claim, copied, staged
):
    store = harness()
    offsets = [row.physical_offset for row in store.append(*[{}] * 6)]

    def claim_the_fourth(number):
        if number == 1:
            store.append({"source_offset": offsets[3], "claim": other_claim, "purpose": "copy"})

    chosen = selection(*({"source_offset": offset} for offset in offsets))
    assert copy_many(store, chosen, 2, claim_the_fourth) == copied
    assert len(stagings) == staged
    left_out = {offsets[3]} if other_claim == "x" else set()
    assert [row.source_offset for row in copies_in(store)] == sorted({*offsets} - left_out)


@pytest.mark.slow
def test_message_erased_after_staging_is_not_appended(harness, stagings):
    store = harness()
    store.fill(START_MS, *({"topic": "T", "queue_id": 0, "body": f"person {number}"} for number in range(6)))
    chosen = selection(*({"source_offset": row.physical_offset} for row in store.rows()))

    def erase_the_last(number):
        if number == 1:
            store.job(
                "erase", START_MS, "--where", "body_text = 'person 5'", "--reason", "asked", "--no-purge"
            )

    assert copy_many(store, chosen, 2, erase_the_last) == [2, 2, 1]
    assert [row.body.decode() for row in copies_in(store)] == [f"person {number}" for number in range(5)]
    assert len(stagings) == 2


@pytest.mark.slow
def test_single_split_of_a_large_log_has_every_message(harness, monkeypatch):
    store = harness()
    offsets = [row.physical_offset for row in store.append(*[{}] * 12)]
    monkeypatch.setitem(BULK_SETTINGS, "spark.sql.maxSinglePartitionBytes", "1")
    monkeypatch.setitem(BULK_SETTINGS, "spark.sql.shuffle.partitions", "4")
    assert copy_many(store, selection(*({"source_offset": offset} for offset in offsets))) == [12]
    assert [row.source_offset for row in copies_in(store)] == offsets


@pytest.mark.slow
def test_duplicate_selection_is_not_staged(harness):
    store = harness()
    store.append({})
    with pytest.raises(StoreError, match="offset 0 was selected 2 times for claim x"):
        copy_many(store, selection({"source_offset": 0}, {"source_offset": 0, "rank": 1}))
    assert not copies_in(store)


def test_split_number_counts_the_cuts_up_to_a_key(spark):
    keys = [Key(order, offset) for order in (-(2**62), -1, 0, 1, 2, 5) for offset in (0, 7, 8, 2**50)]
    cuts = [Key(-1, 8), Key(1, 0), Key(1, 8), Key(1, 2**50), Key(3, 7)]
    rows = spark.createDataFrame(keys, "order long, source_offset long")
    found = rows.select(split_number(cuts), split_number([]), cuts[2].is_reached()).collect()
    assert list(map(tuple, found)) == [(bisect_right(cuts, key), 0, key >= cuts[2]) for key in keys]


@pytest.mark.quick
def test_offsets_decide_the_splits_only_if_the_blocks_are_in_order_and_small():
    blocks = [Block(10, 100 * number, 100 * number + 90, number // 2, number // 2) for number in range(4)]
    assert cuts_between_blocks(blocks, 2) == [Key(1, 200)]
    assert cuts_between_blocks(blocks, 1) is None
    assert cuts_between_blocks(blocks, 5) is None
    assert cuts_between_blocks([blocks[0]._replace(last_order=1), *blocks[1:]], 2) is None


@pytest.mark.quick
def test_sample_gives_each_cut_once():
    assert cuts_from_sample([Block(9, 0, 9, 0, 1, [Key(1, 0), Key(0, 9)])], 4) == [Key(0, 9), Key(1, 0)]
    assert cuts_from_sample([Block(9, 0, 9, 0, 1)], 4) == []
