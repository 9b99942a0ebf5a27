"""Split JSON arrays and pretty-printed JSON into one string per object, preserving each object's original text."""

import json
import re
from collections.abc import Iterable, Iterator
from itertools import accumulate

from commitlake.pipelines.errors import BadInput
from commitlake.pipelines.messaging.inputs import limits
from commitlake.pipelines.messaging.inputs.decoding import peek, split_lines, to_bytes

# Used only to find where a value ends, so numbers are not converted.
_DECODER = json.JSONDecoder(parse_int=len, parse_float=len)
_NON_SPACE = re.compile(r"[^ \t\r\n]|\Z")
_DOCUMENT_START = re.compile(r'\[\s*+[{\]]|\{[ \t]*+[\r\n]\s*+"')
_NOT_BRACKETS = re.compile(r'"(?>[^"\\]++|\\.)*+"|[^"\[\]{}]++')


def is_document(head: str) -> bool:
    """Return whether a file starts like a JSON array, pretty-printed objects, or objects with no newline between them.

    A file whose first line is merely malformed is JSON Lines, so that the line can be quarantined.
    """
    text = head.strip()
    if _DOCUMENT_START.match(text):
        return True
    try:
        end = _DECODER.raw_decode(text)[1]
    except ValueError, RecursionError:
        return False
    return "\n" in text[:end] or ("\n" not in text and text[end:].lstrip().startswith("{"))


def json_records(texts: Iterable[str], name: str) -> Iterator[str]:
    """Yield the JSON text of each record: the lines of a JSON Lines file, or the objects of any other JSON file.

    Raises:
        BadInput: If a document is malformed or a limit is exceeded.
    """
    head, stream = peek(texts, "")
    if not is_document(head):
        yield from split_lines(stream, name)
        return
    parts, size_bytes = [], 0
    for text in stream:
        size_bytes += len(to_bytes(text))
        if size_bytes > limits.MAX_DOCUMENT_BYTES:
            raise limits.document_too_large(name)
        parts.append(text)
    try:
        for value in _values("".join(parts)):
            if _is_too_deep(value):
                raise _too_deep(name)
            yield value
    except RecursionError:
        raise _too_deep(name) from None
    except json.JSONDecodeError as failure:
        raise BadInput(
            f"{name} is not valid JSON at line {failure.lineno}, column {failure.colno}: {failure.msg}.",
            code="INPUT_MALFORMED",
        ) from None


def _values(document: str) -> Iterator[str]:
    """Yield each top-level value, or the elements of each top-level array."""

    def skip_space(position: int) -> int:
        return next(_NON_SPACE.finditer(document, position)).start()

    start, in_array = skip_space(0), False
    while in_array or start < len(document):
        if document.startswith("]" if in_array else "[", start):
            start, in_array = skip_space(start + 1), not in_array
            continue
        end = _DECODER.raw_decode(document, start)[1]
        yield document[start:end]
        start = skip_space(end)
        if document.startswith(",", start):
            start = skip_space(start + 1)
        elif in_array and not document.startswith("]", start):
            raise json.JSONDecodeError("Expecting ',' or ']'", document, start)


def _is_too_deep(value: str) -> bool:
    if value.count("[") + value.count("{") <= limits.MAX_DOCUMENT_DEPTH:
        return False
    steps = (1 if bracket in "[{" else -1 for bracket in _NOT_BRACKETS.sub("", value))
    return max(accumulate(steps), default=0) > limits.MAX_DOCUMENT_DEPTH


def _too_deep(name: str) -> BadInput:
    return BadInput(
        f"{name} has a value nested deeper than the limit of {limits.MAX_DOCUMENT_DEPTH} levels. "
        "Pass such a body as a JSON string.",
        code="INPUT_LIMIT_EXCEEDED",
    )
