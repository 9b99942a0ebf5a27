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
from commitlake.pipelines.messaging.inbox.directory import MAX_FILE_BYTES
from commitlake.pipelines.messaging.inbox.listing import InboxFile
from commitlake.pipelines.messaging.inputs.column_names import MESSAGE_COLUMNS, normalized
from commitlake.pipelines.messaging.inputs.decoding import decode, to_bytes
from commitlake.pipelines.messaging.inputs.json_parser import json_records

_COLUMNS = MESSAGE_COLUMNS.by_normalized_name
# The lines keep their text, so numbers need not be converted.
_DECODER = json.JSONDecoder(parse_int=len, parse_float=len)


@dataclass(frozen=True)
class FileLines:
    """The messages of one file as UTF-8 JSON Lines, each with a `born_timestamp`.

    Attributes:
        has_batches: Whether a line has the column `batch`, whose values mean something only within this file.
    """

    content: bytes
    has_batches: bool


def read_lines(directory: Path, file: InboxFile) -> FileLines:
    """Read the first `size_bytes` of a file. A message without a `born_timestamp` gets the file's modification time.

    Raises:
        BadInput: If the file is unreadable or too large, or a line is not a JSON object of message columns.
    """
    lines, has_batches = [], False
    records = json_records(decode([_content(directory, file)], file.name, None), file.name)
    for number, record in enumerate(records, 1):
        if text := record.strip(" \t\r\n"):
            columns = _columns_of(text, f"{file.name} line {number}")
            has_batches = has_batches or "batch" in columns
            if columns.get("born_timestamp") is None:
                text = _with_birth(text, "born_timestamp" in columns, file.modified_ns // 1_000_000)
            # Valid JSON has line breaks only between its tokens.
            lines.append(to_bytes(text.replace("\r", " ").replace("\n", " ")) + b"\n")
    return FileLines(b"".join(lines), has_batches)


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


def _columns_of(text: str, where: str) -> dict[str, object]:
    """Parse a line, and return its values by message column."""
    try:
        fields = _DECODER.decode(text)
    except (ValueError, RecursionError) as failure:
        cause = failure.msg if isinstance(failure, json.JSONDecodeError) else "it is nested too deeply"
        raise BadInput(f"{where} is not valid JSON: {cause}.", code="INPUT_MALFORMED") from None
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


def _with_birth(text: str, has_null: bool, born_ms: int) -> str:
    # A name cannot be repeated, but a put accepts two spellings of a column if one of them is null.
    name = "born-timestamp" if has_null else "born_timestamp"
    return f'{{"{name}":{born_ms},{text[1:]}'
