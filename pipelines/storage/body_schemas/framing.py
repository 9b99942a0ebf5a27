"""Generate SQL that reads the header which a schema registry's serializer puts before each body.

Confluent writes a zero byte and a 4-byte schema id. RocketMQ writes an 8-byte record id; its Avro serializer encodes the id
as Avro `bytes`, so the length 8 (0x10) precedes it. Both ids are big-endian.
"""

from dataclasses import dataclass

from commitlake.pipelines.storage.body_schemas.options import BodyFormat, Framing
from commitlake.pipelines.storage.body_schemas.versions import SchemaHistory


@dataclass(frozen=True)
class Header:
    """The layout of a header.

    Attributes:
        id_offset: Position of the id, which ends the header.
        valid: A regular expression for the first bytes of every framed body, in upper-case hex.
        typical: A narrower one that recognizes the header in a body whose framing is unknown.
    """

    id_offset: int
    size_bytes: int
    valid: str
    typical: str

    def matches_sql(self, body: str, pattern: str) -> str:
        """Return SQL that tests the start of `body` against `valid` or `typical`."""
        return f"hex(substring({body}, 1, {self.size_bytes + 1})) RLIKE '^{pattern}'"

    def id_sql(self, body: str) -> str:
        """Return SQL for the header's id, as a string of digits."""
        return (
            f"conv(hex(substring({body}, {self.id_offset + 1}, {self.size_bytes - self.id_offset})), 16, 10)"
        )

    def content_sql(self, body: str) -> str:
        """Return SQL for the bytes after the header."""
        return f"substring({body}, {self.size_bytes + 1})"


_CONFLUENT = Header(1, 5, "00.{8}", "0000(?!0{6}).{8}")
# The low 14 bits of RocketMQ's id are the schema's version, which is typically 1 to 255.
_ROCKETMQ_ID = "[0-7].{11}[048C]0(?!00).."
_HEADERS: dict[str, dict[str, Header]] = {
    BodyFormat.json: {
        Framing.confluent: _CONFLUENT,
        Framing.rocketmq: Header(0, 8, "(?!7B).{16}7B", f"{_ROCKETMQ_ID}7B"),
    },
    BodyFormat.avro: {
        Framing.confluent: _CONFLUENT,
        Framing.rocketmq: Header(1, 9, "10.{16}", f"10{_ROCKETMQ_ID}."),
    },
    BodyFormat.protobuf: {Framing.confluent: _CONFLUENT},
}
REGISTRY_NAMES: dict[str, str] = {Framing.confluent: "Confluent", Framing.rocketmq: "RocketMQ"}


def headers_of(format: str) -> dict[str, Header]:
    """Return the headers that can precede a body of this format, by framing."""
    return _HEADERS[format]


def unexpected_header_sql(format: str, body: str) -> str:
    """Return SQL for an error that names the header with which an undecodable `body` seems to start, or NULL."""
    name = "JSON" if format == BodyFormat.json else format.title()
    branches = " ".join(
        f"WHEN {header.matches_sql(body, header.typical)} THEN concat('the body does not match the {name} schema and "
        f"seems to start with a {REGISTRY_NAMES[framing]} schema registry header, which needs --framing {framing} "
        f"--registry-id ', {header.id_sql(body)})"
        for framing, header in headers_of(format).items()
    )
    return f"CASE {branches} END"


def unknown_id_sql(history: SchemaHistory, registry_id: str) -> str:
    """Return SQL that is true if no version applies to the id. A version without an id applies to every other id."""
    ids = [version.options.registry_id for version in history]
    return "false" if None in ids else f"{registry_id} NOT IN ({', '.join(repr(str(each)) for each in ids)})"
