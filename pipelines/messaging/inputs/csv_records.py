"""Split CSV text one record at a time, in any dialect. This defines which records are malformed.

It serves dialect detection and the irregular records that `csv_parser` cannot leave to pyarrow.
"""

import re
from dataclasses import dataclass
from functools import cached_property
from typing import NamedTuple

from commitlake.pipelines.errors import BadInput

_QUOTED_TEXT = {"quote": r'[^"]*+(?>""[^"]*+)*+', "backslash": r'[^"\\]*+(?>\\.[^"\\]*+)*+'}
_BACKSLASH_ESCAPE = re.compile(r'\\(["\\])')
_QUOTING_ADVICE = 'write a quote inside a field as "", or set --csv-escape to backslash if the file uses \\"'


class CsvRecord(NamedTuple):
    """A parsed CSV record: its fields (None if empty and unquoted), its original text and any parse error."""

    fields: tuple[str | None, ...]
    text: str
    problem: str | None = None

    @property
    def is_empty(self) -> bool:
        """Whether the record is a blank line or has only empty fields."""
        if len(self.fields) <= 1:
            return not self.text.strip()
        return not any(self.fields)


@dataclass(frozen=True)
class CsvDialect:
    """The layout of one CSV file.

    Attributes:
        newline: `\\n`, which also covers CRLF, or `\\r`.
        is_padded: Whether spaces around fields are layout rather than data, as in `topic, body`.
        header: Column names; empty for an unnamed column.
        header_row: Index of the header record.
        titles: The non-empty records above the header.
        first_values: The fields of the first record below the header.
        known_names: How many column names were recognized.
    """

    delimiter: str
    escape: str = "quote"
    newline: str = "\n"
    is_padded: bool = False
    header: tuple[str, ...] = ()
    header_row: int = 0
    titles: tuple[str, ...] = ()
    first_values: tuple[str | None, ...] = ()
    known_names: int = 0

    @cached_property
    def field(self) -> re.Pattern[str]:
        """Matches one field, as the groups (quoted text, unquoted text, delimiter or line ending)."""
        delimiter, padding = re.escape(self.delimiter), " *+" if self.is_padded else ""
        quoted = f'(?:"({_QUOTED_TEXT[self.escape]})"|(?!"))'
        ending = r"\r\n?" if self.newline == "\r" else r"\n"
        return re.compile(
            f"{padding}{quoted}([^{delimiter}{self.newline}]*+)({delimiter}|{ending})", re.DOTALL
        )


class StrayQuoteError(Exception):
    """Text follows a closing quote in such a way that the end of the record is unknown."""


def record_at(text: str, start: int, dialect: CsvDialect) -> tuple[CsvRecord, int] | None:
    """Parse the record that begins at `start`. Returns it with its end, or None if `text` ends before it does."""
    fields: list[str | None] = []
    end, is_last = start, False
    while not is_last:
        if (field := dialect.field.match(text, end)) is None:
            return None
        quoted, unquoted, separator = field.groups()
        end, is_last = field.end(), separator != dialect.delimiter
        unquoted = (unquoted.rstrip("\r\n") if is_last else unquoted).rstrip(" " if dialect.is_padded else "")
        if quoted is None:
            fields.append(unquoted or None)
        elif unquoted.strip(" "):
            return _with_stray_quote(text, start, field.end(1), dialect)
        elif dialect.escape == "quote":
            fields.append(quoted.replace('""', '"'))
        else:
            fields.append(_BACKSLASH_ESCAPE.sub(r"\1", quoted))
    return CsvRecord(tuple(fields), text[start:end].rstrip("\r\n")), end


def _with_stray_quote(text: str, start: int, quote: int, dialect: CsvDialect) -> tuple[CsvRecord, int] | None:
    """Return the line at `start` as an invalid record, if it is certain that the record ends with that line."""
    if (end := text.find(dialect.newline, quote)) < 0:
        return None
    line = text[start:end]
    if dialect.newline in line or line.replace('\\"', "").count('"') % 2:
        raise StrayQuoteError
    record = CsvRecord((), line.rstrip("\r"), f"text follows a closing quote; {_QUOTING_ADVICE}")
    return record, end + (2 if text.startswith("\r\n", end) else 1)


def unclosed_quote(location: str) -> BadInput:
    """Build the error for a record whose end cannot be found, so that it cannot be quarantined."""
    return BadInput(
        f"{location}: a quoted field is not closed properly; {_QUOTING_ADVICE}.", code="INPUT_MALFORMED"
    )
