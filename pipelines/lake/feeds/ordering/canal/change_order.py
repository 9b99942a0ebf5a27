"""Order Canal's changes of one table in Spark. `ChangeOrder` documents the public functions."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.model.stamps import may_share_batch_sql
from commitlake.pipelines.lake.feeds.ordering.change_sql import (
    EARLY_MOVE,
    position_ranges,
    sent_as_sql,
    with_finding,
)
from commitlake.pipelines.storage.store.sql_text import text_literal


def columns(plan: TablePlan) -> list[str]:
    times = [] if plan.overlap_ms is None else ["time_ms"]
    if plan.watermark.stamp <= 0:
        return times
    return times + (
        ["stamp", "digest"] if not plan.state.key else ["stamp", "lane"] * plan.state.canal.has_several_queues
    )


def position_sql(plan: TablePlan) -> str:
    floors = " ".join(f"WHEN {condition} THEN {floor}L" for condition, floor in _reordered(plan).items())
    return f"greatest(place, CASE {floors} END)" if floors else "place"


def selection(plan: TablePlan) -> list[str]:
    in_place = position_ranges((each for each in plan.rows if each.floor is None), plan.start)
    return [*(f"{each} AND offset >= {plan.start}" for each in _reordered(plan)), *in_place]


def _reordered(plan: TablePlan) -> dict[str, int]:
    """If messages were reordered, return the condition and the lowest position of each run of them."""
    runs: dict[tuple[str, int], list[int]] = {}
    for event in plan.rows:
        if event.floor is not None:
            condition = f"{sent_as_sql(*event.sent_as)} AND lane = {text_literal(event.lane)}"
            runs.setdefault((condition, event.floor), []).extend(
                (event.span.first_offset, event.span.last_offset)
            )
    return {
        f"{condition} AND offset BETWEEN {min(offsets)} AND {max(offsets)}": floor
        for (condition, floor), offsets in runs.items()
    }


def sort_keys(plan: TablePlan) -> list[str]:
    return ["position", "offset", "sequence"]


def rank_sql(plan: TablePlan) -> tuple[str, str]:
    """A queue keeps its order even if Canal's clock goes back."""
    return "stamp", "lane"


def with_turns(rows: DataFrame, plan: TablePlan, same_key: str) -> tuple[DataFrame, list[str]]:
    if "lane" not in columns(plan):
        return rows, []
    return _with_queues_merged(rows, same_key), ["turn", "tie_rank"]


def _with_queues_merged(rows: DataFrame, same_key: str) -> DataFrame:
    """Order a key's changes by their stamps if they are in several queues, or if one is a key update.

    A key changes its queue when a broker stops or returns, and a key update goes to the queue of the new key. Among changes
    with one stamp, a key update came first if the key's insertions outnumber its deletions, and otherwise last.
    """
    by_stamp = f"OVER ({same_key} ORDER BY phase, stamp RANGE BETWEEN"
    tied = f"{by_stamp} CURRENT ROW AND CURRENT ROW)"
    whole, lane = f"{by_stamp} UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING)", "IF(is_snapshot, NULL, lane)"
    count = "CASE WHEN is_deletion THEN -1 WHEN expects_row THEN 0 ELSE 1 END"
    rows = rows.selectExpr(
        "*",
        f"IF(max(is_move) {whole} OR min({lane}) {whole} != max({lane}) {whole}, stamp, 0) AS turn",
        f"coalesce(max(is_move) {tied} AND min(lane) {tied} != max(lane) {tied}, false) AS is_tied",
        f"sum({count}) {by_stamp} UNBOUNDED PRECEDING AND CURRENT ROW) > 0 AND max({count}) {tied} > 0 AS is_refilled",
    )
    return rows.selectExpr("*", "IF(is_move AND is_tied, IF(is_refilled, -1, 1), 0) AS tie_rank")


def may_lack_row_sql(plan: TablePlan) -> str:
    conditions = [f"is_deletion AND {plan.state.extent.has_start}"]  # Canal repeats a batch after a failure
    if plan.overlap_ms is not None:  # the snapshot may have been read after the row's deletion
        conditions.append(f"time_ms <= {plan.overlap_ms}")
    return " OR ".join(conditions + ["is_tied"] * ("lane" in columns(plan)))


def with_key_findings(rows: DataFrame, plan: TablePlan, window: str) -> DataFrame:
    """Flag the key updates that do not find the row which they moved."""
    if plan.watermark.stamp <= 0:
        return rows
    if "lane" not in columns(plan):
        return rows.withColumn("findings", F.expr(with_finding("is_move AND lacks_row", f"{EARLY_MOVE}:")))
    values = f"xxhash64({', '.join(f'c{index}' for index in range(len(plan.state.columns)))})"
    rows = rows.selectExpr("*", f"is_move AND (lacks_row OR lag({values}) {window} != {values}) AS is_astray")
    is_late = f"was_stored AND NOT lacks_row AND stamp <= {plan.applied.stamp} AND {plan.replayed_to is None}"
    found = f"concat(findings, IF({is_late}, ',{problems.DISORDER}:', ',{EARLY_MOVE}:'))"
    return rows.withColumn("findings", F.expr(f"IF(is_astray, {found}, findings)"))


def compared_changes_sql(plan: TablePlan) -> str | None:
    return "is_move" if "lane" in columns(plan) else None


def with_repeats(rows: DataFrame, plan: TablePlan, equal: str) -> DataFrame:
    """Flag the messages that make the same change in the same second as one of another batch."""
    if "digest" not in columns(plan):
        return rows
    window, applied = f"{equal} digest, offset)", plan.applied
    is_twin = f"lag(digest) {window} = digest AND NOT {may_share_batch_sql('stamp', f'lag(stamp) {window}')}"
    if plan.base is not None and plan.replayed_to is None:
        is_twin += (
            f" OR digest = {applied.digest} AND NOT {may_share_batch_sql('stamp', f'{applied.stamp}L')}"
        )
    rows = rows.selectExpr("*", f"{is_twin} AS is_twin")
    return rows.withColumn("findings", F.expr(with_finding("is_twin", f"{problems.REPEAT}:")))
