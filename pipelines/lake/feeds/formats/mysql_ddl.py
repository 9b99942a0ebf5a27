"""Parse the MySQL statements that change a table's name, columns, key or rows."""

import re
from collections.abc import Iterable, Iterator
from dataclasses import replace

from commitlake.pipelines.lake.feeds.formats.mysql_tokens import MysqlSyntaxError, TokenReader, tokenize
from commitlake.pipelines.lake.feeds.formats.mysql_types import read_column
from commitlake.pipelines.lake.feeds.model.statements import (
    UNQUALIFIED,
    AlterTable,
    ColumnDefinition,
    CreateTable,
    DropTable,
    OpaqueChange,
    RenameTable,
    Statement,
    TruncateTable,
)
from commitlake.pipelines.lake.targets.feed_directory import TableName

_NOT_COLUMNS = {
    "INDEX",
    "KEY",
    "UNIQUE",
    "FULLTEXT",
    "SPATIAL",
    "FOREIGN",
    "CHECK",
    "CONSTRAINT",
    "PARTITION",
}
# Clauses of ALTER TABLE that add or remove rows without logging them.
_UNLOGGED = (
    "DROP PARTITION", "TRUNCATE PARTITION", "EXCHANGE PARTITION", "DISCARD PARTITION", "IMPORT PARTITION",
    "DISCARD TABLESPACE", "IMPORT TABLESPACE", "CONVERT PARTITION", "CONVERT TABLE",
)  # fmt: skip


def parse_ddl(sql: str, database: str = UNQUALIFIED) -> list[Statement]:
    """Return the effects of a statement, in order. One that concerns no table, such as GRANT, has none.

    >>> parse_ddl("rename /* gh-ost */ table a to old.a, `a``b` to a", "shop")[1]
    RenameTable(table=('shop', 'a`b'), to=('shop', 'a'))

    Raises:
        MysqlSyntaxError: If it starts like a statement on tables, but cannot be read.
    """
    found: list[Statement] = []
    for tokens in TokenReader(tokenize(sql)).split(";"):
        if tokens.accept("SET STATEMENT"):  # MariaDB's settings for one statement
            while not tokens.accept("FOR"):
                tokens.take()
        if tokens.accept("USE"):
            database = tokens.name()
        elif tokens.keyword != "SET":
            # The rest of any other statement may be the body of a stored program, which has not run.
            if not (effects := list(_statement(tokens, database))):
                break
            found += effects
    return found


def _statement(tokens: TokenReader, database: str) -> Iterator[Statement]:
    if tokens.accept("CREATE TABLE"):
        yield _create(tokens, database)
    elif tokens.accept("CREATE OR REPLACE TABLE"):
        yield replace(_create(tokens, database), replaces=True)
    elif tokens.accept("ALTER TABLE", "ALTER ONLINE TABLE"):
        tokens.accept("IF EXISTS")
        yield from _alter(tokens, _table(tokens, database), database)
    elif tokens.accept("ALTER IGNORE TABLE"):
        table = _table(tokens, database)
        yield OpaqueChange(table, "ALTER IGNORE TABLE")
        yield from _alter(tokens, table, database)
    elif tokens.accept("RENAME TABLE", "RENAME TABLES"):
        tokens.accept("IF EXISTS")
        yield from (_rename(pair, database) for pair in tokens.split())
    elif tokens.accept("DROP TABLE", "DROP TABLES"):
        tokens.accept("IF EXISTS")
        yield from (DropTable(_table(each, database)) for each in tokens.split())
    elif tokens.accept("DROP DATABASE", "DROP SCHEMA"):
        tokens.accept("IF EXISTS")
        yield DropTable((tokens.name(),))
    elif tokens.accept("TRUNCATE TABLE", "TRUNCATE"):
        yield TruncateTable(_table(tokens, database))
    elif tokens.accept("DROP INDEX") and tokens.name().upper() == "PRIMARY" and tokens.accept("ON"):
        yield AlterTable(_table(tokens, database), key=[])


def _table(tokens: TokenReader, database: str) -> TableName:
    first = tokens.name()
    if tokens.accept("."):
        return first, tokens.name()
    return database, first


def _rename(pair: TokenReader, database: str) -> RenameTable:
    old = _table(pair, database)
    if not pair.accept("TO"):
        raise MysqlSyntaxError("TO is missing")
    return RenameTable(old, _table(pair, database))


def _create(tokens: TokenReader, database: str) -> CreateTable:
    may_exist = tokens.accept("IF NOT EXISTS")
    create = CreateTable(_table(tokens, database), may_exist=may_exist)
    body = tokens.group() or tokens
    if body.accept("LIKE"):
        create.like = _table(body, database)
    elif body is not tokens and body.keyword != "SELECT":
        create.cascades = list(_cascades(body.split(), create.table))
        for part in body.split():
            create.key = _add_definition(part, create.columns) or create.key
    return create


def _cascades(definitions: Iterable[TokenReader], created: TableName | None = None) -> Iterator[str]:
    """Name the foreign keys that delete or update rows. MySQL numbers the unnamed ones, from 1 in a table just `created`."""
    unnamed = 0
    for tokens in definitions:
        name = tokens.name() if tokens.accept("CONSTRAINT") and tokens.keyword not in _NOT_COLUMNS else None
        if not tokens.accept("FOREIGN KEY"):
            continue
        unnamed += name is None
        words = " ".join(token.keyword for token in tokens.rest)
        if re.search(r"\bON (DELETE|UPDATE) (CASCADE|SET NULL)\b", words):
            yield name or (f"{created[-1]}_ibfk_{unnamed}" if created else "without a name")


def _add_definition(tokens: TokenReader, columns: list[ColumnDefinition]) -> list[str] | None:
    """Read a column into `columns`, or skip an index or constraint. Return the primary key if it defines one."""
    if tokens.accept("CONSTRAINT") and tokens.keyword not in (*_NOT_COLUMNS, "PRIMARY"):
        tokens.name()
    if tokens.accept("PRIMARY KEY"):
        while (parts := tokens.group()) is None:
            tokens.take()
        return [part.name() for part in parts.split()]
    if tokens.keyword in _NOT_COLUMNS or tokens.accept("PERIOD FOR", "SYSTEM VERSIONING"):
        return None
    columns.append(read_column(tokens))
    return [columns[-1].name] if columns[-1].is_key else None


def _alter(tokens: TokenReader, table: TableName, database: str) -> Iterator[Statement]:
    alter, to = AlterTable(table), None
    for clause in tokens.split():
        if unlogged := next((each for each in _UNLOGGED if clause.accept(each)), None):
            yield OpaqueChange(table, unlogged)
            while clause.rest:
                if clause.accept("WITH TABLE"):
                    yield OpaqueChange(_table(clause, database), unlogged)
                else:
                    clause.take()
        elif clause.accept("RENAME COLUMN"):
            old = clause.name()
            clause.accept("TO")
            alter.renamed[old] = clause.name()
        elif not clause.accept("RENAME INDEX", "RENAME KEY") and clause.accept(
            "RENAME TO", "RENAME AS", "RENAME"
        ):
            to = _table(clause, database)
        else:
            _read_clause(clause, alter)
    if alter != AlterTable(table):
        yield alter
    if to not in (None, table):
        yield RenameTable(table, to or table)


def _read_clause(clause: TokenReader, alter: AlterTable) -> None:
    """Record a clause that concerns columns or the key. The others, such as ENGINE or ADD INDEX, change no value."""
    if clause.accept("ADD COLUMN", "ADD"):
        clause.accept("IF NOT EXISTS")
        several = clause.group()
        alter.cascades += _cascades((several or clause).split())
        for part in [clause] if several is None else several.split():
            alter.key = _add_definition(part, alter.added) or alter.key
    elif clause.accept("DROP PRIMARY KEY"):
        alter.key = alter.key or []
    elif clause.accept("DROP FOREIGN KEY", "DROP CONSTRAINT"):
        clause.accept("IF EXISTS")
        alter.dropped_constraints.append(clause.name())
    elif clause.accept("DROP COLUMN", "DROP"):
        clause.accept("IF EXISTS")
        if clause.keyword not in _NOT_COLUMNS:
            alter.dropped.append(clause.name())
    elif (is_renamed := clause.accept("CHANGE COLUMN", "CHANGE")) or clause.accept("MODIFY COLUMN", "MODIFY"):
        clause.accept("IF EXISTS")
        old = clause.name() if is_renamed else None
        column = read_column(clause)
        alter.changed[old or column.name] = column
        if old is not None:
            alter.renamed[old] = column.name
        if column.is_key:
            alter.key = [column.name]
