"""Turn what the server says about a database into problems of its tables. Nothing here uses Spark."""

from collections.abc import Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field

from commitlake.pipelines.formatting import listed
from commitlake.pipelines.lake.feeds.model import problems, table_status
from commitlake.pipelines.lake.feeds.model.feed_state import (
    LOADS_TOPIC,
    FeedState,
    Problem,
    folded,
    is_selected,
)
from commitlake.pipelines.lake.feeds.model.units import Offset
from commitlake.pipelines.lake.targets.definition import Definition
from commitlake.pipelines.lake.targets.feed_directory import TableName
from commitlake.pipelines.workflows.mysql.risks import ServerRisks, TableRisks

# Canal damages even the ASCII text in these.
_WIDE_CHARSETS = ("ucs2", "utf16", "utf16le", "utf32")
# The kinds of problem that each check decides anew.
_CHECKED = (
    problems.BINLOG_FORMAT, problems.ROW_IMAGE, problems.PARTIAL_JSON, problems.CASCADE, problems.PACKED,
    problems.CHARSET, problems.UNCAPTURED,
)  # fmt: skip


@dataclass(frozen=True)
class DatabaseCheck:
    """The server's answers about one database.

    Attributes:
        databases: Its name as the URL and as MySQL spell it.
        changed_ms: Each table's last change, as of a time up to which Canal's messages should have arrived.
        lost_keys: The tables whose rows the feed matches by columns that are no longer unique.
    """

    databases: Collection[str]
    risks: ServerRisks
    changed_ms: Mapping[TableName, int] = field(default_factory=dict)
    lost_keys: Collection[TableName] = ()


def apply_check(check: DatabaseCheck, definition: Definition, state: FeedState, offset: Offset) -> None:
    """Add the problems that the server shows, and withdraw those that it no longer shows."""
    _note_case(check, state, offset)
    _note_folding(check, state, offset)
    for name in [
        each for each in state.observed if each[0] in check.databases and each not in check.risks.tables
    ]:
        if name not in state.tables or state.tables[name].is_dropped:
            del state.observed[name]
    for name, table in check.risks.tables.items():
        if is_selected(name, definition.tables):
            found = [*_of_settings(check.risks, table, offset), *_of_text(state, name, table, offset)]
            _replace(state, name, [*found, *_of_capture(check, state, name, offset)], offset)
    for name in check.lost_keys:
        if all(each.kind != problems.NEW_KEY for each in table_status.problems_of(state, name, definition)):
            state.observe(name, Problem(problems.NEW_KEY, offset))


def _replace(state: FeedState, name: TableName, found: Collection[Problem], offset: Offset) -> None:
    """Keep the offset of a problem that is known, so that it is announced once."""
    current = {(each.kind, each.subject): each for each in found}
    known = {
        (each.kind, each.subject): each for each in state.observed.get(name, ()) if each.kind in _CHECKED
    }
    gone = [each for key, each in known.items() if key not in current]
    state.withdraw(name, gone)
    if {each.kind for each in gone} - {kind for kind, _ in current}:
        state.observe(name, Problem(problems.WAS_AT_RISK, offset))
    for problem in (each for key, each in current.items() if key not in known):
        state.observe(name, problem)


def _of_settings(server: ServerRisks, table: TableRisks, offset: Offset) -> Iterator[Problem]:
    if server.binlog_format != "ROW":
        yield Problem(problems.BINLOG_FORMAT, offset, server.binlog_format)
    if lacks_columns(server, table):
        yield Problem(problems.ROW_IMAGE, offset, server.row_image)
    if server.has_partial_json and table.has_json:
        yield Problem(problems.PARTIAL_JSON, offset)
    yield from (Problem(problems.CASCADE, offset, each) for each in table.cascades)
    yield from (Problem(problems.PACKED, offset, each) for each in table.packed)


def lacks_columns(server: ServerRisks, table: TableRisks) -> bool:
    """Return whether the server's binlog leaves out some of a table's columns."""
    return server.row_image != "FULL" and (server.row_image != "NOBLOB" or table.has_large_columns)


def _of_text(state: FeedState, name: TableName, table: TableRisks, offset: Offset) -> Iterator[Problem]:
    """Another character set is harmless for ASCII text, or if Canal is set to it. So it counts only after damage."""
    known = {each.subject: each for each in state.observed.get(name, ()) if each.kind == problems.CHARSET}
    own = state.tables[name].problems if name in state.tables else []
    # The user has dealt with the damage before such an offset, and a load will remove it.
    handled = max(
        (each.offset for each in state.observed.get(name, ()) if each.kind == problems.WAS_AT_RISK),
        default=-1,
    )
    garbled = {
        each.subject.lower(): each.offset
        for each in own
        if each.kind == problems.GARBLED and each.offset > handled
    }
    found = {
        subject: known[subject].offset if subject in known else garbled.get(column.lower(), offset)
        for column, charset in table.charsets.items()
        if (subject := f"{column} ({charset})") in known
        or column.lower() in garbled
        or charset in _WIDE_CHARSETS
    }
    # Damage to one column shows that Canal misreads its character set. One offset lets one command settle all columns.
    for column, charset in table.charsets.items():
        if any(subject.endswith(f" ({charset})") for subject in found):
            yield Problem(problems.CHARSET, min(found.values()), f"{column} ({charset})")


def _of_capture(check: DatabaseCheck, state: FeedState, name: TableName, offset: Offset) -> Iterator[Problem]:
    """Report a table that has changed since its load or last proof, but of which Canal has never sent anything.

    For other tables MySQL's time of the last change proves nothing, because an insert that it ignores also sets it.
    """
    entry = state.tables.get(name)
    if entry is None or entry.loaded is None or entry.topics != [LOADS_TOPIC]:
        return
    if check.risks.tables[name].cascades:  # those explain such a change, and the table is reported for them
        return
    kinds = {each.kind for each in table_status.observed_problems(state, name)}
    has_changed = check.changed_ms.get(name, 0) > max(entry.loaded.ended_ms, state.proved_ms.get(name, 0))
    if problems.UNCAPTURED in kinds or (has_changed and entry.stop is None and problems.RELOAD not in kinds):
        yield Problem(problems.UNCAPTURED, offset)


def _note_case(check: DatabaseCheck, state: FeedState, offset: Offset) -> None:
    """Until the feed knows better, it applies a statement on `ORDERS` to `orders`, if it has only that table."""
    tables, others = check.risks.tables, {*state.exact_names} - {*check.databases}
    if check.risks.is_case_sensitive and not {*check.databases} <= {*state.exact_names}:
        twins = {(name[0], name[1].lower()) for name in tables if name[1] != name[1].lower()}
        for name, entry in state.tables.items():
            if name in tables and (name in twins or entry.is_dropped):
                state.observe(name, Problem(problems.WAS_AT_RISK, offset))
    state.exact_names = sorted({*others, *(check.databases if check.risks.is_case_sensitive else ())})


def _note_folding(check: DatabaseCheck, state: FeedState, offset: Offset) -> None:
    """Report the tables that statements have created under a name which the server does not store."""
    lower = {each.lower() for each in check.databases}
    state.folded_names = sorted({*state.folded_names} - lower | (lower if check.risks.folds_names else set()))
    for name, entry in state.tables.items():
        known = state.observed_of(name, problems.MISSPELLED)
        if name[0] in state.exact_names:
            state.withdraw(name, known)
            state.unconfirmed.discard(name)
        elif (
            name != folded(name) and name[0].lower() in state.folded_names and not (known or entry.is_dropped)
        ):
            state.observe(name, Problem(problems.MISSPELLED, offset, ".".join(folded(name))))


def note_unconvertible(name: TableName, columns: Sequence[str], state: FeedState, offset: Offset) -> None:
    """Record the columns of which a table's next load cannot read every character."""
    state.withdraw(name, state.observed_of(name, problems.UNCONVERTIBLE))
    if columns:
        state.observe(name, Problem(problems.UNCONVERTIBLE, offset, listed(columns)))


def charset_warnings(
    risks: ServerRisks, state: FeedState, definition: Definition, warned: set[TableName]
) -> Iterator[str]:
    """Name the tables whose text Canal may damage, unless they are reported for that or in `warned`, which gains them."""
    groups: dict[str, list[str]] = {}
    for name, table in sorted(risks.tables.items()):
        is_reported = any(each.kind == problems.CHARSET for each in state.observed.get(name, ()))
        if table.charsets and is_selected(name, definition.tables) and not is_reported and name not in warned:
            warned.add(name)
            charsets = " and ".join(sorted({*table.charsets.values()}))
            groups.setdefault(charsets, []).append(f"{'.'.join(name)} ({listed(list(table.charsets), 3)})")
    for charsets, names in groups.items():
        yield (
            f"{listed(names, len(names))}: Canal damages {charsets} text other than ASCII, unless that is its "
            "canal.instance.connectionCharset. Convert the columns to utf8mb4"
        )
