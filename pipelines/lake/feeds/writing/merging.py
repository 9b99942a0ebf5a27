"""Apply typed changes to a table's stored rows, in one pass over each key's changes.

Both kinds of row get the columns of `typed_changes`, and `phase`, which orders them: stored rows come before changes.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import converted
from commitlake.pipelines.lake.feeds.model.plan import TablePlan
from commitlake.pipelines.lake.feeds.ordering.change_sql import (
    PHASE_NEW,
    PHASE_REPLAYED,
    PHASE_SNAPSHOT,
    PHASE_STORED,
    with_finding,
)
from commitlake.pipelines.lake.feeds.ordering.protocols import ChangeOrder
from commitlake.pipelines.lake.feeds.writing.changes import fill_of, key_indexes
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINS
from commitlake.pipelines.storage.store.sql_text import text_literal

# A finding: a key update lacks a large value, and its deletion is not among the changes.
UNLINKED = "unlinked"
# A finding: a key's newest change precedes an older one in the log.
REORDERED = "reordered"
ORIGINS_TYPE = "map<string,bigint>"


def value_columns(plan: TablePlan) -> list[str]:
    """Name the columns that are written, in the order of the Delta table."""
    values = [f"c{index}" for index in range(len(plan.state.columns))]
    return [*values, "offset", *(["origins"] if plan.state.values.has_origins else [])]


def as_current(stored: DataFrame, plan: TablePlan) -> DataFrame:
    """Convert rows of the plan's base to the table's new columns. Further columns stay."""
    fields = {each.name: (f"s{n}", each.dataType.simpleString()) for n, each in enumerate(stored.schema)}
    values = (
        converted(*fields[each.stored_as], each.type.sql) if each.stored_as in fields else fill_of(each)
        for each in plan.state.columns
    )
    origins = fields[ORIGINS][0] if ORIGINS in fields else f"CAST(NULL AS {ORIGINS_TYPE})"
    rows = stored.toDF(*(alias for alias, _ in fields.values())).selectExpr(
        *(f"{value} AS c{index}" for index, value in enumerate(values)),
        f"{fields[OFFSET][0]} AS offset",
        *([f"{origins} AS origins"] if plan.state.values.has_origins else []),
    )
    if plan.lost_from is not None:
        rows = rows.where(f"offset < {plan.lost_from}")
    # Without a key, nothing would replace the rows that are about to be derived again.
    return (
        rows.where(f"offset < {plan.start}") if plan.replayed_to is not None and not plan.state.key else rows
    )


def identity(plan: TablePlan) -> list[str]:
    """Return SQL for the values by which a change finds its row. MySQL's JSON differs in spacing between messages."""
    if keys := key_indexes(plan):
        return [f"c{index}" for index in keys]
    return [
        f"coalesce(to_json(try_parse_json(c{index})), c{index})"
        if column.type.family == "json"
        else f"c{index}"
        for index, column in enumerate(plan.state.columns)
    ]


def merged(
    changes: DataFrame, stored: DataFrame | None, plan: TablePlan, order: ChangeOrder, is_small: bool = False
) -> DataFrame:
    """Return the resulting rows, and the other changes that have `findings` or delete a stored row.

    The result has `value_columns`, `findings`, `is_snapshot`, and the flags `is_kept`, `is_written` and `is_deleted`.
    """
    phase = f"IF(is_snapshot, {PHASE_SNAPSHOT}, {PHASE_NEW})"
    if not plan.state.key and plan.replayed_to is not None:
        phase = f"IF(offset < {plan.replayed_to}, {PHASE_REPLAYED}, {phase})"  # these have had their effect on stored rows
    origins = [f"CAST(NULL AS {ORIGINS_TYPE}) AS origins"] if plan.state.values.has_origins else []
    rows = changes.selectExpr("*", f"{phase} AS phase", *origins)
    if stored is not None:
        flags = (
            f"false AS {name}"
            for name in ("is_snapshot", "is_deletion", "is_move", "expects_row", "is_skipped")
        )
        rows = rows.unionByName(
            stored.selectExpr("*", *flags, f"{PHASE_STORED} AS phase", "'' AS findings"), True
        )
    rows = rows.coalesce(1) if is_small else rows
    rows = _by_key(rows, plan, order) if plan.state.key else _by_count(rows, plan, order)
    return rows.where("is_kept OR is_deleted OR findings != ''").selectExpr(
        *value_columns(plan),
        "findings",
        "is_snapshot",
        "is_kept",
        "is_deleted",
        f"is_kept AND phase != {PHASE_STORED} AS is_written",
    )


def unmerged(inserted: DataFrame, plan: TablePlan) -> DataFrame:
    """Like `merged`, for insertions whose keys nothing else has."""
    flags = ("NOT is_skipped AS is_kept", "false AS is_deleted", "NOT is_skipped AS is_written")
    return inserted.selectExpr(*value_columns(plan), "findings", "is_snapshot", *flags)


def _by_key(rows: DataFrame, plan: TablePlan, order: ChangeOrder) -> DataFrame:
    same_key = f"PARTITION BY {', '.join(identity(plan))}, is_skipped"
    rows, turns = order.with_turns(rows, plan, same_key)
    window = f"OVER ({same_key} ORDER BY phase, {', '.join([*turns, *order.sort_keys(plan)])}"
    running = f"{window} ROWS UNBOUNDED PRECEDING)"
    if plan.state.values.has_origins:
        rows = _with_unchanged_values(rows, plan, running)
    rows = rows.selectExpr(
        "*",
        f"lead(phase) {window}) IS NULL AND NOT is_skipped AS is_last",
        f"lag(is_deletion, 1, true) {window}) AS lacks_row",
        f"lag(position) {window}) AS previous_position",
        f"min(phase) {running} = {PHASE_STORED} AS was_stored",
        f"max(IF(phase = {PHASE_NEW}, offset, NULL)) {running} AS last_offset",
    )
    is_unknown = f"expects_row AND lacks_row AND NOT is_skipped AND NOT ({order.may_lack_row_sql(plan)})"
    is_stale = "false"
    if plan.replayed_to is not None:
        is_unknown += f" AND offset >= {plan.replayed_to}"
        is_stale = f"phase = {PHASE_STORED} AND offset >= {plan.start}"
    rows = order.with_key_findings(rows, plan, f"{window})")
    rows = rows.withColumn(
        "findings", F.expr(with_finding("is_last AND offset < last_offset", f"{REORDERED}:"))
    )
    flags = {
        "findings": with_finding(is_unknown, f"{problems.UNKNOWN_ROW}:"),
        "is_kept": f"is_last AND NOT is_deletion AND NOT ({is_stale})",
        "is_deleted": "is_last AND is_deletion AND was_stored",
    }
    return rows.withColumns({name: F.expr(sql) for name, sql in flags.items()})


def _by_count(rows: DataFrame, plan: TablePlan, order: ChangeOrder) -> DataFrame:
    """Without a key, a deletion removes the newest of the identical rows."""
    equal = f"OVER (PARTITION BY {', '.join(identity(plan))}, is_skipped ORDER BY"
    rows = order.with_repeats(rows, plan, equal)
    backwards = f"{equal} phase DESC, {', '.join(f'{each} DESC' for each in order.sort_keys(plan))}"
    rows = rows.selectExpr(
        "*", f"sum(IF(is_deletion, -1, 1)) {backwards} ROWS UNBOUNDED PRECEDING) AS surplus"
    )
    rows = rows.selectExpr(
        "*",
        f"greatest(0, max(surplus) {backwards} ROWS BETWEEN UNBOUNDED PRECEDING AND 1 PRECEDING)) AS later",
        f"lead(phase) {backwards}) IS NULL AS is_first",
    )
    is_unknown = f"is_first AND surplus < later AND NOT is_skipped AND {plan.replayed_to is None}"
    flags = {
        "findings": with_finding(is_unknown, f"{problems.UNKNOWN_ROW}:"),
        "is_kept": "surplus > later AND NOT is_skipped",
        "is_deleted": f"surplus <= later AND phase = {PHASE_STORED}",
    }
    return rows.withColumns({name: F.expr(sql) for name, sql in flags.items()})


def _with_unchanged_values(rows: DataFrame, plan: TablePlan, running: str) -> DataFrame:
    """Replace each placeholder by the row's previous value, and note in `origins` which message that came from.

    A cell is a value with its origin. After a key update, it is a link to the deletion at the same position until that
    is resolved. Each pass resolves one more key update of a row.
    """
    columns, keys = plan.state.columns, key_indexes(plan)
    large = [
        n
        for n, each in enumerate(columns)
        if n not in keys and each.type.sql.startswith(("string", "binary", "array"))
    ]
    if not large:
        return rows

    def cell(index: int) -> str:
        names = [columns[index].name, *(name for _, name in reversed(columns[index].former_names))]
        origin = f"coalesce({''.join(f'origins[{text_literal(name)}], ' for name in names)}offset)"
        is_kept = f"kept{index} <=> true"
        fields = f"'value', IF({is_kept}, NULL, c{index}), 'origin', {origin}, 'link', IF({is_kept}, position, NULL)"
        return f"IF(is_deletion OR {is_kept} AND expects_row, NULL, named_struct({fields}))"

    def carried(cells: dict[int, str]) -> dict[str, Column]:
        return {f"cell{n}": F.expr(f"last({sql}, true) {running}") for n, sql in cells.items()}

    rows = rows.withColumns(carried({n: cell(n) for n in large})).localCheckpoint()
    rows = _resolve_links(rows, large)
    # A repeated key update finds the value in the row that it has written before.
    is_unlinked = f"NOT is_deletion AND ({' OR '.join(f'cell{n}.link IS NOT NULL' for n in large)})"
    rows = rows.selectExpr("*", f"{is_unlinked} AS is_unlinked")
    rows = rows.withColumns(carried({n: f"IF(cell{n}.link IS NULL, cell{n}, NULL)" for n in large}))
    unknown = " ".join(f"WHEN cell{n} IS NULL THEN '{problems.TOAST}:{n}'" for n in large)
    found = f"concat(CASE {unknown} END, IF(is_unlinked, ',{UNLINKED}:', ''))"
    entries = ", ".join(f"{text_literal(columns[n].name)}, cell{n}.origin" for n in large)
    origins = f"map_filter(map({entries}), (name, origin) -> origin != offset)"
    changed = {
        **{f"c{n}": f"cell{n}.value" for n in large},
        "origins": f"IF(size({origins}) > 0, {origins}, NULL)",
        "findings": f"IF(is_deletion OR is_skipped, findings, concat_ws(',', nullif(findings, ''), {found}))",
    }
    return rows.withColumns({name: F.expr(sql) for name, sql in changed.items()})


def _resolve_links(rows: DataFrame, large: Sequence[int]) -> DataFrame:
    link = f"greatest({''.join(f'cell{n}.link, ' for n in large)}NULL)"
    while True:
        cells = (f"max_by(cell{n}, cell{n}.origin) AS former{n}" for n in large)
        deleted = (
            rows.where("is_deletion").groupBy(F.col("position").alias("former")).agg(*map(F.expr, cells))
        )
        joined = rows.join(deleted, F.expr(f"{link} = former"), "left")
        # A link can only lead to an earlier one, so the passes end.
        moves = {
            n: f"cell{n}.link = former AND former{n} IS NOT NULL AND (former{n}.link < former) IS NOT FALSE"
            for n in large
        }
        if joined.where(" OR ".join(moves.values())).isEmpty():
            return rows
        resolved = joined.withColumns(
            {f"cell{n}": F.expr(f"IF({moves[n]}, former{n}, cell{n})") for n in large}
        )
        rows = resolved.select(*rows.columns).localCheckpoint()
