"""Detect the dialect of a CSV file and split the file into records.

Spark's CSV reader rewrites line endings inside quotes, assumes one line ending per file and guesses at stray quotes.
Python's `csv` module cannot tell an empty field from `""`, and also applies backslash escapes outside quotes.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import dataclass, replace
from itertools import islice
from typing import NamedTuple

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import limits
from commitlake.pipelines.messaging.inputs.column_names import normalized
from commitlake.pipelines.messaging.inputs.decoding import BOM, peek, split_lines
from commitlake.pipelines.messaging.inputs.options import InputOptions

DELIMITERS = (",", ";", "\t", "|")
# The header must be among this many leading records.
HEADER_SEARCH_ROWS = 30

_QUOTED_TEXT = {
    "quote": re.compile(r'(?:[^"]++|"")*+'),
    "backslash": re.compile(r'(?:[^"\\]++|\\.?)*+', re.DOTALL),
}
_BACKSLASH_ESCAPE = re.compile(r'\\(["\\])')
_UNQUOTED_LINE_BREAK = re.compile(r'(?!")[^\r\n]*+[\r\n]')
_QUOTING_ADVICE = 'write a quote inside a field as "", or pass --csv-escape backslash if the file uses \\"'


class CsvRecord(NamedTuple):
    """A parsed CSV record: its fields (None if empty and unquoted), its original text and any parse error."""

    fields: Sequence[str | None]
    text: str
    problem: str | None = None


@dataclass(frozen=True)
class CsvDialect:
    """The layout of one CSV file.

    Attributes:
        newline: `\\n`, which also covers CRLF, or `\\r`.
        is_padded: Whether spaces around fields are layout rather than data, as in `topic, body`.
        header: Column names; empty for an unnamed column.
        header_row: Index of the header record.
        titles: The non-empty records above the header.
        known_names: How many column names were recognized.
    """

    delimiter: str
    escape: str = "quote"
    newline: str = "\n"
    is_padded: bool = False
    header: tuple[str, ...] = ()
    header_row: int = 0
    titles: tuple[str, ...] = ()
    known_names: int = 0


def detect_dialect(head: str, name: str, options: InputOptions, vocabulary: Collection[str]) -> CsvDialect:
    """Detect the dialect from the start of a file.

    Args:
        vocabulary: Normalized column names by which the header is recognized.

    Raises:
        BadInput: If two delimiters fit equally well.
    """
    first_ending = re.search(r"\r++\n?|\n", head)
    newline = first_ending[0][-1] if first_ending else "\n"
    candidates = [
        _with_header(head, CsvDialect(delimiter, options.csv_escape or "quote", newline), vocabulary)
        for delimiter in ((options.delimiter,) if options.delimiter else DELIMITERS)
    ]
    best = max(score for score, _ in candidates)
    dialect, *rivals = [candidate for score, candidate in candidates if score == best]
    if rivals and len(dialect.header) > 1:
        raise BadInput(
            f"{name} could be delimited by {dialect.delimiter!r} or {rivals[0].delimiter!r}. Choose with --delimiter.",
            code="INPUT_AMBIGUOUS",
        )
    if options.csv_escape is None and '\\"' in head:
        return max(dialect, replace(dialect, escape="backslash"), key=lambda each: _valid_chars(head, each))
    return dialect


def csv_records(
    texts: Iterable[str],
    name: str,
    options: InputOptions,
    vocabulary: Collection[str],
    header: tuple[str, ...],
) -> Iterator[CsvRecord]:
    """Yield a file's data records, skipping titles and empty rows.

    Raises:
        BadInput: If the file's header is not `header`, or record boundaries cannot be determined.
    """
    head, stream = peek(texts, "")
    dialect = detect_dialect(head, name, options, vocabulary)
    keys, names = [normalized(column) for column in header], ", ".join(header)
    mismatch = BadInput(
        f"{name} has a different header than the input's first file, which has {names}. "
        "Use the same columns in the same order, or pass this file separately.",
        code="INPUT_SCHEMA_MISMATCH",
    )
    records = islice(_records(stream, name, dialect), dialect.header_row, None)
    filled = (record for record in records if not _is_empty(record))
    first = next(filled, None)
    if first is not None and not _is_header(first, keys):
        raise mismatch
    for record in filled:
        if record.problem is not None:
            yield record
        elif len(record.fields) != len(header):
            yield record._replace(problem=f"expected {len(header)} fields, as in the header: {names}")
        elif len(header) == 1 and _UNQUOTED_LINE_BREAK.match(record.text):
            # With more columns, the field count exposes rows that mixed line endings have merged.
            yield record._replace(
                problem="an unquoted field has a line break; quote it, or use one line ending"
            )
        elif _is_header(record, keys):
            yield record._replace(
                problem="the header is repeated; pass the files separately instead of concatenating them"
            )
        else:
            yield record


def _is_empty(record: CsvRecord) -> bool:
    if len(record.fields) <= 1:
        return not record.text.strip()
    return record.problem is None and not any(record.fields)


def _is_header(record: CsvRecord, keys: Sequence[str]) -> bool:
    # In concatenated files a byte order mark precedes the opening quote, so the first name keeps its quotes.
    return len(record.fields) == len(keys) and all(
        normalized(field or "").strip(BOM + '"') == key.strip('"')
        for field, key in zip(record.fields, keys, strict=True)
    )


def _sample(head: str, dialect: CsvDialect) -> Iterator[CsvRecord]:
    with suppress(BadInput):  # the sample may end inside quotes, or the dialect may be wrong
        yield from _records([head], "", dialect)


def _valid_chars(head: str, dialect: CsvDialect) -> int:
    """Count the sampled characters that parse into well-formed records, to compare candidate CSV dialects."""
    width = len(dialect.header)
    return sum(
        len(row.text) + 1 for row in _sample(head, dialect) if not row.problem and len(row.fields) == width
    )


def _with_header(
    head: str, dialect: CsvDialect, vocabulary: Collection[str]
) -> tuple[tuple[int, ...], CsvDialect]:
    """Find the likeliest header row of a CSV sample for one candidate delimiter.

    Returns a score for comparing delimiters, and the dialect with that header. The earliest row wins a tie.
    """
    sample = enumerate(islice(_sample(head, dialect), HEADER_SEARCH_ROWS))
    rows = [(index, row) for index, row in sample if not _is_empty(row)]
    widths = Counter(len(row.fields) for _, row in rows if not row.problem)
    best: tuple[tuple[int, ...], CsvDialect] = ((), dialect)
    for position, (index, row) in enumerate(rows):
        cells = [field or "" for field in row.fields]
        is_padded = len(cells) > 1 and all(cell.startswith(" ") for cell in cells[1:])
        header = tuple(cell.strip().strip('"') if is_padded else cell.strip() for cell in cells)
        known = sum(normalized(column) in vocabulary for column in header)
        above = [other for _, other in rows[:position]]
        if row.problem or not all(_is_title(other, header, known) for other in above):
            continue
        is_table = _filled(header) > 1 and widths[len(header)] == max(widths.values())
        # Unless its names are recognized, a header below the first row needs an empty row or a full-width title above it.
        is_set_off = known or not above or index > position or len(above[0].fields) == len(header)
        score = (known, is_table, len(header) > 1)
        if is_set_off and score > best[0]:
            titles = tuple(other.text for other in above)
            best = (
                score,
                replace(
                    dialect,
                    is_padded=is_padded,
                    header=header,
                    header_row=index,
                    titles=titles,
                    known_names=known,
                ),
            )
    return best


def _filled(fields: Iterable[str | None]) -> int:
    return sum(map(bool, fields))


def _is_title(row: CsvRecord, header: Sequence[str], known_names: int) -> bool:
    """Return whether a CSV row above the header is a title to skip, judging by its number of cells."""
    if known_names > 1:
        return _filled(row.fields) == 1 or len(row.fields) != len(header)
    # Above two unrecognized names, a single cell is as likely to be the header itself.
    return _filled(header) + known_names > 2 and _filled(row.fields) == 1 and bool(row.fields[0])


def _records(texts: Iterable[str], name: str, dialect: CsvDialect) -> Iterator[CsvRecord]:
    lines = enumerate(split_lines(texts, name, dialect.newline), 1)
    for number, line in lines:
        if dialect.newline == "\r":
            line = line.removeprefix("\n")
        if '"' in line or dialect.is_padded:
            yield _quoted_record(line, lines, f"{name} line {number}", dialect)
        else:
            text = line.rstrip("\r\n")
            yield CsvRecord([field or None for field in text.split(dialect.delimiter)], text)


def _quoted_record(
    line: str, lines: Iterator[tuple[int, str]], location: str, dialect: CsvDialect
) -> CsvRecord:
    """Parse a record field by field, consuming further lines while a quote is open."""
    quoted_text, padding = _QUOTED_TEXT[dialect.escape], " " if dialect.is_padded else ""
    fields: list[str | None] = []
    consumed, size, start = [line], len(line), 0
    while start <= len(line):
        while padding and line.startswith(padding, start):
            start += 1
        parts: list[str] = []
        if line.startswith('"', start):
            start += 1
            while (end := next(quoted_text.finditer(line, start)).end()) == len(line):
                parts.append(line[start:])
                if (following := next(lines, None)) is None:
                    raise _unclosed_quote(location)
                line, start = following[1], 0
                consumed.append(line)
                if (size := size + len(line) + 1) > limits.MAX_LINE_BYTES:
                    raise limits.line_too_long(location)
            parts.append(line[start:end])
            start = end + 1
        end = line.find(dialect.delimiter, start)
        unquoted = (line[start:].rstrip("\r\n") if end < 0 else line[start:end]).rstrip(padding)
        start = len(line) + 1 if end < 0 else end + 1
        if not parts:
            fields.append(unquoted or None)
        elif not unquoted.strip(" "):
            text = dialect.newline.join(parts)
            fields.append(
                text.replace('""', '"') if dialect.escape == "quote" else _BACKSLASH_ESCAPE.sub(r"\1", text)
            )
        elif len(consumed) > 1 or line.replace('\\"', "").count('"') % 2:
            raise _unclosed_quote(location)  # the end of the record is unknown, so it cannot be quarantined
        else:
            return CsvRecord((), line.rstrip("\r"), f"text follows a closing quote; {_QUOTING_ADVICE}")
    return CsvRecord(fields, dialect.newline.join(consumed).rstrip("\r"))


def _unclosed_quote(location: str) -> BadInput:
    return BadInput(
        f"{location}: a quoted field is not closed properly; {_QUOTING_ADVICE}.", code="INPUT_MALFORMED"
    )
