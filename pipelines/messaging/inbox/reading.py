"""Read an inbox file as lines that can be put together with those of other files.

Only the structure is checked here, so that no file can fail the whole put. The put validates the values.
"""

import json
import os
import stat
from dataclasses import dataclass
from functools import lru_cache
from pathlib import Path

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inbox.directory import MAX_FILE_BYTES, OWN_NAME
from commitlake.pipelines.messaging.inbox.listing import InboxFile
from commitlake.pipelines.messaging.inbox.own_rows import OwnRow, own_rows
from commitlake.pipelines.messaging.inputs.column_names import MESSAGE_COLUMNS, normalized
from commitlake.pipelines.messaging.inputs.decoding import decode, to_bytes
from commitlake.pipelines.messaging.inputs.json_parser import json_records
from commitlake.pipelines.messaging.inputs.json_survey import plain_json_fields

_COLUMNS = MESSAGE_COLUMNS.by_normalized_name
# The lines keep their text, so numbers need not be converted.
_DECODER = json.JSONDecoder(parse_int=len, parse_float=len)


@dataclass(frozen=True)
class FileLines:
    """The messages of one file as UTF-8 JSON Lines, each with a `born_timestamp`.

    Attributes:
        has_batches: Whether a line has the column `batch`, whose values mean something only within this file.
        plain_fields: The lines' field names. None if any line is irregular, so that Spark must survey them.
        rows: The parsed lines, if `Producer` or the gateway wrote them. `plain_fields` is then not determined.
    """

    content: bytes
    has_batches: bool
    plain_fields: frozenset[str] | None = None
    rows: list[OwnRow] | None = None

    def without_rows(self) -> FileLines:
        """Return the lines for a put that parses them itself."""
        # Each of these lines is valid and has its born time, so the file's name and time are not needed.
        return self if self.rows is None else _lines(self.content, InboxFile("", len(self.content), 0))


def read_lines(directory: Path, file: InboxFile) -> FileLines:
    """Read the first `size_bytes` of a file. A message without a `born_timestamp` gets the file's modification time.

    Raises:
        BadInput: If the file is unreadable or too large, or a line is not a JSON object of message columns.
    """
    content = _content(directory, file)
    if OWN_NAME.fullmatch(file.name) and (rows := own_rows(content)) is not None:
        return FileLines(content, has_batches=False, rows=rows)
    return _lines(content, file)


def _lines(content: bytes, file: InboxFile) -> FileLines:
    lines, has_batches, names, are_plain = [], False, set[str](), True
    records = json_records(decode([content], file.name, None), file.name)
    for number, record in enumerate(records, 1):
        if text := record.strip(" \t\r\n"):
            where, fields = f"{file.name} line {number}", plain_json_fields(text)
            columns = _columns_of(_parsed(text, where) if fields is None else fields, where)
            are_plain = are_plain and fields is not None
            names.update(fields or ())
            has_batches = has_batches or "batch" in columns
            if columns.get("born_timestamp") is None:
                # A name cannot be repeated, but a put accepts two spellings of a column if one of them is null.
                name = "born-timestamp" if "born_timestamp" in columns else "born_timestamp"
                text = f'{{"{name}":{file.modified_ns // 1_000_000},{text[1:]}'
                are_plain = are_plain and name not in (fields or ())
                names.add(name)
            # Valid JSON has line breaks only between its tokens.
            lines.append(to_bytes(text.replace("\r", " ").replace("\n", " ")) + b"\n")
    return FileLines(b"".join(lines), has_batches, frozenset(names) if are_plain else None)


def _content(directory: Path, file: InboxFile) -> bytes:
    path = directory / file.name
    if file.size_bytes > MAX_FILE_BYTES:
        raise BadInput(
            f"{file.name} has {file.size_bytes:,} bytes; the limit of an inbox file is {MAX_FILE_BYTES:,}. Put it with "
            "`commitlake put_messages`.",
            code="INPUT_LIMIT_EXCEEDED",
        )
    if not stat.S_ISREG(os.lstat(path).st_mode):
        raise BadInput(
            f"{file.name} is a link or a special file; expected a regular file.", code="INPUT_UNREADABLE"
        )
    try:
        with path.open("rb") as stream:
            return stream.read(file.size_bytes)
    except PermissionError:
        raise BadInput(
            f"{file.name} is not readable by the user who drains the inbox. Check its writer's umask.",
            code="INPUT_UNREADABLE",
        ) from None


def _parsed(text: str, where: str) -> object:
    try:
        return _DECODER.decode(text)
    except (ValueError, RecursionError) as failure:
        cause = failure.msg if isinstance(failure, json.JSONDecodeError) else "it is nested too deeply"
        raise BadInput(f"{where} is not valid JSON: {cause}.", code="INPUT_MALFORMED") from None


def _columns_of(fields: object, where: str) -> dict[str, object]:
    """Return the values of a parsed line by message column."""
    if not isinstance(fields, dict) or not fields:
        raise BadInput(
            f"{where} is not a message; expected a JSON object with topic and body.", code="INPUT_MALFORMED"
        )
    columns = {}
    for name, value in fields.items():
        if (column := _column_named(name)) is None:
            known = ", ".join(each for each in MESSAGE_COLUMNS.names if each != "arrival")
            raise BadInput(
                f"{where} has the field {name[:100]!r}; expected only {known}.", code="INPUT_UNKNOWN_COLUMN"
            )
        columns[column] = value
    return columns


@lru_cache(maxsize=256)
def _column_named(name: str) -> str | None:
    column = _COLUMNS.get(normalized(name))
    return None if column == "arrival" else column  # the file names decide the order
