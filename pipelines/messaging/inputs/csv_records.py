"""Find the records of CSV text, and split them into fields with pyarrow.csv.

pyarrow accepts text after a closing quote and a quote that is never closed, so a record's quoting is checked first.
Spark's CSV reader is no alternative: it rewrites line endings inside quotes and assumes one line ending per file.
"""

import re
from dataclasses import dataclass
from functools import cached_property

import pyarrow as pa
from pyarrow import csv

from commitlake.pipelines.messaging.inputs.decoding import to_bytes

QUOTING_ADVICE = 'write a quote inside a field as "", or set --csv-escape to backslash if the file uses \\"'

_QUOTED_TEXT = {"quote": r'[^"]*+(?>""[^"]*+)*+', "backslash": r'[^"\\]*+(?>\\.[^"\\]*+)*+'}
# pyarrow drops a backslash before any character, whereas Spark writes one only before a quote or a backslash.
_LONE_BACKSLASH = re.compile(r'\\(?<!\\\\)(?>\\\\)*+(?!["\\])')
# Stand-ins: a surrogate, which decoded text never has, for a quoted field, and the unit separator for a wide delimiter.
_HOLE, _UNIT = "\ud800", "\x1f"


class UnclosedQuoteError(Exception):
    """A record's quoting is damaged in such a way that its end is unknown."""


@dataclass(frozen=True)
class CsvDialect:
    """The layout of one CSV file.

    Attributes:
        newline: `\\n`, which also covers CRLF, or `\\r`.
        is_padded: Whether spaces around fields are layout rather than data, as in `topic, body`.
        header: Column names; empty for an unnamed column.
        data_start: The position in the file's text at which the header ends.
        titles: The non-empty records above the header.
        first_values: The fields of the first record below the header.
        known_names: How many column names were recognized.
    """

    delimiter: str
    escape: str = "quote"
    newline: str = "\n"
    is_padded: bool = False
    header: tuple[str, ...] = ()
    data_start: int = 0
    titles: tuple[str, ...] = ()
    first_values: tuple[str, ...] = ()
    known_names: int = 0

    @cached_property
    def padding(self) -> str:
        """The pattern of the spaces around a field that are not part of its value."""
        return " *+" if self.is_padded else ""

    @cached_property
    def after_quote(self) -> str:
        """The pattern of the spaces that may follow a closing quote."""
        return "" if self.delimiter == " " else " *+"

    @cached_property
    def field(self) -> str:
        """The pattern of a field with valid quoting."""
        stops = re.escape(self.delimiter if self.delimiter.isascii() else self.delimiter + _UNIT) + r"\r\n"
        return f'{self.padding}(?>"{_QUOTED_TEXT[self.escape]}"{self.after_quote}|(?!")[^{stops}]*+)'

    @cached_property
    def standard_field(self) -> str:
        """The pattern of a field that pyarrow reads without `standardized`."""
        if self.is_padded or not self.delimiter.isascii():
            return "(?!)"
        if self.escape == "quote":
            return rf'(?>(?>"[^"]*+")++|(?!")[^{re.escape(self.delimiter)}\r\n]*+)'
        return rf'(?>"[^"\\]*+(?>\\["\\][^"\\]*+)*+"|(?!")[^{re.escape(self.delimiter)}\\\r\n]*+)'

    @cached_property
    def ending(self) -> str:
        """The pattern of a line ending."""
        return r"\r\n?" if self.newline == "\r" else r"\r*+\n"

    @cached_property
    def _record(self) -> re.Pattern[str]:
        return re.compile(f"(?s)(?>{self.field}{re.escape(self.delimiter)})*+{self.field}{self.ending}")

    @cached_property
    def _ends_in_quotes(self) -> re.Pattern[str]:
        fields = f"(?>{self.field}{re.escape(self.delimiter)})*+"
        return re.compile(rf'(?s){fields}{self.padding}"{_QUOTED_TEXT[self.escape]}\Z')

    @cached_property
    def _quoted(self) -> re.Pattern[str]:
        start = f"(?<![^{re.escape(self.delimiter)}\r\n])"
        return re.compile(f'(?s){start}{self.padding}("{_QUOTED_TEXT[self.escape]}"){self.after_quote}')

    def record_end(self, lines: str, start: int) -> tuple[int, bool] | None:
        """Return the end of the record at `start` and whether its quoting is valid, or None if it needs more lines.

        Raises:
            UnclosedQuoteError: If the quoting is damaged, and the record may span several lines.
        """
        if record := self._record.match(lines, start):
            return record.end(), True
        if start == len(lines) or self._ends_in_quotes.match(lines, start):
            return None
        end = lines.index(self.newline, start) + 1
        if (
            self._ends_in_quotes.match(lines, start, end)
            or lines[start:end].replace('\\"', "").count('"') % 2
        ):
            raise UnclosedQuoteError
        return end + lines.startswith("\r\n", end - 1), False

    def width(self, record: str) -> int:
        """Count the fields of a record with valid quoting."""
        return self._quoted.sub("", record).count(self.delimiter) + 1

    def columns(self, records: str, width: int) -> list[pa.Array]:
        """Split standard records of `width` fields into binary columns. An unquoted empty field is null."""
        names, doubles = [str(index) for index in range(width)], self.escape == "quote"
        data = to_bytes("\n" + records)  # pyarrow would drop a leading U+FEFF
        table = csv.read_csv(
            pa.py_buffer(data),
            csv.ReadOptions(column_names=names, use_threads=False, block_size=len(data) + 1),
            csv.ParseOptions(
                delimiter=self.delimiter if self.delimiter.isascii() else _UNIT,
                double_quote=doubles,
                escape_char=False if doubles else "\\",
                newlines_in_values=True,
            ),
            csv.ConvertOptions(
                column_types=dict.fromkeys(names, pa.binary()),
                null_values=[""],
                strings_can_be_null=True,
                quoted_strings_can_be_null=False,
            ),
        )
        return [column.combine_chunks() for column in table.columns]

    def standardized(self, records: str) -> str:
        """Rewrite what pyarrow has no option for: padding, a delimiter of several bytes, and literal backslashes."""
        parts = self._quoted.split(records)
        plain, ends = _HOLE.join(parts[::2]), re.escape(self.delimiter) + r"\r\n"
        if self.is_padded:
            plain = re.sub(f"(?<![^{ends}]) ++|(?<! ) ++(?=[{ends}])", "", plain)
        if not self.delimiter.isascii():
            plain = plain.replace(self.delimiter, _UNIT)
        has_escapes = self.escape == "backslash"
        parts[::2] = (plain.replace("\\", "\\\\") if has_escapes else plain).split(_HOLE)
        return _LONE_BACKSLASH.sub(r"\g<0>\\", "".join(parts)) if has_escapes else "".join(parts)
