"""The limits of a gateway. Together they keep its memory under 300 MB, whatever its clients do."""

from dataclasses import dataclass

KIB, MIB = 1024, 1024**2

# A frame's header, and the body of any request but a send. Properties of 32,767 bytes fit even if JSON escapes them all.
MAX_HEADER_BYTES = 256 * KIB
# The body of a send, whatever maxMessageSize says. In Base64 it stays below the longest string that Spark parses.
MAX_BODY_BYTES = 14 * MIB
# A batch as JSON. With the sends that share its file, it stays below the limit of an inbox file.
MAX_LINES_BYTES = 24 * MIB
# Requests are flushed and answered once they reach this size or number, even if more have arrived.
FLUSH_BYTES, FLUSH_REQUESTS = 2 * MIB, 1_000
# Each connection may buffer this much. A larger frame must first get its size from RECEIVING_BYTES.
CONNECTION_BYTES, RECEIVING_BYTES = 32 * KIB, 48 * MIB
PROGRESS_BYTES = 16 * KIB
# The replies and checks that all clients together may leave unread.
UNSENT_BYTES = 32 * MIB
# A producer group's name may be as long as RocketMQ 4's Java client allows.
MAX_GROUPS_PER_CONNECTION, MAX_GROUP_BYTES = 128, 255
# The topics whose last route is remembered, and the part of its unique key that an open transaction keeps for warnings.
MAX_ROUTED_TOPICS, SHOWN_KEY_CHARS = 10_000, 128


@dataclass(frozen=True)
class GatewayLimits:
    """The limits that an operator or a test can change.

    Attributes:
        idle_seconds: How long a connection may go without a complete frame. Clients send a heartbeat every 30 seconds.
        frame_seconds: How long a frame may hold its share of RECEIVING_BYTES.
        stall_seconds: While other frames wait for memory, how long that frame may take for each PROGRESS_BYTES.
    """

    inbox_bytes: int = 4096 * MIB
    free_bytes: int = 256 * MIB
    connections: int = 1_000
    open_transactions: int = 10_000
    idle_seconds: float = 120
    frame_seconds: float = 30
    stall_seconds: float = 1
