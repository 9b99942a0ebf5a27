"""Encode and decode the frames of the remoting protocol.

A frame is a 4-byte length of the rest, one byte of header type, a 3-byte header length, the header and the body.
"""

import json
import struct
from collections.abc import Mapping
from typing import NamedTuple

from commitlake.pipelines.brokers.remoting.errors import RemotingError, invalid_reply

PREFIX_BYTES = 8
# Four times RocketMQ's own default limit, which operators raise together with maxMessageSize.
MAX_FRAME_BYTES = 64 * 1024**2
# The protocol version of RocketMQ 5.3.3. Name servers choose the JSON dialect of a route by it.
VERSION = 479

_JSON, _BINARY = 0, 1
_REPLY_FLAG, _ONE_WAY_FLAG = 1, 2
_TWO_INTS = struct.Struct(">II")
# Code, language, version, opaque, flag and remark length.
_BINARY_START = struct.Struct(">hBhiiI")
_ENCODER = json.JSONEncoder(separators=(",", ":"))
# Like RocketMQ's parser, it allows raw control characters in a string.
_DECODER = json.JSONDecoder(strict=False)
# The type, flags and stream of the SETTINGS frame with which an HTTP/2 server starts.
_HTTP2_SETTINGS = b"\x04\0\0\0\0"


class Frame(NamedTuple):
    """A request or reply. A reply repeats the `opaque` number of its request, and a one-way request gets none."""

    code: int
    opaque: int
    is_reply: bool
    remark: str
    fields: Mapping[str, str]
    body: bytes
    is_one_way: bool = False


def encode_request(
    code: int, opaque: int, fields: Mapping[str, str], body: bytes = b"", *, is_one_way: bool = False
) -> bytes:
    """Serialize a request with a JSON header."""
    flag = _ONE_WAY_FLAG if is_one_way else 0
    header = {"code": code, "language": "PYTHON", "version": VERSION, "opaque": opaque, "flag": flag}
    return _encode(header | {"extFields": fields}, body)


def encode_reply(
    code: int,
    opaque: int,
    fields: Mapping[str, object] | None = None,
    body: bytes = b"",
    remark: str | None = None,
) -> bytes:
    """Serialize a reply with a JSON header."""
    header = {"code": code, "opaque": opaque, "flag": _REPLY_FLAG, "remark": remark}
    return _encode(header | {"extFields": {name: str(value) for name, value in (fields or {}).items()}}, body)


def _encode(header: Mapping[str, object], body: bytes) -> bytes:
    encoded = _ENCODER.encode(header).encode()
    return b"".join((_TWO_INTS.pack(4 + len(encoded) + len(body), len(encoded)), encoded, body))


def frame_lengths(prefix: bytes) -> tuple[int, int]:
    """Return the lengths of a frame's header and body from its first PREFIX_BYTES, before anything is allocated."""
    if prefix[3:] == _HTTP2_SETTINGS:
        raise RemotingError(
            "The port speaks gRPC; expected the remoting protocol. Use a name server (port 9876 by default) or the "
            "proxy's remoting port (8080).",
            code="ROCKETMQ_GRPC_PORT",
        )
    length, typed_length = _TWO_INTS.unpack(prefix)
    header_bytes = typed_length & 0xFFFFFF
    if prefix[4] not in (_JSON, _BINARY) or not 0 < header_bytes <= length - 4:
        raise invalid_reply(f"the reply starts with {prefix!r}")
    if length > MAX_FRAME_BYTES:
        raise invalid_reply(f"the reply has {length:,} bytes, above the limit of {MAX_FRAME_BYTES:,}")
    return header_bytes, length - 4 - header_bytes


def decode_frame(prefix: bytes, header: bytes, body: bytes) -> Frame:
    """Parse a frame that was split by `frame_lengths`."""
    try:
        return (_json_frame if prefix[4] == _JSON else _binary_frame)(header, body)
    except ValueError, RecursionError, struct.error:
        raise invalid_reply("the reply has a malformed header") from None


def _json_frame(header: bytes, body: bytes) -> Frame:
    parsed = _DECODER.decode(header.decode(errors="replace"))
    if not isinstance(parsed, dict):
        raise ValueError
    # .NET's client leaves out a number that is 0.
    code, opaque, flag = parsed.get("code"), parsed.get("opaque", 0), parsed.get("flag", 0)
    remark, fields = parsed.get("remark") or "", parsed.get("extFields") or {}
    if not (
        type(code) is int
        and type(opaque) is type(flag) is int
        and type(remark) is str
        and type(fields) is dict
    ):
        raise ValueError
    return Frame(code, opaque, bool(flag & _REPLY_FLAG), remark, fields, body, bool(flag & _ONE_WAY_FLAG))


def _binary_frame(header: bytes, body: bytes) -> Frame:
    """Parse the header of a server that is configured with rocketmq.serialize.type=ROCKETMQ."""
    code, _, _, opaque, flag, remark_bytes = _BINARY_START.unpack_from(header)
    cursor = _BINARY_START.size

    def take(count: int) -> bytes:
        nonlocal cursor
        cursor += count
        if cursor > len(header):
            raise ValueError
        return header[cursor - count : cursor]

    remark, fields = take(remark_bytes).decode(errors="replace"), {}
    end = int.from_bytes(take(4)) + cursor
    while cursor < end:
        name = take(int.from_bytes(take(2))).decode(errors="replace")
        fields[name] = take(int.from_bytes(take(4))).decode(errors="replace")
    return Frame(code, opaque, bool(flag & _REPLY_FLAG), remark, fields, body, bool(flag & _ONE_WAY_FLAG))
