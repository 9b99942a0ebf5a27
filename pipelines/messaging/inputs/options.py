"""Options that control how input files are parsed and how their columns map to message columns."""

import io
from collections.abc import Mapping
from dataclasses import dataclass, field
from zoneinfo import ZoneInfo, ZoneInfoNotFoundError

from commitlake.pipelines.errors import BadInput

FORMATS = ("jsonl", "parquet", "delta", "csv")
CSV_ESCAPES = ("quote", "backslash")
TOMBSTONES = ("reject", "skip", "empty")

_FORMAT_ALIASES = {"auto": None, "json": "jsonl", "ndjson": "jsonl", "tsv": "csv"}


@dataclass(frozen=True)
class InputOptions:
    """How to read an input. By default the format and dialect are detected, and unknown columns are rejected.

    Attributes:
        format: `jsonl` (also JSON arrays and pretty-printed JSON), `csv`, `parquet` or `delta`.
        encoding: Character encoding of text files, such as `gbk`. UTF-8, UTF-16 and UTF-32 are detected.
        delimiter: CSV field delimiter, one character or `tab`. Comma, semicolon, tab and `|` are detected.
        csv_escape: How a quoted CSV field escapes a quote: `quote` (RFC 4180) or `backslash` (Spark's default).
        time_zone: IANA time zone of timestamps that have none. Without it they are rejected.
        topic: Topic for every message. Overrides a `topic` column.
        columns: Maps a message column to the input column that supplies it, such as `{"keys": "order_id"}`.
        ignore_extra_columns: Ignore unknown columns and partition directories instead of rejecting them.
        row_as_body: Use the whole row, as a JSON object, for the body. Only `topic` and the columns named in
            `columns` are then also read as message columns.
        topic_map: Renames the input's topics, such as `{"orders.v1": "orders"}`. The key `.` gives the replacement for
            dots in all other names.
        tombstones: What to do with a row whose body is null: `reject` it (the default), `skip` it, or put an `empty` body
            with the property `KAFKA_TOMBSTONE=true`.

    Raises:
        BadInput: If a value is invalid.
    """

    format: str | None = None
    encoding: str | None = None
    delimiter: str | None = None
    csv_escape: str | None = None
    time_zone: str | None = None
    topic: str | None = None
    columns: Mapping[str, str] = field(default_factory=dict)
    ignore_extra_columns: bool = False
    row_as_body: bool = False
    topic_map: Mapping[str, str] = field(default_factory=dict)
    tombstones: str | None = None

    def __post_init__(self) -> None:
        if self.format is not None:
            object.__setattr__(self, "format", _FORMAT_ALIASES.get(self.format.lower(), self.format.lower()))
        if self.delimiter in ("tab", "\\t"):
            object.__setattr__(self, "delimiter", "\t")
        object.__setattr__(self, "columns", dict(self.columns or {}))
        object.__setattr__(self, "topic_map", dict(self.topic_map or {}))
        if not all(isinstance(name, str) for pair in self.topic_map.items() for name in pair):
            raise _invalid("--map-topic", self.topic_map, "topic names")
        if self.topic_map and self.topic is not None:
            raise BadInput(
                "--topic overrides every topic; omit it or --map-topic.", code="CONFLICTING_OPTIONS"
            )
        if self.tombstones not in (None, *TOMBSTONES):
            raise _invalid("--tombstones", self.tombstones, f"one of {', '.join(TOMBSTONES)}")
        if self.format not in (None, *FORMATS):
            raise _invalid("--format", self.format, f"one of {', '.join(FORMATS)}")
        if self.csv_escape not in (None, *CSV_ESCAPES):
            raise _invalid("--csv-escape", self.csv_escape, " or ".join(CSV_ESCAPES))
        if self.delimiter is not None and (len(self.delimiter) != 1 or self.delimiter in '"\\\r\n'):
            raise _invalid(
                "--delimiter", self.delimiter, "tab, or one character other than a quote or backslash"
            )
        if self.encoding is not None:
            try:
                io.TextIOWrapper(io.BytesIO(), self.encoding)
            except LookupError, ValueError:
                raise _invalid(
                    "--encoding", self.encoding, "an encoding such as utf-8, gbk or cp1252"
                ) from None
        if self.time_zone is not None:
            try:
                ZoneInfo(self.time_zone)
            except ZoneInfoNotFoundError, ValueError, OSError:
                raise _invalid("--time-zone", self.time_zone, "a zone such as UTC or Asia/Shanghai") from None

    @property
    def identity(self) -> str:
        """The part of these options that decides whether a file was already ingested: `topic=NAME`, or empty.

        It goes into the default batch id, so that one file can be put to several topics. Parsing options are left out, so
        that changing one for a new file does not ingest the old files again.
        """
        return "" if self.topic is None else f"topic={self.topic}"


def _invalid(option: str, value: object, expected: str) -> BadInput:
    return BadInput(f"{option} is {value!r}; expected {expected}.", code="INVALID_OPTION")
