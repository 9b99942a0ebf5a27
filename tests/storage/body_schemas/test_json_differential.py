"""A JSON column has the value that Python's json module reads, or the body has an error."""

import base64
import json
import math
import random
from datetime import UTC, date, datetime, timedelta, timezone
from decimal import Decimal, localcontext
from fractions import Fraction
from zoneinfo import ZoneInfo

import numpy as np
import pytest

from tests.storage.body_schemas.decoders import ERROR, decode_to_dicts, differences, history_of

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("production_engine")]

EPOCH = datetime(1970, 1, 1, tzinfo=UTC)
CHARACTERS = 'a0 "\\/{}[],:-.e?\n\0é测😀\ufffd'


class Number(str):
    """The text of a JSON number."""


def load(text):
    return json.loads(text, parse_int=Number, parse_float=Number, parse_constant=Number)


def number_texts(rng):
    edges = [
        sign * 2**bits + step
        for bits in (7, 8, 15, 24, 31, 53, 63, 64)
        for sign in (1, -1)
        for step in (-1, 0, 1)
    ]
    texts = [*map(str, edges), "0", "-0.0", "0.10", "1e2", "1E+2", "100e-2", "0.005", "0.995", "12345678.90"]
    texts += [
        "99999999.99",
        "99999999.995",
        "9" * 38,
        "9" * 39,
        "9" * 20 + "." + "9" * 18,
        "0." + "0" * 18 + "1",
    ]
    texts += [
        "5e-324",
        "2e-324",
        "1.7976931348623157e308",
        "1.8e308",
        "3.4028235e38",
        "3.5e38",
        "1e-45",
        "1e-46",
    ]
    for _ in range(150):
        whole, fraction = (str(rng.randrange(10 ** rng.randint(1, most))) for most in (22, 20))
        texts.append(
            rng.choice(["", "-"])
            + whole[: rng.randint(1, 22)]
            + rng.choice(["", f".{fraction}", f".{fraction[:2]}00"])
            + rng.choice(["", "", f"e{rng.randint(-25, 25)}"])
        )
    return [*texts, "NaN", "Infinity", "-Infinity"]


def random_text(rng):
    return "".join(rng.choices(CHARACTERS, k=rng.randrange(12)))


def random_document(rng, numbers, depth=3):
    kind = rng.randrange(6 if depth else 4)
    if kind < 4:
        text = json.dumps(random_text(rng), ensure_ascii=rng.random() < 0.5)
        return [rng.choice(numbers), rng.choice(numbers), text, rng.choice(["true", "false", "null"])][kind]
    children = [random_document(rng, numbers, depth - 1) for _ in range(rng.randrange(4))]
    if kind == 4:
        return f"[{' , '.join(children)}]"
    return (
        "{"
        + ",\n".join(f"{json.dumps(f'{n}{random_text(rng)}')} :{child}" for n, child in enumerate(children))
        + "}"
    )


def integer(bits):
    def convert(value):
        is_integer = isinstance(value, Number) and value.lstrip("-").isdigit()
        return int(value) if is_integer and -(2 ** (bits - 1)) <= int(value) < 2 ** (bits - 1) else ERROR

    return convert


def floating(kind):
    def convert(value):
        if not isinstance(value, Number):
            return ERROR
        with np.errstate(all="ignore"):
            nearest = float(kind(value))
        if not Decimal(value).is_finite():
            return nearest
        is_changed_integer = value.lstrip("-").isdigit() and (int(value) != nearest or abs(nearest) >= 2**63)
        return (
            ERROR
            if math.isinf(nearest) or (nearest == 0) != (Decimal(value) == 0) or is_changed_integer
            else nearest
        )

    return convert


def decimal(precision, scale):
    def convert(value):
        if not isinstance(value, Number) or not Decimal(value).is_finite():
            return ERROR
        unscaled = Fraction(Decimal(value)) * 10**scale
        return Decimal(value) if unscaled.denominator == 1 and abs(unscaled) < 10**precision else ERROR

    return convert


ORACLES = {
    "TINYINT": integer(8),
    "SMALLINT": integer(16),
    "INT": integer(32),
    "BIGINT": integer(64),
    "FLOAT": floating(np.float32),
    "DOUBLE": floating(float),
    "DECIMAL(10, 2)": decimal(10, 2),
    "DECIMAL(38, 0)": decimal(38, 0),
    "DECIMAL(38, 18)": decimal(38, 18),
    "BOOLEAN": lambda value: value if isinstance(value, bool) else ERROR,
}


@pytest.mark.parametrize("nested", [False, True])
def test_numbers_and_booleans(spark, nested):
    type_text, value_text = (
        ("MAP<STRING, ARRAY<STRUCT<v: %s>>>", '{"k":[{"v":%s}]}') if nested else ("%s", "%s")
    )
    schema = ", ".join(f"f{n} {type_text % kind}" for n, kind in enumerate(ORACLES))
    bodies, expected = [], []
    for text in [*number_texts(random.Random(1)), "true", "false", '"true"', '""', "[1]", '{"a":1}']:
        for n, oracle in enumerate(ORACLES.values()):
            value = oracle(load(text))
            bodies.append(f'{{"f{n}": {value_text % text}}}')
            expected.append(
                f"f{n}" if value is ERROR else {f"f{n}": {"k": [{"v": value}]} if nested else value}
            )
    with localcontext(prec=80):
        assert (
            differences(bodies, decode_to_dicts(spark, history_of(spark, "json", schema), bodies), expected)
            == []
        )


def test_string_keeps_the_text_of_any_value(spark):
    rng = random.Random(2)
    numbers = number_texts(rng)
    texts = [
        *numbers,
        *(random_document(rng, numbers) for _ in range(500)),
        json.dumps(["a\n", 1.5] * 20_000),
    ]
    bodies = [f'{{"other": {random_document(rng, numbers)}, "text": {text}}}' for text in texts]
    decoded = decode_to_dicts(spark, history_of(spark, "json", "text STRING"), bodies)
    assert [row for row in decoded if isinstance(row, str)] == []

    def tagged(value):
        if isinstance(value, dict):
            return [(name, tagged(each)) for name, each in value.items()]
        return list(map(tagged, value)) if isinstance(value, list) else (type(value), value)

    for text, row in zip(texts, decoded, strict=True):
        found = row["text"] if text.startswith('"') or text == "null" else load(row["text"])
        assert tagged(found) == tagged(load(text))


def test_damaged_bodies_are_rejected_like_python_does(spark):
    rng = random.Random(3)
    bodies = []
    for _ in range(1500):
        text = f'{{"id": 12, "rest": {random_document(rng, ["1", "-2.5e3", "0"])}, "ok": true}}'
        position = rng.randrange(len(text) + 1)
        bodies.append(
            text[:position] + rng.choice(["", *'"\\{}[],:1-.e x']) + text[position + rng.randrange(2) :]
        )

    def expected(body):
        try:
            document = load(body)
        except ValueError:
            return ERROR
        fields = {
            name: ORACLES[kind](document[name])
            for name, kind in [("id", "INT"), ("ok", "BOOLEAN")]
            if name in document
        }
        return ERROR if ERROR in fields.values() else fields

    decoded = decode_to_dicts(spark, history_of(spark, "json", "id INT, ok BOOLEAN"), bodies)
    assert differences(bodies, decoded, map(expected, bodies)) == []


def test_times_and_bytes(spark):
    rng = random.Random(4)
    first, last = datetime(1, 1, 5), datetime(9999, 12, 30, 23, 59, 59, 999999)
    times = [first, last, datetime(1582, 10, 10), datetime(1969, 12, 31, 23, 59, 59, 999999)]
    times += [first + timedelta(microseconds=rng.randrange(315_000_000_000 * 10**6)) for _ in range(200)]
    cases = []
    for local in times:
        zoned = local.replace(tzinfo=timezone(timedelta(minutes=15 * rng.randint(-48, 56))))
        seconds = Decimal((zoned - EPOCH) // timedelta(microseconds=1)).scaleb(-6)
        content = rng.randbytes(rng.randrange(8))
        cases += [
            (json.dumps({"at": zoned.isoformat()}), {"at": zoned}),
            (
                json.dumps({"at": zoned.isoformat(timespec="minutes")}),
                {"at": zoned.replace(second=0, microsecond=0)},
            ),
            (json.dumps({"at": str(local)}), {"at": local.replace(tzinfo=UTC)}),
            (f'{{"at": {seconds}}}', {"at": zoned}),
            (json.dumps({"local": local.isoformat()}), {"local": local}),
            (json.dumps({"day": local.date().isoformat()}), {"day": local.date()}),
            (json.dumps({"raw": base64.b64encode(content).decode()}), {"raw": content}),
        ]
    cases += [(json.dumps({"day": str(day)}), {"day": day}) for day in (date.min, date.max)]
    bodies, expected = zip(*cases, strict=True)
    history = history_of(
        spark, "json", "at TIMESTAMP, local TIMESTAMP_NTZ, day DATE, raw BINARY", time_zone="UTC"
    )
    assert differences(bodies, decode_to_dicts(spark, history, bodies), expected) == []


@pytest.mark.parametrize("zone", ["Europe/Berlin", "Australia/Lord_Howe"])
def test_local_times_follow_the_zone_or_are_ambiguous(spark, zone):
    changes = [datetime(2025, 3, 30), datetime(2025, 4, 6), datetime(2025, 10, 5), datetime(2025, 10, 26)]
    times = [day + timedelta(minutes=15 * step) for day in changes for step in range(-96, 96)]

    def expected(local):
        first, second = (local.replace(tzinfo=ZoneInfo(zone), fold=fold).astimezone(UTC) for fold in (0, 1))
        return {"at": first} if first == second else "skips or repeats"

    bodies = [json.dumps({"at": str(local)}) for local in times]
    decoded = decode_to_dicts(spark, history_of(spark, "json", "at TIMESTAMP", time_zone=zone), bodies)
    assert differences(bodies, decoded, map(expected, times)) == []


def test_widening_keeps_values(spark):
    widenings = [
        ("TINYINT", "SMALLINT"),
        ("INT", "BIGINT"),
        ("INT", "DOUBLE"),
        ("BIGINT", "DECIMAL(38, 18)"),
        ("DECIMAL(10, 2)", "DECIMAL(38, 18)"),
        ("BIGINT", "DOUBLE"),
    ]
    old, new = (", ".join(f"f{n} {pair[side]}" for n, pair in enumerate(widenings)) for side in (0, 1))
    history = history_of(spark, "json", old, f"added STRING, {new}")
    cases = [
        (f'{{"f{n}": {text}}}', f"f{n}", value, after == "DOUBLE" and float(value) != value)
        for text in number_texts(random.Random(5))
        for n, (before, after) in enumerate(widenings)
        if (value := ORACLES[before](load(text))) is not ERROR and value != -(2**63)
    ]
    decoded = decode_to_dicts(spark, history, [body for body, *_ in cases])
    for (body, name, value, is_rounded), row in zip(cases, decoded, strict=True):
        assert "round" in row if is_rounded else row[name] == value, body
