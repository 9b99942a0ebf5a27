"""Read the fields of a request as leniently as a broker does. Each function raises Refusal if they are malformed."""

import json
import re
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

from commitlake.pipelines.brokers.gateway.protocol import ILLEGAL, Refusal
from commitlake.pipelines.brokers.remoting.frames import Frame
from commitlake.pipelines.storage.rocketmq.flags import COMMITTED, PLAIN, PREPARED, ROLLED_BACK

_INTEGER = re.compile(r"-?[0-9]{1,19}")
_LONG_MAX = 2**63 - 1


def malformed(reason: object) -> Refusal:
    return Refusal(ILLEGAL, f"the request is malformed: {reason}")


def required(fields: Mapping[str, str], name: str) -> str:
    if name not in fields:
        raise malformed(f"it has no {name}")
    return fields[name]


def integer(text: str, name: str, least: int = -_LONG_MAX - 1, most: int = _LONG_MAX) -> int:
    """Parse a number more strictly than `int`, which accepts spellings that the store does not."""
    if not (_INTEGER.fullmatch(text) and least <= (value := int(text)) <= most):
        raise Refusal(ILLEGAL, f"{name} is {text[:40]!r}; expected a whole number from {least} to {most}")
    return value


def is_true(text: str | None) -> bool:
    """Parse a boolean field. .NET's client sends `True`, and the C++ client `1`."""
    return text is not None and text.lower() in ("true", "1")


@dataclass(frozen=True)
class EndRequest:
    """A producer's report on a local transaction.

    Attributes:
        outcome: COMMITTED, ROLLED_BACK, or None if it is unknown.
        number: The transaction's number, or None if the request has no usable offset.
        is_answer: Whether it answers a check, and the producer's checker has not failed.
    """

    group: str
    outcome: int | None
    number: int | None
    transaction_id: str
    unique_key: str
    is_answer: bool

    @classmethod
    def of(cls, request: Frame) -> EndRequest:
        fields = request.fields
        state = integer(required(fields, "commitOrRollback"), "commitOrRollback")
        if state not in (PLAIN, PREPARED, COMMITTED, ROLLED_BACK):
            raise malformed(f"commitOrRollback is {state}; expected {COMMITTED}, {ROLLED_BACK} or {PLAIN}")
        # Both offsets are the number. .NET's client leaves the first one 0.
        offsets = [
            integer(fields.get(name, "0"), name) for name in ("commitLogOffset", "tranStateTableOffset")
        ]
        return cls(
            required(fields, "producerGroup"),
            state if state in (COMMITTED, ROLLED_BACK) else None,
            next((offset for offset in offsets if offset > 0), None),
            fields.get("transactionId", ""),
            fields.get("msgId", ""),
            # Java's client reports its checker's exception as UNKNOWN, with a remark.
            is_true(fields.get("fromTransactionCheck")) and "exception" not in request.remark.lower(),
        )


@dataclass(frozen=True)
class Heartbeat:
    """The groups of a client.

    >>> Heartbeat.of(b'{"ProducerDataSet": [{"GroupName": "shop"}], "ConsumerDataSet": []}')
    Heartbeat(producer_groups=['shop'], has_consumers=False)
    """

    producer_groups: list[str]
    has_consumers: bool

    @classmethod
    def of(cls, body: bytes) -> Heartbeat:
        try:
            parsed = _members(json.loads(body.decode(errors="replace"), strict=False))
        except ValueError, RecursionError:
            raise malformed("its body is not JSON") from None
        producers = parsed.get("producerdataset") or []
        if not isinstance(producers, list):
            raise malformed("producerDataSet is not a list")
        names = [_members(producer).get("groupname") for producer in producers]
        return cls([name for name in names if isinstance(name, str)], bool(parsed.get("consumerdataset")))


def _members(value: object) -> dict[str, Any]:
    """Return a JSON object with its names in lower case, because a broker's parser ignores their case."""
    if not isinstance(value, dict):
        raise malformed(f"its body has a value of type {type(value).__name__}; expected a JSON object")
    return {name.lower(): member for name, member in value.items()}
