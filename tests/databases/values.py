"""The extremes and random values of every MySQL type, as the Python values that a lake's table must hold."""

import json
import math
import random
import struct
import sys
from datetime import UTC, date, datetime, timedelta
from decimal import Decimal

ROWS = 400
_MEMBERS = [f"m{n}" for n in range(64)]
_DAY_US = 86_400 * 10**6


def _integers(bits, is_signed):
    low, high = (-(2 ** (bits - 1)), 2 ** (bits - 1) - 1) if is_signed else (0, 2**bits - 1)
    return [low, high, 0], lambda chance: chance.randint(low, high)


def _decimals(digits, scale):
    top = 10**digits - 1
    extremes = [Decimal(f"{each}E-{scale}") for each in (top, -top, 1, 0)]
    return extremes, lambda chance: Decimal(f"{chance.randint(-top, top)}E-{scale}")


def _floats(code, *extremes):
    def any_bits(chance):
        (value,) = struct.unpack(code, chance.randbytes(struct.calcsize(code)))
        return value if math.isfinite(value) else 1.0

    return [*extremes, *(-each for each in extremes)], any_bits


def _moments(low, high):
    return [
        low,
        high,
    ], lambda chance: low + timedelta(microseconds=chance.randint(0, (high - low) // timedelta.resolution))


def _time(micros):
    seconds, fraction = divmod(abs(micros), 10**6)
    return f"{'-' * (micros < 0)}{seconds // 3600:02}:{seconds // 60 % 60:02}:{seconds % 60:02}.{fraction:06}"


def _texts(alphabet, *extremes):
    return ["", alphabet, *extremes], lambda chance: "".join(chance.choices(alphabet, k=chance.randint(1, 9)))


def _document(chance):
    return {"n": chance.randint(-(2**63), 2**64 - 1), "s": [_texts('"\\\n é🙏')[1](chance), None, True]}


# Each type's extremes, and a function that returns a random value.
TYPES = {
    **{
        f"{name}{sign}": _integers(bits, not sign)
        for name, bits in {"TINYINT": 8, "SMALLINT": 16, "MEDIUMINT": 24, "INT": 32, "BIGINT": 64}.items()
        for sign in ("", " UNSIGNED")
    },
    "TINYINT(1)": _integers(8, True),
    "INT(9) ZEROFILL": _integers(32, False),
    "BIT(1)": ([True, False], lambda chance: chance.random() < 0.5),
    "BIT(63)": _integers(63, False),
    "BIT(64)": _integers(64, False),
    "YEAR": ([0, 1901, 2155], lambda chance: chance.randint(1901, 2155)),
    **{f"DECIMAL({digits},{scale})": _decimals(digits, scale) for digits, scale in ((38, 0), (38, 30), (65, 0), (65, 30))},
    "FLOAT": _floats("f", 0.0, 2.0**-149, 2.0**-126, (2 - 2.0**-23) * 2.0**127),
    "DOUBLE": _floats("d", 0.0, 5e-324, sys.float_info.min, sys.float_info.max, 0.3 - 0.2 - 0.1, 1.2345678901234567e-100),
    "DOUBLE(9,2) ZEROFILL": ([0.0, 9999999.75], lambda chance: chance.randint(0, 10**6) / 4),
    "DATE": ([date.min, date.max, date(1582, 10, 10)], lambda chance: date.fromordinal(chance.randint(1, 3_652_059))),
    "DATETIME(6)": _moments(datetime.min, datetime.max),
    "TIMESTAMP(6) NULL": _moments(datetime(1970, 1, 1, 0, 0, 1, 0, UTC), datetime(2038, 1, 19, 3, 14, 7, 999_999, UTC)),
    "TIME(6)": (
        [_time(each) for each in (-3_020_399 * 10**6, 3_020_399 * 10**6, -1, 0)],
        lambda chance: _time(chance.randint(-34 * _DAY_US, 34 * _DAY_US)),
    ),
    "ENUM('2','1','中')": (["2", "1"], lambda chance: chance.choice("21中")),
    f"SET({','.join(map(repr, _MEMBERS))})": (
        ["", ",".join(_MEMBERS)],
        lambda chance: ",".join(each for each in _MEMBERS if chance.random() < 0.5),
    ),
    "CHAR(255)": _texts("a\0é🙏", "🙏" * 255),
    "MEDIUMTEXT": _texts(" \0\t\r\n\\'\"?中\ufffd\U0010ffff", "null", "x" * 2**21),
    "VARCHAR(30) CHARSET latin1": _texts("a é€ÿ"),
    "VARCHAR(30) CHARSET gbk": _texts("a?\\王镕"),
    "VARCHAR(30) CHARSET utf16": _texts("a 中🙏"),
    "BINARY(4)": ([bytes(4), b"\xff   "], lambda chance: chance.randbytes(4)),
    "MEDIUMBLOB": ([b"", bytes(range(256)) * 2**13], lambda chance: chance.randbytes(9)),
    "JSON": ([[], "", 2**64 - 1, -sys.float_info.max, 0.3 - 0.2 - 0.1], _document),
}  # fmt: skip


def rows_of(seed):
    """Return rows with a value of each type. The last row has only NULLs."""
    chance = random.Random(seed)
    columns = [[*extremes, *(make(chance) for _ in range(ROWS))][:ROWS] for extremes, make in TYPES.values()]
    return [*zip(*columns, strict=True), (None,) * len(TYPES)]


def as_parameter(kind, value):
    """Return a value for PyMySQL, in a session whose time zone is UTC."""
    return json.dumps(value) if kind == "JSON" and value is not None else value


def comparable(kind, value):
    """Give equal values one form. It tells -0.0 from 0.0, and the lake has some types as text."""
    if isinstance(value, float) and kind != "JSON":
        return value.hex()
    return Decimal(value) if kind.startswith("DECIMAL") and value is not None else value
