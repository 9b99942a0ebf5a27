"""What database teams do, in seeded combinations.

Work is ordinary unless it calls `run.doubt`, which it does if the messages cannot show its effect.
"""

import random
import time
from dataclasses import replace

from tests.databases.connectors import FALLBACK_SECONDS
from tests.databases.traffic import Table, Traffic

# The seeds 1 to 3 together do every kind of work, and so do 4 to 6, in other combinations.
SEEDS_PER_DECK = 3


class Work(Traffic):
    """What MySQL and PostgreSQL have in common. Doubtful work is confined to `notes`, so the rest must be equal."""

    def __init__(self, run, seed):
        super().__init__(run, random.Random(seed))
        deck_number, share = divmod(seed - 1, SEEDS_PER_DECK)
        self.plan = []
        for deck in (self.ALTERS, self.EVENTS):
            self.plan += random.Random(deck_number).sample(deck, len(deck))[share::SEEDS_PER_DECK]
        self.plan += self.ALWAYS
        self.chance.shuffle(self.plan)
        self.orders = Table(
            "orders", ["id"], {"id": "INT", "status": "VARCHAR(20)", "total": "DECIMAL(10,2)"}
        )
        self.items = Table(
            "items", ["id", "line"], {"id": "INT", "line": "INT", "title": "TEXT", "count": "INT"}
        )
        self.visits = Table("visits", [], {"id": "INT NOT NULL", "page": "INT", "day": "DATE"})
        self.notes = Table("notes", ["id"], {"id": "INT", "body": "TEXT", "price": "DECIMAL(10,2)"})
        self.tables = [self.orders, self.items, self.visits, self.notes]

    def carry_out(self, steps=None):
        for name in self.plan if steps is None else steps:
            self.run.steps.append(f"-- {name}")
            getattr(self, name)()
            for _ in range(2):
                self.transaction()
            time.sleep(self.chance.choice((0, 0, 0.15, 0.6)))

    def keyed(self):
        return self.chance.choice((self.orders, self.items))

    def pause(self):
        """Mostly let the connectors finish their batch, as they would between a person's statements."""
        if self.chance.random() < 0.9:
            self.run.catch_up()

    def apart(self, sql):
        self.pause()
        self.run.sql(sql)
        self.pause()

    def alter(self, table, clause):
        self.run.sql(f"ALTER TABLE {table.name} {clause}")

    def add(self, table, kind, more=""):
        name = f"c{self.number()}"
        self.alter(table, f"ADD COLUMN {name} {kind} {more}".strip())
        table.columns[name] = kind
        self.insert(table)
        return name

    def add_column(self):
        self.add(self.keyed(), self.chance.choice(self.TYPES))

    def add_wall_time(self):
        self.add(self.keyed(), self.WALL_TIME)

    def drop_column(self):
        name = self.add(table := self.keyed(), "INT")
        self.transaction(table, table)
        self.alter(table, f"DROP COLUMN {name}")
        del table.columns[name]
        self.insert(table)

    def rename_in(self, table, clause="RENAME COLUMN {old} TO {new}"):
        old, new = self.chance.choice(table.others), f"c{self.number()}"
        table.columns[new] = table.columns.pop(old)
        self.alter(table, clause.format(old=old, new=new, kind=table.columns[new]))
        self.insert(table)

    def widen(self):
        table = self.keyed()
        for old, new in (("INT", "BIGINT"), ("DECIMAL(6,2)", "DECIMAL(12,4)")):
            name = self.add(table, old)
            self.alter(table, self.RETYPE.format(name, new))
            table.columns[name] = new
            self.insert(table)

    def set_default(self):
        name = self.add(table := self.keyed(), "INT")
        # Debezium reads PostgreSQL's defaults from the catalog, so a late reader would see this one from the start.
        self.run.catch_up()
        self.alter(table, f"ALTER COLUMN {name} SET DEFAULT 7")
        self.insert(table, 2)

    def truncate(self):
        self.apart(f"TRUNCATE TABLE {(table := self.chance.choice(self.tables)).name}")
        self.insert(table, 3)

    def update_keys(self):
        table = self.keyed()
        self.insert(table, 2)
        first, second, free = (
            self.serial - len(table.key) * 2 + 1,
            self.serial - len(table.key) + 1,
            self.number(),
        )
        self.apart(f"UPDATE {table.name} SET id = {free} WHERE id = {first}")
        self.apart(f"UPDATE {table.name} SET id = {first} WHERE id = {second}")
        self.update(table, f"id = {free}")

    def snapshot(self):
        self.run.snapshot()

    def incremental_snapshot(self):
        name = self.add(table := self.keyed(), "INT")
        self.run.sql(f"UPDATE {table.name} SET {name} = id WHERE {self.some_rows(table, 4)}")
        self.run.incremental_snapshot(self.PREFIX + table.name, lambda: self.transaction(table, table, table))

    def repeat_work(self):
        """The connectors crash, and send some transactions and statements again."""
        self.run.catch_up()
        self.run.hold()
        self.transaction()
        getattr(self, self.chance.choice(self.REPEATED))()
        self.transaction()
        self.run.restart()


class PostgresWork(Work):
    PREFIX, WALL_TIME, RETYPE = "shop.public.", "TIMESTAMP(3)", "ALTER COLUMN {} TYPE {}"
    TYPES = ("BIGINT", "DATE", "TIMESTAMPTZ", "JSONB", "BOOLEAN", "BYTEA", "DOUBLE PRECISION")
    ALTERS = ("add_wall_time", "drop_column", "widen", "set_default", "rename_column", "add_with_default")
    EVENTS = ("truncate_two", "snapshot", "large_value", "new_table", "stored_program", "truncate")
    ALWAYS = ("add_column", "update_keys", "incremental_snapshot", "repeat_work")
    REPEATED = ("truncate", "add_column", "update_keys")

    def start(self):
        self.run.use_postgres()
        for table in self.tables:
            self.run.sql(table.create())
            self.insert(table, 5)
        self.alter(self.visits, "REPLICA IDENTITY FULL")
        self.run.listen("debezium")

    def rename_column(self):
        self.rename_in(self.notes)
        self.run.doubt("a renamed column looks like a dropped and an added one", "shop.public.notes")

    def add_with_default(self):
        self.add(self.notes, "INT", "DEFAULT 7")
        self.run.doubt("the default could have been set after the column was added", "shop.public.notes")

    def truncate_two(self):
        self.run.sql("BEGIN", "TRUNCATE orders, items")
        self.insert(self.orders, 3)
        self.insert(self.items, 3)
        self.run.sql("COMMIT")

    def large_value(self):
        """PostgreSQL leaves a large value out of the updates that do not change it."""
        name, key = self.add(self.orders, "TEXT"), self.serial
        self.run.sql(f"UPDATE orders SET {name} = '{self.chance.randbytes(1500).hex()}' WHERE id = {key}")
        self.run.sql(f"UPDATE orders SET status = 'large' WHERE id = {key}")
        self.run.sql(f"UPDATE orders SET id = {self.number()} WHERE id = {key}")

    def new_table(self):
        self.tables.append(table := Table("carts", ["id"], {"id": "INT", "owner": "TEXT"}))
        self.run.sql(table.create())
        self.insert(table, 3)

    def stored_program(self):
        self.run.sql("CREATE PROCEDURE wipe() LANGUAGE SQL AS 'TRUNCATE items'")
        self.transaction(self.items)
        self.run.sql("CALL wipe()")
        self.insert(self.items, 3)


class MySqlWork(Work):
    ONE_ROW = " LIMIT 1"
    PREFIX, WALL_TIME, RETYPE = "shop.", "DATETIME(3)", "MODIFY {} {}"
    TYPES = ("BIGINT", "DATE", "TIMESTAMP", "JSON", "VARBINARY(8)", "DOUBLE")
    ALTERS = (
        "add_column", "add_wall_time", "drop_column", "widen", "set_default", "rename_column", "change_column",
        "add_with_default", "add_not_null", "move_column", "extend_enum", "indexes_and_options", "several_clauses",
        "change_key", "rename_table", "add_current_time", "round_values", "unparsed",
    )  # fmt: skip
    EVENTS = (
        "gh_ost", "pt_osc", "archive_table", "move_unqualified", "stored_programs", "drop_and_create", "xa_commit",
        "xa_rollback", "snapshot", "incremental_snapshot", "compressed", "failover", "repeat_statement",
        "repeat_work", "resend",
    )  # fmt: skip
    ALWAYS = ("truncate", "update_keys")
    REPEATED = ("truncate", "add_column", "gh_ost")

    def start(self):
        """Canal has no snapshots, so it listens before the tables exist. Debezium finds them filled."""
        self.run.use_mysql(replica="failover" in self.plan)
        self.run.listen("canal")
        self.run.sql(*(table.create() for table in self.tables))
        if "xa_rollback" in self.plan:
            # It could undo any earlier change, so only at the start does it leave other tables provable.
            self.plan.remove("xa_rollback")
            self.xa("ROLLBACK", self.notes)
            self.run.doubt("XA ROLLBACK does not name its rows", "shop.notes", tools=["canal"])
            time.sleep(1)
            self.run.catch_up()
        for table in self.tables:
            self.insert(table, 5)
        self.run.listen("debezium")

    def rename_column(self):
        self.rename_in(self.keyed())

    def change_column(self):
        self.rename_in(self.keyed(), "CHANGE {old} {new} {kind}")

    def add_with_default(self):
        kind, default = self.chance.choice((("INT", "7"), ("VARCHAR(20)", "'a, b'"), ("DECIMAL(6,2)", "1.5")))
        self.add(self.keyed(), kind, f"DEFAULT {default} AFTER id")

    def add_not_null(self):
        self.add(self.keyed(), self.chance.choice(("INT NOT NULL", "VARCHAR(20) NOT NULL")))

    def move_column(self):
        name = self.chance.choice((table := self.keyed()).others)
        self.alter(table, f"MODIFY {name} {table.columns[name]} FIRST")

    def extend_enum(self):
        name = self.add(table := self.keyed(), "ENUM('new','old')")
        table.columns[name] = "ENUM('gift','new','old')"
        self.alter(table, f"MODIFY {name} {table.columns[name]}")
        self.insert(table, 2)

    def indexes_and_options(self):
        table = self.keyed()
        for clause in (
            "ADD INDEX by_id (id)",
            "RENAME INDEX by_id TO ids",
            "DROP INDEX ids",
            "ENGINE = InnoDB",
        ):
            self.alter(table, clause)
        self.alter(table, "COMMENT = 'do not; TRUNCATE TABLE orders'")

    def several_clauses(self):
        old, new = self.add(table := self.keyed(), "INT"), f"c{self.number()}"
        self.alter(table, f"DROP COLUMN {old}, ADD COLUMN {new} VARCHAR(20) DEFAULT 'x', ALGORITHM = COPY")
        del table.columns[old]
        table.columns[new] = "VARCHAR(20)"

    def change_key(self):
        name = self.add(self.orders, "INT NOT NULL", "DEFAULT 1")
        self.apart(f"ALTER TABLE orders DROP PRIMARY KEY, ADD PRIMARY KEY (id, {name})")
        self.orders.key.append(name)

    def rename_table(self):
        old, self.items.name = self.items.name, f"items{self.number()}"
        self.apart(f"ALTER TABLE {old} RENAME TO {self.items.name}")

    def add_current_time(self):
        self.add(self.notes, "DATETIME", "DEFAULT CURRENT_TIMESTAMP")
        self.run.doubt("the existing rows got a time that no message has", "shop.notes")

    def round_values(self):
        self.alter(self.notes, "MODIFY price DECIMAL(8,1)")
        self.run.doubt("MySQL rounded the existing values without logging them", "shop.notes")

    def unparsed(self):
        self.alter(self.notes, "ALTER COLUMN body SET VISIBLE")
        self.run.doubt(
            "Canal could not parse a statement, and names no database", "shop.notes", tools=["canal"]
        )

    def _shadow(self, table, name):
        """Create the copy of an online schema change, and return the statement that brings it up to date."""
        columns, added = ", ".join(table.columns), f"c{self.number()}"
        self.run.sql(f"CREATE TABLE `shop`.`{name}` LIKE `shop`.`{table.name}`")
        self.run.sql(f"ALTER TABLE `shop`.`{name}` ADD COLUMN {added} INT DEFAULT 3")
        return added, f"INTO `shop`.`{name}` ({columns}) SELECT {columns} FROM `shop`.`{table.name}`"

    def gh_ost(self):
        """gh-ost copies the rows, replays the binlog on the copy, and holds the old name with an empty table."""
        table = self.keyed()
        live, ghost, old = (
            f"`shop`.`{each}`" for each in (table.name, f"_{table.name}_gho", f"_{table.name}_del")
        )
        added, copy = self._shadow(table, f"_{table.name}_gho")
        self.run.sql(f"INSERT IGNORE {copy}")
        self.update(table, where := self.some_rows(table))
        self.run.sql(f"REPLACE {copy} WHERE {where}")
        self.run.sql(
            f"CREATE /* gh-ost */ TABLE {old} (id INT AUTO_INCREMENT PRIMARY KEY) COMMENT='ghost-cut-over-sentry'"
        )
        self.apart(f"DROP /* gh-ost */ TABLE IF EXISTS {old}")
        self.apart(f"RENAME /* gh-ost */ TABLE {live} TO {old}, {ghost} TO {live}")
        table.columns[added] = "INT"
        self.transaction(table, table)
        self.run.sql(f"DROP TABLE IF EXISTS {old}")

    def pt_osc(self):
        """pt-online-schema-change keeps its copy current with triggers."""
        table = self.keyed()
        live, new, old = (
            f"`shop`.`{each}`" for each in (table.name, f"_{table.name}_new", f"_{table.name}_old")
        )
        added, copy = self._shadow(table, f"_{table.name}_new")
        write = f"REPLACE INTO {new} ({', '.join(table.columns)}) VALUES (NEW.{', NEW.'.join(table.columns)})"
        remove = f"DELETE IGNORE FROM {new} WHERE {' AND '.join(f'{new}.{each} <=> OLD.{each}' for each in table.key)}"
        triggers = {"INSERT": write, "UPDATE": f"BEGIN {remove}; {write}; END", "DELETE": remove}
        for kind, body in triggers.items():
            self.run.sql(f"CREATE TRIGGER pt_osc_{kind.lower()} AFTER {kind} ON {live} FOR EACH ROW {body}")
        self.transaction(table, table)
        self.run.sql(f"INSERT LOW_PRIORITY IGNORE {copy} LOCK IN SHARE MODE")
        self.transaction(table, table)
        self.apart(f"RENAME TABLE {live} TO {old}, {new} TO {live}")
        table.columns[added] = "INT"
        self.transaction(table, table)
        self.run.sql(f"DROP TABLE IF EXISTS {old}")
        self.run.sql(*(f"DROP TRIGGER IF EXISTS pt_osc_{kind.lower()}" for kind in triggers))

    def _archive(self, table, prefix):
        archived = f"backup.{table.name}_{self.number()}"
        self.run.sql(f"CREATE TABLE fresh LIKE {table.name}")
        self.apart(f"RENAME TABLE {prefix}{table.name} TO {archived}, {prefix}fresh TO {prefix}{table.name}")
        self.insert(replace(table, name=archived))
        self.insert(table, 3)
        return archived

    def archive_table(self):
        self._archive(self.keyed(), "shop.")

    def move_unqualified(self):
        archived = self._archive(self.notes, "")
        self.run.doubt("a rename's message lacks the session's database", "shop.notes", archived)

    def stored_programs(self):
        name = self.keyed().name
        self.run.sql(
            f"CREATE EVENT nightly ON SCHEDULE EVERY 1 DAY STARTS '2037-01-01' DO TRUNCATE TABLE {name}",
            f"CREATE PROCEDURE wipe() BEGIN DO 1; TRUNCATE TABLE {name}; DROP TABLE visits; END",
            "CREATE PROCEDURE forget() TRUNCATE TABLE visits",
        )
        self.apart("CALL forget()")
        self.insert(self.visits, 2)

    def drop_and_create(self):
        table = Table("carts", ["id"], {"id": "INT", "owner": "TEXT"})
        self.run.sql(table.create())
        self.insert(table, 3)
        self.apart("DROP TABLE carts")
        self.tables.append(table := Table("carts", ["id"], {"id": "INT", "owner": "INT", "day": "DATE"}))
        self.run.sql(table.create())
        self.insert(table, 2)

    def xa(self, ending, *tables):
        name = f"'x{self.number()}'"
        self.run.sql(f"XA START {name}")
        for table in tables:
            self.insert(table)
            self.update(table)
        self.run.sql(f"XA END {name}", f"XA PREPARE {name}", f"XA {ending} {name}")

    def xa_commit(self):
        self.xa("COMMIT", self.orders, self.items)

    def compressed(self):
        where = self.some_rows(table := self.keyed(), 3)
        self.run.sql("SET binlog_transaction_compression = ON", "BEGIN")
        name = next(name for name in table.others if table.columns[name].startswith(("VARCHAR", "TEXT")))
        self.run.sql(
            f"UPDATE {table.name} SET {name} = 'first'",
            f"UPDATE {table.name} SET {name} = 'last' WHERE {where}",
        )
        self.insert(self.visits)
        self.insert(self.visits)
        self.run.sql("COMMIT", "SET binlog_transaction_compression = OFF")

    def failover(self):
        # Canal's table history would apply a repeated statement twice, so the fallback interval has only rows.
        time.sleep(1)
        self.run.catch_up()
        time.sleep(FALLBACK_SECONDS + 1)
        self.run.catch_up()
        self.run.hold()
        self.transaction()
        self.run.restart(failover=True)

    def repeat_statement(self):
        """Canal saves the position before a statement, and so sends it again after a restart."""
        name = (table := self.keyed()).name
        self.run.sql(f"CREATE TABLE next LIKE {name}", f"INSERT INTO next SELECT * FROM {name}")
        self.run.catch_up()
        self.run.sql(f"RENAME TABLE {name} TO previous, next TO {name}")
        self.run.hold()
        self.transaction(table, table)
        self.run.restart()

    def resend(self):
        self.run.fail_next_batch()
        self.transaction(self.orders, self.items, self.orders)
        self.add_column()
