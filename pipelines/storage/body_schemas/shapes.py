"""Summarize the structure of sampled JSON bodies. Executors build the summaries, and the driver merges them."""

import json
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any

from commitlake.pipelines.storage.body_schemas.framing import headers_of
from commitlake.pipelines.storage.body_schemas.json_references import KEY, is_reference, resolve_references
from commitlake.pipelines.storage.body_schemas.json_values import LOCAL_TIME, QUOTED_NUMBER, ZONED_TIME
from commitlake.pipelines.storage.body_schemas.options import BodyFormat, EpochUnit
from commitlake.pipelines.storage.rocketmq.fastjson import quote_number_keys

# An object with more distinct keys is a map, and a value nested more deeply is text. Spark cannot plan much deeper types.
MAX_KEYS, MAX_DEPTH = 1000, 10
# The years 2000 to 2099.
_EPOCH_RANGES = {
    str(unit): range(946684800 * 1000**power, 4102444800 * 1000**power)
    for power, unit in enumerate(EpochUnit)
}
_LOCAL_TIME, _ZONED_TIME = re.compile(LOCAL_TIME), re.compile(ZONED_TIME)
_DOUBLE_DIGITS = 17
_QUOTED_NUMBER, _MAX_NUMBER_CHARACTERS = re.compile(QUOTED_NUMBER), 40
_DECODER = json.JSONDecoder(parse_float=Decimal)
# The character set of a body that both decode.
UTF8_OR_GBK = "utf-8 or gbk"


@dataclass
class Shape:
    """The values seen at one position in the bodies.

    Attributes:
        kinds: Number of values of each JSON type other than null.
        traits: Number of values with each trait: `local time`, `zoned time`, an epoch unit, `beyond bigint` or
            `beyond double`. A `reference` is one of fastjson's that could not be resolved, and has no kind.
        integer_digits: Most digits before a decimal point.
        scale: Most digits after one.
        fields: The objects' fields, in the order of the bodies.
        overflow: The values of all fields beyond `MAX_KEYS`.
        items: The arrays' elements.
        quoted: The numbers in those strings that consist of one.
    """

    kinds: Counter[str] = field(default_factory=Counter)
    traits: Counter[str] = field(default_factory=Counter)
    integer_digits: int = 0
    scale: int = 0
    fields: dict[str, Shape] = field(default_factory=dict)
    overflow: Shape | None = None
    items: Shape | None = None
    quoted: Shape | None = None

    def add(self, value: Any, depth: int = 0) -> None:
        """Record a parsed value, whose fractions are Decimals."""
        if value is None:
            return
        if isinstance(value, dict) and KEY in value and is_reference(value):
            self.traits["reference"] += 1
        elif isinstance(value, dict) and depth < MAX_DEPTH:
            self.kinds["object"] += 1
            for shape, child in zip(self._shapes_of(value), value.values(), strict=True):
                shape.add(child, depth + 1)
        elif isinstance(value, list) and depth < MAX_DEPTH:
            self.kinds["array"] += 1
            self.items = self.items or Shape()
            for item in value:
                self.items.add(item, depth + 1)
        elif isinstance(value, bool):
            self.kinds["boolean"] += 1
        elif isinstance(value, int | Decimal | float):
            self._add_number(value)
        else:
            self.kinds["string"] += 1
            if isinstance(value, str) and ":" in value[:17]:
                self.traits["local time"] += bool(_LOCAL_TIME.match(value))
                self.traits["zoned time"] += bool(_ZONED_TIME.match(value))
            elif (
                isinstance(value, str)
                and len(value) <= _MAX_NUMBER_CHARACTERS
                and _QUOTED_NUMBER.fullmatch(value)
            ):
                self.quoted = self.quoted or Shape()
                self.quoted.add(Decimal(value) if "." in value else int(value))

    def merge(self, other: Shape) -> None:
        """Record the values of another shape."""
        self.kinds.update(other.kinds)
        self.traits.update(other.traits)
        self.integer_digits, self.scale = (
            max(self.integer_digits, other.integer_digits),
            max(self.scale, other.scale),
        )
        for shape, child in zip(self._shapes_of(other.fields), other.fields.values(), strict=True):
            shape.merge(child)
        if other.overflow:
            self.overflow = self.overflow or Shape()
            self.overflow.merge(other.overflow)
        if other.items:
            self.items = self.items or Shape()
            self.items.merge(other.items)
        if other.quoted:
            self.quoted = self.quoted or Shape()
            self.quoted.merge(other.quoted)

    def unquoted(self) -> Shape:
        """Return the shape with its strings as numbers, if they all consist of one."""
        if self.quoted is None or self.quoted.kinds.total() < self.kinds["string"]:
            return self
        numbers = Shape()
        numbers.merge(self)
        numbers.merge(self.quoted)
        del numbers.kinds["string"]
        return numbers

    def _shapes_of(self, keys: Mapping[str, Any]) -> list[Shape]:
        """Return the shape of each key. A new key follows its predecessor, because serializers omit null fields."""
        new = [key for key in keys if key not in self.fields]
        if added := set(new[: MAX_KEYS - len(self.fields)]):
            order, position = list(self.fields), len(self.fields) if len(new) == len(keys) else 0
            for key in keys:
                if key in added:
                    order.insert(position, key)
                    position += 1
                elif key in self.fields:
                    position = order.index(key) + 1
            self.fields = {key: self.fields.get(key) or Shape() for key in order}
        if len(new) > len(added):
            self.overflow = self.overflow or Shape()
        return [self.fields.get(key) or self.overflow or Shape() for key in keys]

    def _add_number(self, value: int | Decimal | float) -> None:
        self.kinds["integer" if isinstance(value, int) else "fraction"] += 1
        if isinstance(value, float):  # NaN or an infinity
            self.traits["not finite"] += 1
            return
        _, digits, exponent = Decimal(value).as_tuple()
        self.integer_digits = max(self.integer_digits, len(digits) + int(exponent))
        self.scale = max(self.scale, -int(exponent))
        if isinstance(value, int):
            self.traits["beyond bigint"] += not -(2**63) <= value < 2**63
            self.traits["beyond double"] += abs(value) > 2**53
            self.traits.update(unit for unit, times in _EPOCH_RANGES.items() if value in times)
        else:
            # Programs print a double with up to 17 digits, which is not always its shortest form.
            nearest = float(value)
            printed = (repr(nearest), f"{nearest:.{min(len(digits), _DOUBLE_DIGITS)}g}")
            self.traits["beyond double"] += value not in map(Decimal, printed)


@dataclass
class Sample:
    """The structure of some bodies, and how they are written.

    Attributes:
        root: The bodies that are JSON objects.
        needs: Number of those that need each option, as a pair of its name and value.
    """

    root: Shape = field(default_factory=Shape)
    needs: Counter[tuple[str, Any]] = field(default_factory=Counter)

    def merge(self, other: Sample) -> None:
        """Record the bodies of another sample."""
        self.root.merge(other.root)
        self.needs.update(other.needs)


def summarize(
    bodies: Iterable[bytes | None], charset: str | None, reduce: Callable[[Any], Any] | None = None
) -> Sample:
    """Summarize the bodies that are JSON objects. Without a `charset`, UTF-8 and Chinese text in GBK are recognized.

    Args:
        reduce: Returns the part of a parsed body to summarize, or None.
    """
    sample = Sample()
    for body in bodies:
        needs: dict[str, Any] = {}
        try:
            text = _decode(_without_header(bytes(body or b""), needs), charset, needs)
            document = _parse(text, needs)
            if KEY in text and isinstance(document, dict):
                resolve_references(document)
        except ValueError, ArithmeticError, RecursionError:
            continue
        if isinstance(document, dict):
            if part := document if reduce is None else reduce(document):
                sample.root.add(part)
            else:
                sample.root.kinds["object"] += 1
            if needs:
                sample.needs.update(needs.items())
    return sample


def _without_header(body: bytes, needs: dict[str, Any]) -> bytes:
    if body.startswith(b'{"'):  # by far the most common case
        return body
    for framing, header in headers_of(BodyFormat.json).items():
        if re.match(header.typical, body[: header.size_bytes + 1].hex().upper()):
            needs["framing"] = str(framing)
            return body[header.size_bytes :]
    return body


def _decode(body: bytes, charset: str | None, needs: dict[str, Any]) -> str:
    if charset not in (None, "utf-8") and not body.startswith(b"\xef\xbb\xbf"):
        return body.decode("gb18030" if charset == "gbk" else str(charset))
    try:
        text = body.decode("utf-8-sig")
    except UnicodeDecodeError:
        if charset is not None:
            raise
        # Accented Latin text is often valid GBK too, but rarely within its common characters, GB2312.
        text = body.decode("gb18030")
        if 2 * len(body.decode("gb2312", "ignore").encode("gb2312")) <= len(body) + len(
            text.encode("ascii", "ignore")
        ):
            raise
        needs["charset"] = "gbk"
        return text
    if charset is None and not body.isascii():
        # Some Chinese names in GBK happen to be valid UTF-8, but only as 2-byte sequences.
        needs["charset"] = UTF8_OR_GBK if max(text) < "\u0800" else "utf-8"
    return text


def _parse(text: str, needs: dict[str, Any]) -> Any:
    text = text.rstrip("\0")
    try:
        return _DECODER.decode(text)
    except ValueError:
        needs["unquoted_keys"] = True
        return _DECODER.decode(quote_number_keys(text))
