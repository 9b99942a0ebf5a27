"""Detect a file's format from its first bytes. The file extension only decides if the content does not."""

import re
from collections.abc import Collection
from dataclasses import dataclass

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs.csv_dialect import detect_dialect
from commitlake.pipelines.messaging.inputs.csv_records import CsvDialect
from commitlake.pipelines.messaging.inputs.decoding import decode, detect_encoding
from commitlake.pipelines.messaging.inputs.json_parser import is_document
from commitlake.pipelines.messaging.inputs.options import InputOptions

# Extensions by which Spark decompresses a text file.
COMPRESSION = {
    "gz": "gzip", "gzip": "gzip", "bz2": "bzip2", "deflate": "deflate", "lz4": "lz4", "snappy": "snappy",
    "zst": "zstd", "zstd": "zstd",
}  # fmt: skip
PARQUET_MAGIC = b"PAR1"

_EXTENSIONS = {"csv": "csv", "tsv": "csv", "json": "jsonl", "jsonl": "jsonl", "ndjson": "jsonl"}
_UNSUPPORTED = {
    rb"PK\x03\x04": "a zip archive or an Excel workbook. Extract it, or save it as CSV",
    rb"\xd0\xcf\x11\xe0": "an Excel workbook. Save it as CSV",
    rb"\x1f\x8b": "gzip-compressed. Add .gz to its name, or decompress it",
    rb"BZh\d1AY&SY": "bzip2-compressed. Add .bz2 to its name, or decompress it",
    rb"\x28\xb5\x2f\xfd": "zstd-compressed. Decompress it",
    rb"\xfd7zXZ\0": "xz-compressed. Decompress it",
    rb"(?s).{256}\0ustar": "a tar archive. Extract it",
    rb"Obj\x01|ARROW1\0|ORC[\0-\x08\x0e-\x1f]": "an Avro, Arrow or ORC file. Convert it to Parquet, or use a DataFrame",
}


@dataclass(frozen=True)
class FileLayout:
    """How one input file is written: its format, character encoding and CSV dialect.

    Attributes:
        format: `jsonl`, `csv` or `parquet`; None if the file gives no evidence.
        is_document: Whether the file is a JSON array or pretty-printed JSON rather than JSON Lines.
    """

    format: str | None
    encoding: str = "utf-8"
    is_document: bool = False
    dialect: CsvDialect | None = None

    @property
    def is_splittable(self) -> bool:
        """Whether Spark can parse each line of a JSON file independently."""
        return self.encoding.startswith("utf-8") and not self.is_document


def compression_of(name: str) -> str | None:
    """Return the codec that a file name implies, if any."""
    _, dot, extension = name.rpartition(".")
    return COMPRESSION.get(extension.lower()) if dot else None


def extension_of(name: str) -> str:
    """Return a file's lowercase extension, ignoring a compression suffix."""
    stem = name.rpartition(".")[0] if compression_of(name) else name
    _, dot, extension = stem.rpartition("/")[2].rpartition(".")
    return extension.lower() if dot else ""


def detect_layout(head: bytes, name: str, options: InputOptions, vocabulary: Collection[str]) -> FileLayout:
    """Detect a file's format, encoding and CSV dialect from its first decompressed bytes.

    Args:
        vocabulary: Normalized column names by which a CSV header is recognized.

    Raises:
        BadInput: If the format is unsupported, or the encoding or delimiter needs an option.
    """
    if head.startswith(PARQUET_MAGIC):
        return FileLayout("parquet")
    for signature, description in _UNSUPPORTED.items():
        if re.match(signature, head):
            raise BadInput(f"{name} is {description}.", code="INPUT_FORMAT_UNSUPPORTED")
    encoding = detect_encoding(head, options.encoding)
    text = "".join(decode([head], name, options.encoding, is_sample=True))
    if not text.strip():
        return FileLayout(None, encoding)
    if re.match(r"\s*+(?:\{|\[\s*+[{\]])", text):
        return FileLayout("jsonl", encoding, is_document(text))
    expected = options.format or _EXTENSIONS.get(extension_of(name))
    json_line = None if expected == "csv" else re.search(r'^\{\s*+"', text, re.MULTILINE)
    if json_line and not _has_csv_header(text[: json_line.start()], options, vocabulary):
        return FileLayout("jsonl", encoding)  # only its first lines are malformed
    dialect = detect_dialect(text, name, options, vocabulary)
    is_table = dialect.known_names > 0 or (options.row_as_body and len(dialect.header) > 1)
    if expected == "csv" or dialect.known_names > 1 or (expected is None and is_table):
        return FileLayout("csv", encoding, dialect=dialect)
    return FileLayout(None, encoding)


def _has_csv_header(text: str, options: InputOptions, vocabulary: Collection[str]) -> bool:
    """Return whether text has a header row, in which case a later line that looks like JSON is inside a quoted field."""
    try:
        return detect_dialect(text, "", options, vocabulary).known_names > 1
    except BadInput:
        return False
