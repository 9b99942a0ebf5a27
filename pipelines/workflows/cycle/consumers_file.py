"""Read the TOML file that lists the consumer groups of `run_cycle`."""

import difflib
import re
import tomllib
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from datetime import datetime
from itertools import combinations
from pathlib import Path
from typing import Any

from commitlake.pipelines.engine.plugins.names import modules_from
from commitlake.pipelines.errors import BadInput, with_period
from commitlake.pipelines.messaging.consume.arguments import ConsumerArguments

_TEXT, _INTEGER, _NUMBER, _FLAG = (str,), (int,), (int, float), (bool,)
_RATES = ("max_rate", "max_rate_per_key")
# The types that each key accepts. A key is the option of `consume`, with underscores.
KEYS: Mapping[str, tuple[type, ...]] = {
    "listener": _TEXT,
    "topic": _TEXT,
    "filter": _TEXT,
    "filter_type": _TEXT,
    "from": _TEXT,
    "timestamp": (str, int, datetime),
    "read_from": _TEXT,
    "max_messages": _INTEGER,
    "max_bytes": _INTEGER,
    "max_seconds": _NUMBER,
    "max_rate": _NUMBER,
    "fair_by": _TEXT,
    "max_rate_per_key": _NUMBER,
    "max_age": _TEXT,
    "newest_only": _FLAG,
    "batch_size": _INTEGER,
    "consume_threads": _INTEGER,
    "orderly": _FLAG,
    "consume_timeout": _NUMBER,
    "max_reconsume_times": _INTEGER,
    "retry_delays": (list, str),
    "suspend_current_queue_time_millis": _INTEGER,
    "hook": _TEXT,
    "trace": _FLAG,
    "model": _TEXT,
    "client_id": _TEXT,
    "clients": (str, list),
    "rebalance": _FLAG,
    "strategy": _TEXT,
    "rooms": (str, list, dict),
    "config": (str, dict),
    "offsets_file": _TEXT,
    "replica": _TEXT,
}
_PATHS = ("config", "offsets_file")
_TYPE_NAMES = {
    str: "text in quotes",
    int: "an integer",
    float: "a decimal number",
    bool: "true or false",
    list: "a list of texts in quotes",
    dict: "a table",
    datetime: "a time",
}
_EXAMPLE = 'a table such as [groups.shipping], with topic = "orders" and listener = "shipping:listen"'
# Quoted text matches first and is kept.
_QUOTED_OR_OPTION = re.compile(r"""`[^`]*`|(?<!\w)'[^'\n]*'|(?<![\w/-])--([a-z]+(?:-[a-z]+)*)""")


class ListedConsumer(ConsumerArguments):
    """A table of the file. It is the consumer's whole configuration, so deleting its filter removes the stored one."""

    omission_removes_filter = True


@dataclass(frozen=True)
class ConsumersFile:
    """The consumers that a file lists. A group has several if its topics have different listeners."""

    path: Path
    consumers: tuple[ConsumerArguments, ...]

    @classmethod
    def read(cls, path: str) -> ConsumersFile:
        """Parse a local file. Raises BadInput, which names the group and the key, if it is invalid."""
        file = Path(path)
        try:
            document = tomllib.loads(file.read_text(encoding="utf-8-sig"))
        except (OSError, UnicodeDecodeError) as failure:
            raise _invalid(file, f"Expected a local file in UTF-8. {with_period(failure)}") from failure
        except tomllib.TOMLDecodeError as failure:
            advice = (
                " To give a group several listeners, begin each table with [[groups.NAME]]."
                if "twice" in str(failure)
                else ""
            )
            raise _invalid(file, f"This is not valid TOML: {with_period(failure)}{advice}") from failure
        groups = document.pop("groups", None)
        if document or not isinstance(groups, dict) or not groups:
            found = f"the key {next(iter(document))!r}" if document else "no groups"
            raise _invalid(file, f"Found {found}; expected {_EXAMPLE}.")
        consumers = tuple(
            _parse(file, group, table)
            for group, tables in groups.items()
            for table in (tables if isinstance(tables, list) and tables else [tables])
        )
        _expect_distinct(file, consumers)
        return cls(file, consumers)

    @contextmanager
    def checking(self, group: str) -> Iterator[None]:
        """Within the block, modules beside the file can be imported, and BadInput names the group and the file's keys."""
        try:
            with modules_from(str(self.path.absolute().parent)):
                yield
        except BadInput as failure:
            text = _QUOTED_OR_OPTION.sub(_as_key, str(failure))
            raise BadInput(f"{self.path}, group {group}: {text}", code=failure.code) from failure


def _as_key(found: re.Match[str]) -> str:
    key = (found[1] or "").replace("-", "_")
    return key if key in KEYS else found[0]


def _parse(file: Path, group: str, table: object) -> ConsumerArguments:
    if not isinstance(table, dict):
        raise _invalid(file, f"Found the value {table!r}; expected {_EXAMPLE}.", group)
    values: dict[str, Any] = {}
    for written, value in table.items():
        key = written.replace("-", "_").rstrip("_")
        if key not in KEYS:
            nearest = difflib.get_close_matches(key, KEYS, n=1)
            hint = f"did you mean {nearest[0]}?" if nearest else f"expected some of {', '.join(KEYS)}."
            raise _invalid(file, f"There is no key {written!r}; {hint}", group)
        if key in values:
            raise _invalid(file, f"The key {key} is given twice.", group)
        if type(value) not in KEYS[key] or (isinstance(value, list) and {*map(type, value)} - {str}):
            expected = " or ".join(_TYPE_NAMES[each] for each in KEYS[key])
            raise _invalid(file, f"The key {written} is {value!r}; expected {expected}.", group)
        values[key] = file.absolute().parent / value if key in _PATHS and isinstance(value, str) else value
    if "listener" not in values:
        raise _invalid(file, 'The key listener is missing; expected listener = "MODULE:NAME".', group)
    return ListedConsumer(group=group, from_=values.pop("from", None), **values)


def _expect_distinct(file: Path, consumers: tuple[ConsumerArguments, ...]) -> None:
    for one, other in combinations(consumers, 2):
        shares_topic = one.topic == other.topic or None in (one.topic, other.topic)
        are_other_clients = one.client_id != other.client_id and None not in (one.client_id, other.client_id)
        if one.group == other.group and shares_topic and not are_other_clients:
            raise _invalid(
                file,
                "Two tables read the same topic, so only one listener would get its messages. Give each a different "
                "topic, or use two groups.",
                one.group,
            )
        rates = [key for key in _RATES if (getattr(one, key), getattr(other, key)) != (None, None)]
        if one.group == other.group and not shares_topic and rates:
            raise _invalid(
                file,
                f"The key {rates[0]} limits the whole group, but two tables read different topics. Use two groups and "
                "divide the rate between them, or one table without a topic, which reads all subscriptions.",
                one.group,
            )


def _invalid(file: Path, text: str, group: str | None = None) -> BadInput:
    where = file if group is None else f"{file}, group {group}"
    return BadInput(f"{where}: {text}", code="INVALID_CONSUMERS_FILE")
