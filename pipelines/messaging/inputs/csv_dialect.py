"""Detect the delimiter, line ending, escape character and header row of a CSV file."""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Sequence
from contextlib import suppress
from dataclasses import replace
from itertools import islice
from typing import NamedTuple

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.column_names import normalized
from commitlake.pipelines.messaging.inputs.csv_records import CsvDialect, UnclosedQuoteError
from commitlake.pipelines.messaging.inputs.options import InputOptions

DELIMITERS = (",", ";", "\t", "|")
# The header must be among this many leading records.
HEADER_SEARCH_ROWS = 30


class _Row(NamedTuple):
    """A sampled record that is not empty. It has no fields if its quoting is damaged."""

    number: int
    text: str
    end: int
    fields: tuple[str, ...]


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


def _sample(head: str, dialect: CsvDialect) -> Iterator[tuple[str, int, int]]:
    """Yield each record's text, end and number of fields, which is 0 if its quoting is damaged."""
    lines, start = head if head.endswith(dialect.newline) else head + dialect.newline, 0
    with suppress(UnclosedQuoteError):  # the dialect may be wrong
        while (found := dialect.record_end(lines, start)) is not None:
            text, start = lines[start : found[0]].rstrip("\r\n"), found[0]
            yield text, start, dialect.width(text) if found[1] else 0


def _leading_rows(head: str, dialect: CsvDialect) -> list[_Row]:
    sample = list(islice(_sample(head, dialect), HEADER_SEARCH_ROWS))
    # pyarrow needs records of one width, and skips blank lines.
    most = max((width for _, _, width in sample), default=0) + 2
    filled = [
        (text if width else "") + dialect.delimiter * (most - max(width, 1)) for text, _, width in sample
    ]
    records = dialect.standardized("\n".join(filled) + "\n")
    columns = [column.to_pylist() for column in dialect.columns(records, most)]
    rows = []
    for number, (text, end, width) in enumerate(sample):
        fields = tuple((column[number] or b"").decode(errors="surrogateescape") for column in columns[:width])
        if any(fields) if width > 1 else text.strip():
            rows.append(_Row(number, text, end, fields))
    return rows


def _valid_chars(head: str, dialect: CsvDialect) -> int:
    """Count the sampled characters that parse into well-formed records, to compare candidate CSV dialects."""
    return sum(
        len(text) + 1 for text, _, width in _sample(head, dialect) if width and width == len(dialect.header)
    )


def _with_header(
    head: str, dialect: CsvDialect, vocabulary: Collection[str]
) -> tuple[tuple[int, ...], CsvDialect]:
    """Find the likeliest header row of a CSV sample for one candidate delimiter.

    Returns a score for comparing delimiters, and the dialect with that header. The earliest row wins a tie.
    """
    rows = _leading_rows(head, dialect)
    widths = Counter(len(row.fields) for row in rows if row.fields)
    best: tuple[tuple[int, ...], CsvDialect] = ((), dialect)
    for position, row in enumerate(rows):
        cells, above = row.fields, rows[:position]
        is_padded = len(cells) > 1 and all(cell.startswith(" ") for cell in cells[1:])
        header = tuple(cell.strip().strip('"') if is_padded else cell.strip() for cell in cells)
        known = sum(normalized(column) in vocabulary for column in header)
        if not cells or not all(_is_title(other, header, known) for other in above):
            continue
        is_table = _filled(header) > 1 and widths[len(header)] == max(widths.values())
        # Unless its names are recognized, a header below the first row needs an empty row or a full-width title above it.
        is_set_off = known or not above or row.number > position or len(above[0].fields) == len(header)
        score = (known, is_table, len(header) > 1, "\t" not in "".join(header))
        if is_set_off and score > best[0]:
            titles = tuple(other.text for other in above)
            best = (
                score,
                replace(
                    dialect,
                    is_padded=is_padded,
                    header=header,
                    data_start=row.end,
                    titles=titles,
                    first_values=next((other.fields for other in rows[position + 1 :]), ()),
                    known_names=known,
                ),
            )
    return best


def _filled(fields: Iterable[str]) -> int:
    return sum(map(bool, fields))


def _is_title(row: _Row, header: Sequence[str], known_names: int) -> bool:
    """Return whether a CSV row above the header is a title to skip, judging by its number of cells."""
    if known_names > 1:
        return _filled(row.fields) == 1 or len(row.fields) != len(header)
    # Above two unrecognized names, a single cell is as likely to be the header itself.
    return _filled(header) + known_names > 2 and _filled(row.fields) == 1 and bool(row.fields[0])
