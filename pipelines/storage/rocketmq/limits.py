"""Limits on a message's properties and times. A producer checks them too, so this module must not import Spark."""

from collections.abc import Mapping

# Maximum size of a properties string in bytes, because its length is stored as a signed short.
LONGEST = 32_767

# Names that MessageConst reserves (docs/rocketmq/store.md 1.9), except those that an input may set as properties.
RESERVED_PROPERTIES = (
    "KEYS", "TAGS", "WAIT", "DELAY", "RETRY_TOPIC", "REAL_TOPIC", "REAL_QID", "TRAN_MSG", "PGROUP", "MIN_OFFSET",
    "MAX_OFFSET", "BUYER_ID", "ORIGIN_MESSAGE_ID", "TRANSFER_FLAG", "CORRECTION_FLAG", "MQ2_FLAG", "RECONSUME_TIME",
    "MAX_RECONSUME_TIMES", "CONSUME_START_TIME", "MSG_REGION", "TRACE_ON", "EXTEND_UNIQ_INFO", "DUP_INFO",
    "TRAN_PREPARED_QUEUE_OFFSET", "INSTANCE_ID", "CORRELATION_ID", "REPLY_TO_CLIENT", "TTL", "ARRIVE_TIME",
    "PUSH_REPLY_TIME", "CLUSTER", "MSG_TYPE", "POP_CK", "POP_CK_OFFSET", "1ST_POP_TIME", "INNER_MULTI_QUEUE_OFFSET",
    "TIMER_DELAY_SEC", "TIMER_DELAY_MS", "TIMER_DELIVER_MS", "TIMER_OUT_MS", "TIMER_ENQUEUE_MS", "TIMER_DEQUEUE_MS",
    "TIMER_ROLL_TIMES", "TIMER_DELAY_LEVEL", "__BORNHOST", "BORN_TIMESTAMP", "DLQ_ORIGIN_TOPIC",
    "DLQ_ORIGIN_MESSAGE_ID", "__CRC32#", "TIMING-LIST",
)  # fmt: skip

# Marks a half message that the gateway has given up asking about. A put stores it as discarded.
DISCARDED_BY = "COMMITLAKE_DISCARDED_BY"
# Limits a cancellation by key to the message that was sent for this time, in epoch milliseconds. A recall's handle has it.
RECALLED_DUE_MS = "COMMITLAKE_RECALLED_DUE_MS"

# Headroom for a delayed message, which must still fit a segment when it is delivered. Delivery restores its real topic (up
# to 255 bytes) and adds a few short properties.
DELIVERY_HEADROOM_BYTES = 512

# A put accepts times in the years 1970 to 9999, in epoch milliseconds.
FIRST_MS, LAST_MS = 0, 253_402_300_799_999

# Times and delays are clamped to this magnitude, so that a thousand of them can be added within 64 bits.
FARTHEST_MS = 2**53

# The longest time for which a listener can hold its group.
MAX_HOLD_MS = 86_400_000

# The longest error text that is kept for a failed message.
ERROR_CHARS = 2_000


def join_properties(properties: Mapping[str, object]) -> str:
    """Serialize properties as RocketMQ stores them. LONGEST limits the result's size in UTF-8."""
    return "".join([f"{name}\x01{value}\x02" for name, value in properties.items()])
