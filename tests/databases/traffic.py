"""Seeded row changes: the traffic of an application, between which the work of a database team happens."""

from dataclasses import dataclass

WORDS = ("'green tea'", "'北京烤鸭'", "'café 🙏'", "'O''Neil'", "''", "'null'", "'a; b'")


@dataclass
class Table:
    name: str
    key: list[str]
    columns: dict[str, str]

    @property
    def others(self):
        return [name for name in self.columns if name not in ("id", *self.key)]

    def create(self):
        key = [f"PRIMARY KEY ({', '.join(self.key)})"] if self.key else []
        return f"CREATE TABLE {self.name} ({', '.join([*map(' '.join, self.columns.items()), *key])})"


class Traffic:
    # Restricts a change to one of several identical rows, if the database can.
    ONE_ROW = ""

    def __init__(self, run, chance):
        self.run, self.chance, self.tables, self.serial = run, chance, [], 0

    def number(self):
        self.serial += 1
        return self.serial

    def value(self, kind):
        pick, between = self.chance.choice, self.chance.randint
        if "NOT NULL" not in kind and self.chance.random() < 0.15:
            return "NULL"
        day = f"{between(2019, 2026)}-{between(1, 12):02}-{between(1, 28):02}"
        time = f"'{day} {between(0, 23):02}:{between(0, 59):02}:07{'.125' * ('(3)' in kind)}'"
        by_prefix = {
            ("INT",): str(between(-5, 5)),
            ("BIGINT",): str(between(-(2**62), 2**62)),
            ("DECIMAL",): f"{between(-999, 999)}.{between(0, 99):02}",
            ("DOUBLE",): f"{between(-999, 999)}.25",
            ("BOOLEAN",): pick(("TRUE", "FALSE")),
            ("DATETIME", "TIMESTAMP"): time,
            ("DATE",): f"'{day}'",
            ("ENUM",): pick(kind.partition("(")[2].rstrip(")").split(",")),
            ("JSON",): pick(("'{}'", "'[1, 2]'", """'{"to": "杭州"}'""")),
            ("VARBINARY",): f"x'{self.chance.randbytes(4).hex()}'",
            ("BYTEA",): f"'\\x{self.chance.randbytes(4).hex()}'",
            ("VARCHAR", "TEXT"): pick(WORDS),
        }
        return next(text for prefixes, text in by_prefix.items() if kind.startswith(prefixes))

    def insert(self, table, count=1):
        rows = [
            ", ".join(
                str(self.number()) if name not in table.others else self.value(kind)
                for name, kind in table.columns.items()
            )
            for _ in range(count)
        ]
        rows *= 1 if table.key else 2  # identical rows
        self.run.sql(f"INSERT INTO {table.name} ({', '.join(table.columns)}) VALUES ({'), ('.join(rows)})")

    def some_rows(self, table, most=2):
        """Return a condition that holds for a few of the table's rows."""
        values = sorted({int(value) for [value] in self.run.database.run(f"SELECT id FROM {table.name}")})
        chosen = self.chance.sample(values, min(len(values), self.chance.randint(1, most)))
        return f"id IN ({', '.join(map(str, chosen or [0]))})"

    def update(self, table, where=None):
        column = self.chance.choice(table.others)
        value = self.value(table.columns[column])
        self.run.sql(f"UPDATE {table.name} SET {column} = {value} WHERE {where or self.some_rows(table)}")

    def delete(self, table):
        self.run.sql(f"DELETE FROM {table.name} WHERE {self.some_rows(table, 1)}{self.ONE_ROW}")

    def change(self, table):
        self.chance.choices((self.insert, self.update, self.delete), (3, 5, 1))[0](table)

    def transaction(self, *tables):
        """Change these tables, or random ones. One transaction in ten is rolled back."""
        self.run.sql("BEGIN")
        for table in tables or self.chance.choices(self.tables, k=self.chance.randint(2, 4)):
            self.change(table)
        self.run.sql("ROLLBACK" if self.chance.random() < 0.1 else "COMMIT")
