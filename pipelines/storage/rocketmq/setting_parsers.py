"""Parse the text of setting values. Each parser raises ValueError with a description of the expected format."""

import difflib
import ipaddress
import re
import zoneinfo
from collections.abc import Callable
from functools import cache

INT_MAX = 2**31 - 1
# Keeps due times within the calendar and within 64 bits.
LONGEST_WAIT_MS = 10_000 * 366 * 86_400_000
UNIT_MS = {"s": 1_000, "m": 60_000, "h": 3_600_000, "d": 86_400_000}


def whole_number(at_least: int, at_most: int = INT_MAX) -> Callable[[str], int]:
    """Return a parser for Java-style integers from `at_least` to `at_most`, inclusive."""

    def parse(text: str) -> int:
        expected = f"a whole number from {at_least} to {at_most}"
        if not re.fullmatch(r"[+-]?[0-9]+", text.strip()):
            raise ValueError(expected)
        number = int(text)
        if not at_least <= number <= at_most:
            raise ValueError(expected)
        return number

    return parse


def decimal_number(at_least: float, at_most: float) -> Callable[[str], float]:
    """Return a parser for numbers from `at_least` to `at_most`, inclusive, with an optional decimal point."""

    def parse(text: str) -> float:
        if (
            not re.fullmatch(r"[0-9]+(\.[0-9]+)?|\.[0-9]+", text.strip())
            or not at_least <= float(text) <= at_most
        ):
            raise ValueError(f"a number from {at_least:g} to {at_most:g}, with a point for a fraction")
        return float(text)

    return parse


def one_of(*words: str) -> Callable[[str], str]:
    def parse(text: str) -> str:
        if text.strip() not in words:
            raise ValueError(f"one of {', '.join(words)}")
        return text.strip()

    return parse


def true_or_false(text: str) -> bool:
    # Java reads anything but "true" as false, which would hide a typo.
    if text.strip().lower() not in ("true", "false"):
        raise ValueError("true or false")
    return text.strip().lower() == "true"


def words(text: str) -> str:
    if not text.strip():
        raise ValueError("a non-empty value")
    return text.strip()


def hours_of_day(text: str) -> str:
    """Validate a list of hours of the day, such as `04` or `04;16`."""
    if not all(re.fullmatch(r"[01]?[0-9]|2[0-3]", hour) for hour in text.strip().split(";")):
        raise ValueError('hours from 00 to 23 separated by ";"')
    return text.strip()


def topic_hours(text: str) -> dict[str, int]:
    """Parse retention hours per topic. Raises ValueError for invalid text.

    >>> topic_hours("orders:8760;%RETRY%shipping:720"), topic_hours("")
    ({'orders': 8760, '%RETRY%shipping': 720}, {})
    """
    hours = {}
    for entry in text.strip().split(";") if text.strip() else ():
        topic_and_hours = re.fullmatch(r"\s*([%|A-Za-z0-9_-]+):([0-9]{1,8})\s*", entry)
        if not topic_and_hours:
            raise ValueError(f'TOPIC:HOURS entries separated by ";", found "{entry}"')
        hours[topic_and_hours[1]] = int(topic_and_hours[2])
    return hours


def topic_hours_list(text: str) -> str:
    topic_hours(text)
    return text


def delay_levels_ms(text: str) -> tuple[int, ...]:
    """Parse the delay of each level, in milliseconds. Raises ValueError for text that a broker rejects.

    >>> delay_levels_ms("1s 5s 1m")
    (1000, 5000, 60000)
    """
    levels = []
    for number, token in enumerate(text.rstrip(" ").split(" "), start=1):
        amount = re.fullmatch(r"([+-]?[0-9]+)([smhd])", token)
        if not amount:
            raise ValueError(
                f'whole numbers with a unit s, m, h or d, one space between them; level {number} is "{token}"'
            )
        wait_ms = int(amount[1]) * UNIT_MS[amount[2]]
        if abs(wait_ms) > LONGEST_WAIT_MS:
            raise ValueError(f'waits of at most 10,000 years; level {number} is "{token}"')
        levels.append(wait_ms)
    return tuple(levels)


def delay_level_list(text: str) -> str:
    delay_levels_ms(text)
    return text


def timer_precision_ms(text: str) -> int:
    """Parse a timer slot length. Like RocketMQ, round down to 100, 200, 500 or 1000 ms, with a minimum of 100."""
    requested = whole_number(1)(text)
    return max((known for known in (100, 200, 500, 1000) if known <= requested), default=100)


def host(text: str) -> str:
    """Normalize `ip:port` or `[ipv6]:port`. Raises ValueError for a host name, because records store addresses.

    >>> host("10.0.0.1:10911"), host("[2001:db8:0::1]:10911")
    ('10.0.0.1:10911', '[2001:db8::1]:10911')
    """
    expected = "an address and a port, 10.0.0.1:10911 or [2001:db8::1]:10911"
    address, colon, port = text.strip().rpartition(":")
    if not colon:
        raise ValueError(expected)
    is_bracketed = address.startswith("[") and address.endswith("]")
    try:
        ip = ipaddress.ip_address(address[1:-1] if is_bracketed else address)
        whole_number(0, 65_535)(port)
    except ValueError:
        raise ValueError(expected) from None
    if (ip.version == 6) != is_bracketed:
        raise ValueError(expected)
    return f"[{ip}]:{int(port)}" if is_bracketed else f"{ip}:{int(port)}"


def time_zone(text: str) -> str:
    """Validate a Java ZoneId: a name such as `Europe/Berlin`, or a UTC offset such as `+02:00`."""
    name = text.strip()
    offset = re.fullmatch(r"[+-]([0-9]{2}):([0-5][0-9])", name)
    if offset and int(offset[1]) * 60 + int(offset[2]) <= 18 * 60:
        return name
    if name not in (known := _zone_names()):
        near = difflib.get_close_matches(name, known, n=1, cutoff=0.5)
        hint = f"; did you mean {near[0]}?" if near else ""
        raise ValueError(f"a time zone like Europe/Berlin, UTC or +02:00{hint}")
    return name


@cache
def _zone_names() -> frozenset[str]:
    # These files of the system's time zone database are not zones.
    return frozenset(zoneinfo.available_timezones() - {"Factory", "localtime"})
