"""Decode a stream of bytes and split it into lines, without ever substituting a character."""

import codecs
import json
from collections.abc import Iterable, Iterator
from itertools import chain
from typing import AnyStr

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import limits

# Formats and dialects are detected from this many leading bytes or characters of a file.
SAMPLE_SIZE = 64 * 1024
_ADVICE = (
    "--encoding applies to every file, so convert only this one (`iconv -f NAME -t utf-8 FILE`) or pass it alone "
    "(`--input FILE --encoding NAME`), where NAME is its encoding, such as gbk or cp1252"
)
NOT_UTF8 = f"not valid UTF-8; {_ADVICE}"


def detect_encoding(head: bytes, declared: str | None) -> str:
    """Return the Unicode encoding that a text's first bytes show, else the declared one, else UTF-8."""
    detected = json.detect_encoding(head)
    return codecs.lookup(declared).name if declared and detected == "utf-8" else detected


def peek[AnyStr: (bytes, str)](chunks: Iterable[AnyStr], empty: AnyStr) -> tuple[AnyStr, Iterator[AnyStr]]:
    """Sample the start of a stream without consuming it. Returns the sample and an iterator over the whole stream."""
    rest, head = iter(chunks), empty
    while len(head) < SAMPLE_SIZE and (chunk := next(rest, None)) is not None:
        head += chunk
    return head[:SAMPLE_SIZE], chain([head], rest)


def decode(
    chunks: Iterable[bytes], name: str, declared: str | None, *, is_sample: bool = False
) -> Iterator[str]:
    """Decode a file and drop its byte order mark.

    Invalid UTF-8 is preserved as lone surrogates (see `to_bytes`), so that only the affected rows are rejected.

    Args:
        is_sample: Whether the stream may end in the middle of a character.

    Raises:
        BadInput: If the bytes are invalid in any other encoding.
    """
    head, stream = peek(chunks, b"")
    encoding = detect_encoding(head, declared)
    errors = "surrogateescape" if encoding.startswith("utf-8") else "strict"
    decoder = codecs.getincrementaldecoder(encoding)(errors)
    try:
        yield decoder.decode(next(stream)).lstrip("\ufeff")
        yield from map(decoder.decode, stream)
        if not is_sample:
            # Spark's line reader drops a final 0x0A byte, which in big-endian encodings is part of the last character.
            is_cut = head.startswith((b"\0", codecs.BOM_UTF16_BE)) and set(decoder.getstate()[0]) == {0}
            yield decoder.decode(b"\n" if is_cut else b"", final=True)
    except UnicodeError as failure:
        raise BadInput(
            f"{name} is not valid {encoding} text ({getattr(failure, 'reason', failure)}). "
            f"Check that the file is complete. If it has another encoding: {_ADVICE}.",
            code="INPUT_ENCODING",
        ) from None


def to_bytes(text: str) -> bytes:
    """Encode decoded text as UTF-8, restoring any invalid bytes."""
    return text.encode("utf-8", "surrogateescape")


def split_lines(texts: Iterable[str], name: str) -> Iterator[str]:
    """Split a stream into lines, without their separators. Raises BadInput for a line over the limit."""
    pending = ""
    for text in texts:
        lines = (pending + text).split("\n")
        if max(map(len, lines)) > limits.MAX_LINE_BYTES:
            raise limits.line_too_long(name)
        pending = lines.pop()
        yield from lines
    if pending:
        yield pending
