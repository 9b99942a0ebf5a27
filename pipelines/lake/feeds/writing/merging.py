"""Apply typed changes to a table's stored rows, in one pass over each key's changes.

Both kinds of row get the columns of `typed_changes`, and `phase`, which orders them: stored rows come before changes.
"""

from collections.abc import Sequence

from pyspark.sql import Column, DataFrame
from pyspark.sql import functions as F

from commitlake.pipelines.lake.feeds.model import problems
from commitlake.pipelines.lake.feeds.model.column_types import converted
from commitlake.pipelines.lake.feeds.model.source_table import ERA
from commitlake.pipelines.lake.feeds.model.stamps import may_share_batch_sql
from commitlake.pipelines.lake.feeds.planning.evolution import TablePlan
from commitlake.pipelines.lake.feeds.writing.changes import (
    fill_of,
    key_indexes,
    ordering_columns,
    position_literal,
)
from commitlake.pipelines.lake.targets.columns import OFFSET, ORIGINS
from commitlake.pipelines.storage.store.sql_text import text_literal

# A finding: a key update lacks a large value, and its deletion is not among the changes.
UNLINKED = "unlinked"
# A finding: Canal's key update may have overtaken changes of the former key, which are in another queue.
EARLY_MOVE = "early_move"
# Debezium takes longer than this to restart, so a change that it sends again sooner is not a repeat.
_RESTART_US = 1_000_000
ORIGINS_TYPE = "map<string,bigint>"
_REPLAYED, _STORED, _SNAPSHOT, _NEW = range(4)


def value_columns(plan: TablePlan) -> list[str]:
    """Name the columns that are written, in the order of the Delta table."""
    values = [f"c{index}" for index in range(len(plan.state.columns))]
    return [*values, "offset", *(["origins"] if plan.state.has_origins else [])]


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
        *([f"{origins} AS origins"] if plan.state.has_origins else []),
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
    changes: DataFrame, stored: DataFrame | None, plan: TablePlan, is_small: bool = False
) -> DataFrame:
    """Return the resulting rows, and the other changes that have `findings` or delete a stored row.

    The result has `value_columns`, `findings`, `is_snapshot`, and the flags `is_kept`, `is_written` and `is_deleted`.
    """
    phase = f"IF(is_snapshot, {_SNAPSHOT}, {_NEW})"
    if not plan.state.key and plan.replayed_to is not None:
        phase = f"IF(offset < {plan.replayed_to}, {_REPLAYED}, {phase})"  # these have had their effect on stored rows
    origins = [f"CAST(NULL AS {ORIGINS_TYPE}) AS origins"] if plan.state.has_origins else []
    rows = changes.selectExpr("*", f"{phase} AS phase", *origins)
    if stored is not None:
        flags = (
            f"false AS {name}"
            for name in ("is_snapshot", "is_deletion", "is_move", "expects_row", "is_skipped")
        )
        rows = rows.unionByName(stored.selectExpr("*", *flags, f"{_STORED} AS phase", "'' AS findings"), True)
    rows = rows.coalesce(1) if is_small else rows
    rows = _by_key(rows, plan) if plan.state.key else _by_count(rows, plan)
    return rows.where("is_kept OR is_deleted OR findings != ''").selectExpr(
        *value_columns(plan),
        "findings",
        "is_snapshot",
        "is_kept",
        "is_deleted",
        f"is_kept AND phase != {_STORED} AS is_written",
    )


def unmerged(inserted: DataFrame, plan: TablePlan) -> DataFrame:
    """Like `merged`, for insertions whose keys nothing else has."""
    flags = ("NOT is_skipped AS is_kept", "false AS is_deleted", "NOT is_skipped AS is_written")
    return inserted.selectExpr(*value_columns(plan), "findings", "is_snapshot", *flags)


def _with_finding(condition: str, kind: str) -> str:
    return f"IF({condition}, concat(findings, ',{kind}'), findings)"


def _change_order(plan: TablePlan) -> list[str]:
    """The statements of a compressed MySQL transaction share a position and each count their rows, so the queue decides."""
    return ["position - row" if "row" in ordering_columns(plan) else "position", "offset", "sequence"]


def _with_moves_placed(rows: DataFrame, same_key: str) -> DataFrame:
    """Order a key's changes by their stamps if one is a key update, which Canal sends to the queue of the new key.

    Among changes with one stamp, it came first if the key's insertions outnumber its deletions, and otherwise last.
    """
    by_stamp = f"OVER ({same_key} ORDER BY phase, stamp RANGE BETWEEN"
    tied = f"{by_stamp} CURRENT ROW AND CURRENT ROW)"
    count = "CASE WHEN is_deletion THEN -1 WHEN expects_row THEN 0 ELSE 1 END"
    rows = rows.selectExpr(
        "*",
        f"IF(max(is_move) {by_stamp} UNBOUNDED PRECEDING AND UNBOUNDED FOLLOWING), stamp, 0) AS turn",
        f"coalesce(max(is_move) {tied} AND min(lane) {tied} != max(lane) {tied}, false) AS is_tied",
        f"sum({count}) {by_stamp} UNBOUNDED PRECEDING AND CURRENT ROW) > 0 AND max({count}) {tied} > 0 AS is_refilled",
    )
    return rows.selectExpr("*", "IF(is_move AND is_tied, IF(is_refilled, -1, 1), 0) AS tie_rank")


def _with_move_findings(rows: DataFrame, plan: TablePlan, window: str | None) -> DataFrame:
    """Flag the key updates that do not find the row which they moved. `window` is given if there are several queues."""
    if window is None:
        return rows.withColumn("findings", F.expr(_with_finding("is_move AND lacks_row", f"{EARLY_MOVE}:")))
    values = f"xxhash64({', '.join(f'c{index}' for index in range(len(plan.state.columns)))})"
    rows = rows.selectExpr("*", f"is_move AND (lacks_row OR lag({values}) {window} != {values}) AS is_astray")
    is_late = f"was_stored AND NOT lacks_row AND stamp <= {plan.applied.stamp} AND {plan.replayed_to is None}"
    found = f"concat(findings, IF({is_late}, ',{problems.DISORDER}:', ',{EARLY_MOVE}:'))"
    return rows.withColumn("findings", F.expr(f"IF(is_astray, {found}, findings)"))


def _by_key(rows: DataFrame, plan: TablePlan) -> DataFrame:
    same_key, order = f"PARTITION BY {', '.join(identity(plan))}, is_skipped", _change_order(plan)
    if has_queues := "lane" in ordering_columns(plan):
        rows, order = _with_moves_placed(rows, same_key), ["turn", "tie_rank", *order]
    window = f"OVER ({same_key} ORDER BY phase, {', '.join(order)}"
    running = f"{window} ROWS UNBOUNDED PRECEDING)"
    if plan.state.has_origins:
        rows = _with_unchanged_values(rows, plan, running)
    rows = rows.selectExpr(
        "*",
        f"lead(phase) {window}) IS NULL AND NOT is_skipped AS is_last",
        f"lag(is_deletion, 1, true) {window}) AS lacks_row",
        f"lag(position) {window}) AS previous_position",
        f"min(phase) {running} = {_STORED} AS was_stored",
    )
    may_repeat = f"position <= {position_literal(plan.applied.position)} OR position <=> previous_position"
    if "time_ms" in ordering_columns(plan):  # after a failover, repeats have new positions
        for era, each in enumerate(plan.state.restarts, 1):
            may_repeat += f" OR position >= {position_literal(era * ERA)} AND time_ms <= {each.until_ms}"
    if not any(event.has_positions for event in plan.rows):
        may_repeat = f"is_deletion AND {plan.state.has_start}"  # Canal repeats a batch after a failure
    if plan.overlap_ms is not None:  # the snapshot may have been read after the row's deletion
        may_repeat += f" OR time_ms <= {plan.overlap_ms}"
    is_unknown = f"expects_row AND lacks_row AND NOT is_skipped AND NOT ({may_repeat})"
    is_stale = "false"
    if plan.replayed_to is not None:
        is_unknown += f" AND offset >= {plan.replayed_to}"
        is_stale = f"phase = {_STORED} AND offset >= {plan.start}"
    if has_queues:
        is_unknown += " AND NOT is_tied"
    if plan.watermark.stamp > 0 and not any(event.has_positions for event in plan.rows):
        rows = _with_move_findings(rows, plan, f"{window})" if has_queues else None)
    flags = {
        "findings": _with_finding(is_unknown, f"{problems.UNKNOWN_ROW}:"),
        "is_kept": f"is_last AND NOT is_deletion AND NOT ({is_stale})",
        "is_deleted": "is_last AND is_deletion AND was_stored",
    }
    return rows.withColumns({name: F.expr(sql) for name, sql in flags.items()})


def _by_count(rows: DataFrame, plan: TablePlan) -> DataFrame:
    """Without a key, a deletion removes the newest of the identical rows."""
    equal = f"OVER (PARTITION BY {', '.join(identity(plan))}, is_skipped ORDER BY"
    if any(event.has_positions for event in plan.rows):
        rows = _without_repeats(rows, plan, equal)
    elif "digest" in ordering_columns(plan):
        rows = _with_possible_repeats(rows, plan, equal)
    backwards = f"{equal} phase DESC, {', '.join(f'{each} DESC' for each in _change_order(plan))}"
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
        "findings": _with_finding(is_unknown, f"{problems.UNKNOWN_ROW}:"),
        "is_kept": "surplus > later AND NOT is_skipped",
        "is_deleted": f"surplus <= later AND phase = {_STORED}",
    }
    return rows.withColumns({name: F.expr(sql) for name, sql in flags.items()})


def _without_repeats(rows: DataFrame, plan: TablePlan, equal: str) -> DataFrame:
    """Skip Debezium's repeats in a table without a key. `equal` begins the window of identical rows."""
    window = f"{equal} phase, position, sequence, offset)"
    previous = f"lag(struct(position, sequence)) {window}"
    is_repeat = f"NOT is_snapshot AND phase != {_STORED} AND {previous} <=> struct(position, sequence)"
    is_old = f"phase = {_NEW} AND position <= {position_literal(plan.applied.position)}"
    # Different changes share a position if COPY writes them to one page, or MySQL compresses their transaction.
    may_differ = (
        f"stamp - lag(stamp) {window} BETWEEN 1 AND {_RESTART_US}"
        if "row" in ordering_columns(plan)
        else "true"
    )
    rows = rows.selectExpr("*", f"{is_repeat} AS is_repeat", f"{may_differ} AS may_differ")
    return rows.withColumns(
        {
            "findings": F.expr(_with_finding("is_repeat AND may_differ", f"{problems.REPEAT}:")),
            "is_skipped": F.expr(f"is_skipped OR is_repeat OR {is_old}"),
        }
    )


def _with_possible_repeats(rows: DataFrame, plan: TablePlan, equal: str) -> DataFrame:
    """Flag Canal's messages that make the same change in the same second as one of another batch."""
    window, applied = f"{equal} digest, offset)", plan.applied
    is_twin = f"lag(digest) {window} = digest AND NOT {may_share_batch_sql('stamp', f'lag(stamp) {window}')}"
    if plan.base is not None and plan.replayed_to is None:
        is_twin += (
            f" OR digest = {applied.digest} AND NOT {may_share_batch_sql('stamp', f'{applied.stamp}L')}"
        )
    rows = rows.selectExpr("*", f"{is_twin} AS is_twin")
    return rows.withColumn("findings", F.expr(_with_finding("is_twin", f"{problems.REPEAT}:")))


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
