"""Quote identifiers and values for the Spark and Delta commands that accept only SQL text."""

import re

# Text that is safe between quotes: no quote, no backslash escape and no ${name} substitution.
_PLAIN = re.compile(r"[^'\\$]*")


def text_literal(text: str) -> str:
    """Return a SQL expression that evaluates to exactly `text`.

    Special characters are hex-encoded, because their escaping depends on spark.sql.parser.escapedStringLiterals.
    """
    if _PLAIN.fullmatch(text):
        return f"'{text}'"
    return f"CAST(X'{text.encode().hex()}' AS STRING)"


def quoted_name(name: str) -> str:
    """Quote a column, table or database name."""
    return "`" + name.replace("`", "``") + "`"


def delta_table(path: str) -> str:
    """Return the SQL identifier of the Delta table at a path."""
    return f"delta.{quoted_name(path)}"
