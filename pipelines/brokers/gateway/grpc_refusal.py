"""Just enough HTTP/2 to fail a gRPC client's first call with a reason. After a mere GOAWAY, it would reconnect forever."""

NO_GRPC = "the commitlake gateway does not speak gRPC; use RocketMQ's remoting client (rocketmq-client)"
PREFACE = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n"
_HEADERS, _SETTINGS, _FRAME_START_BYTES = 1, 4, 9
_ENDS_STREAM_AND_HEADERS = 0x5
# Status 12 is UNIMPLEMENTED.
_TRAILERS = {
    ":status": "200",
    "content-type": "application/grpc",
    "grpc-status": "12",
    "grpc-message": NO_GRPC,
}


def _frame(kind: int, flags: int, stream: bytes, payload: bytes = b"") -> bytes:
    return len(payload).to_bytes(3) + bytes([kind, flags]) + stream + payload


# The server's settings, and the acknowledgement of the client's.
GREETING = _frame(_SETTINGS, 0, bytes(4)) + _frame(_SETTINGS, 1, bytes(4))


def refusal_of_call(received: bytes) -> bytes | None:
    """Return the answer to the first call in all that a client has sent, or None if it has not made one yet."""
    at = len(PREFACE)
    while len(start := received[at : at + _FRAME_START_BYTES]) == _FRAME_START_BYTES:
        if start[3] == _HEADERS:
            literals = (f"\0{len(name):c}{name}{len(value):c}{value}" for name, value in _TRAILERS.items())
            return _frame(_HEADERS, _ENDS_STREAM_AND_HEADERS, start[5:], "".join(literals).encode())
        at += _FRAME_START_BYTES + int.from_bytes(start[:3])
    return None
