"""Read a CSV file into Arrow columns, keeping each invalid record in its place."""

import re
from collections.abc import Collection, Generator, Iterable, Iterator
from itertools import chain

import pyarrow as pa
import pyarrow.compute as pc

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import limits
from commitlake.pipelines.messaging.inputs.column_names import normalized
from commitlake.pipelines.messaging.inputs.csv_dialect import detect_dialect
from commitlake.pipelines.messaging.inputs.csv_records import QUOTING_ADVICE, CsvDialect, UnclosedQuoteError
from commitlake.pipelines.messaging.inputs.decoding import peek, to_bytes
from commitlake.pipelines.messaging.inputs.options import InputOptions

# Text is parsed in blocks of at least this many characters, because each call to pyarrow has a fixed cost.
BLOCK_CHARS = 256 * 1024

# The first field of the record that holds the place of an invalid one. These bytes are not UTF-8.
_PLACEHOLDER = "\udcff\udcc0\udcfe\udcc1" * 4


def csv_columns(
    texts: Iterable[str],
    name: str,
    options: InputOptions,
    vocabulary: Collection[str],
    header: tuple[str, ...],
) -> Iterator[list[pa.Array]]:
    """Yield a file's data records in batches of binary columns, skipping titles and empty rows.

    The first two columns hold the error and the text of an invalid record. The others hold the fields of a valid one, with
    null for an empty field that is not quoted.

    Raises:
        BadInput: If the file's header is not `header`, or record boundaries cannot be determined.
    """
    head, stream = peek(texts, "")
    dialect = detect_dialect(head, name, options, vocabulary)
    has_header = bool(header) and _keys(dialect.header) == _keys(header)
    if not has_header and head.strip(f' \t\r\n",;|{dialect.delimiter}'):
        raise BadInput(
            f"{name} has a different header than the input's first file, which has {', '.join(map(repr, header))}. "
            "Use the same columns in the same order, or pass this file separately.",
            code="INPUT_SCHEMA_MISMATCH",
        )
    parser, pending = _FileParser(name, dialect, header, options.ignore_extra_columns), ""
    parser.skip(head, dialect.data_start)
    for text in chain([next(stream)[dialect.data_start :]], stream):
        pending += text
        if len(pending) >= BLOCK_CHARS:
            # A final CR may be the first half of a CRLF.
            whole = pending.rfind(dialect.newline, 0, -1) + 1
            pending = pending[(yield from parser.parse(pending[: whole + pending.startswith("\n", whole)])) :]
            if len(pending) > limits.MAX_LINE_BYTES:
                raise limits.line_too_long(parser.location(pending, 0))
    pending += "" if pending.endswith(dialect.newline) else dialect.newline
    if (rest := pending[(yield from parser.parse(pending)) :]).strip("\r\n"):
        is_long = len(rest) > limits.MAX_LINE_BYTES
        raise (limits.line_too_long if is_long else _unclosed_quote)(parser.location(rest, 0))


class _FileParser:
    """Parses the consecutive blocks of one file."""

    def __init__(self, name: str, dialect: CsvDialect, header: tuple[str, ...], ignore_unnamed: bool) -> None:
        self._dialect, self._name, self._header, self._lines = dialect, name, header, 0
        self._unnamed = [] if ignore_unnamed else [index for index, column in enumerate(header) if not column]
        delimiter, pad, ending = re.escape(dialect.delimiter), dialect.padding, dialect.ending
        blank = f'{pad}(?>""{dialect.after_quote})?+'
        empty = rf'(?=[\s"{delimiter}])(?:{blank}(?>{delimiter}{blank})++|[^\S\r\n]*+){ending}'
        # In concatenated files a byte order mark precedes the opening quote.
        gap = "[" + re.escape('\ufeff" _-'.replace(dialect.delimiter, "")) + "]*+"
        names = (gap + "".join(re.escape(letter) + gap for letter in key) for key in _keys(header))
        repeated = f"(?i:{delimiter.join(names)}){ending}"
        # Row numbers in an unnamed first column are the index that pandas and R write.
        unnamed = {index: blank if index else rf'{pad}(?>"\d*+"|\d*+){pad}' for index in self._unnamed}
        self._placeholder = dialect.standardized(_PLACEHOLDER + dialect.delimiter * (len(header) - 1) + "\n")
        self._empty, self._repeated = re.compile(empty), re.compile(repeated)

        def valid_records(field: str) -> re.Pattern[str]:
            fields = (
                f"(?={unnamed[index]}[{delimiter}\r\n]){field}" if index in unnamed else field
                for index in range(len(header))
            )
            return re.compile(f"(?s)(?>(?!{empty}|{repeated}){delimiter.join(fields)}{ending})++")

        self._standard, self._valid = valid_records(dialect.standard_field), valid_records(dialect.field)

    def skip(self, text: str, end: int) -> None:
        """Count the lines before `end`, which have been dealt with."""
        self._lines += text.count(self._dialect.newline, 0, end)

    def location(self, block: str, position: int) -> str:
        """Name the line at a position in the text that follows the parsed blocks."""
        return f"{self._name} line {self._lines + block.count(self._dialect.newline, 0, position) + 1}"

    def parse(self, block: str) -> Generator[list[pa.Array], None, int]:
        """Yield the columns of the complete records in a block of lines, and return where the last of those ends."""
        records, invalid, start = list[str](), list[tuple[str, str]](), 0
        while True:
            bounds = (block, start, start + limits.MAX_LINE_BYTES)
            if run := self._standard.match(*bounds) or self._valid.match(*bounds):
                records.append(run[0] if run.re is self._standard else self._dialect.standardized(run[0]))
                start = run.end()
                continue
            try:
                if (found := self._dialect.record_end(block, start)) is None:
                    break
            except UnclosedQuoteError:
                raise _unclosed_quote(self.location(block, start)) from None
            end, is_well_quoted = found
            if end - start > limits.MAX_LINE_BYTES:
                raise limits.line_too_long(self.location(block, start))
            if not self._empty.match(block, start):
                invalid.append(
                    (self._problem(block[start:end], is_well_quoted), block[start:end].rstrip("\r\n"))
                )
                records.append(self._placeholder)
            start = end
        self.skip(block, start)
        if records:
            yield _with_invalid(self._dialect.columns("".join(records), len(self._header)), invalid)
        return start

    def _problem(self, record: str, is_well_quoted: bool) -> str:
        if not is_well_quoted and re.search(r"[\r\n]", record.rstrip("\r\n")):
            return "an unquoted field has a line break; quote it, or use one line ending"
        if not is_well_quoted:
            return f"text follows a closing quote; {QUOTING_ADVICE}"
        if self._dialect.width(record) != len(self._header):
            return f"expected {len(self._header)} fields, as in the header: {', '.join(self._header)}"
        if self._repeated.match(record):
            return "the header is repeated; pass the files separately instead of concatenating them"
        columns = " or ".join(str(index + 1) for index in self._unnamed)
        return f"column {columns} has a value but no name; name it, or pass --ignore-extra-columns"


def _with_invalid(fields: list[pa.Array], invalid: list[tuple[str, str]]) -> list[pa.Array]:
    """Add the columns of errors and texts, which have values in the rows of the placeholders."""
    nulls = pa.nulls(len(fields[0]), pa.binary())
    if not invalid:
        return [nulls, nulls, *fields]
    is_invalid = pc.equal(fields[0], to_bytes(_PLACEHOLDER)).fill_null(False)
    values = (pa.array(map(to_bytes, each), pa.binary()) for each in zip(*invalid, strict=True))
    filled = [pc.replace_with_mask(nulls, is_invalid, each) for each in values]
    return [*filled, pc.if_else(is_invalid, nulls, fields[0]), *fields[1:]]


def _keys(header: Iterable[str]) -> list[str]:
    return [normalized(name).strip('"') for name in header]


def _unclosed_quote(location: str) -> BadInput:
    """Build the error for a record whose end cannot be found, so that it cannot be quarantined."""
    return BadInput(
        f"{location}: a quoted field is not closed properly; {QUOTING_ADVICE}.", code="INPUT_MALFORMED"
    )
