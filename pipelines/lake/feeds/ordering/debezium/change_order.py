"""Order Debezium's changes of one table in Spark. `ChangeOrder` documents the public functions."""

from pyspark.sql import DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.ordering.change_sql import (
    PHASE_NEW,
    PHASE_STORED,
    position_literal,
    position_ranges,
    with_finding,
)
from commitlake.pipelines.lake.feeds.ordering.debezium.restarts import ERA, era_sql

# Debezium takes longer than this to restart, so a change that it sends again sooner is not a repeat.
_RESTART_US = 1_000_000


def columns(plan: TablePlan) -> list[str]:
    if not any(event.shape and event.shape.is_mysql for event in plan.rows):
        return []
    return ["row", *["time_ms"] * bool(plan.state.debezium.restarts)] if plan.state.key else ["row", "stamp"]


def position_sql(plan: TablePlan) -> str:
    return f"place{era_sql(plan.state.debezium.restarts)}"


def selection(plan: TablePlan) -> list[str]:
    return list(position_ranges(plan.rows, plan.start))


def sort_keys(plan: TablePlan) -> list[str]:
    """The statements of a compressed MySQL transaction share a position and each count their rows, so the queue decides."""
    return ["position - row" if "row" in columns(plan) else "position", "offset", "sequence"]


def rank_sql(plan: TablePlan) -> tuple[str, str]:
    return sort_keys(plan)[0], "offset"


def with_turns(rows: DataFrame, plan: TablePlan, same_key: str) -> tuple[DataFrame, list[str]]:
    return rows, []


def may_lack_row_sql(plan: TablePlan) -> str:
    if not _has_positions(plan):
        return f"is_deletion AND {plan.state.extent.has_start}"
    may_repeat = f"position <= {position_literal(plan.applied.position)} OR position <=> previous_position"
    if "time_ms" in columns(plan):  # after a failover, repeats have new positions
        for era, each in enumerate(plan.state.debezium.restarts, 1):
            may_repeat += f" OR position >= {position_literal(era * ERA)} AND time_ms <= {each.until_ms}"
    return may_repeat


def with_key_findings(rows: DataFrame, plan: TablePlan, window: str) -> DataFrame:
    return rows


def compared_changes_sql(plan: TablePlan) -> str | None:
    return None


def with_repeats(rows: DataFrame, plan: TablePlan, equal: str) -> DataFrame:
    """Skip the changes whose position has been applied."""
    if not _has_positions(plan):
        return rows
    window = f"{equal} phase, position, sequence, offset)"
    previous = f"lag(struct(position, sequence)) {window}"
    is_repeat = f"NOT is_snapshot AND phase != {PHASE_STORED} AND {previous} <=> struct(position, sequence)"
    is_old = f"phase = {PHASE_NEW} AND position <= {position_literal(plan.applied.position)}"
    # Different changes share a position if COPY writes them to one page, or MySQL compresses their transaction.
    may_differ = (
        f"stamp - lag(stamp) {window} BETWEEN 1 AND {_RESTART_US}" if "row" in columns(plan) else "true"
    )
    rows = rows.selectExpr("*", f"{is_repeat} AS is_repeat", f"{may_differ} AS may_differ")
    return rows.withColumns(
        {
            "findings": F.expr(with_finding("is_repeat AND may_differ", f"{problems.REPEAT}:")),
            "is_skipped": F.expr(f"is_skipped OR is_repeat OR {is_old}"),
        }
    )


def _has_positions(plan: TablePlan) -> bool:
    return any(event.has_positions for event in plan.rows)
