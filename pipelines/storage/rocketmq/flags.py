"""The constant fields of a record, and the bits of its sys_flag (docs/rocketmq/store.md 1.6)."""

# The magic number of a record whose topic has at most 127 bytes, and the bits that it keeps of its body's CRC.
MESSAGE_V1, CRC_BITS = 0xDAA320A7, 0x7FFF_FFFF

COMPRESSED = 0x1
# Set on messages of a topic whose filter type is MULTI_TAG.
MULTI_TAGS = 0x2

# The transaction type; a plain message has neither of the two bits.
TRANSACTION_BITS = 0xC
PLAIN, PREPARED, COMMITTED, ROLLED_BACK = 0x0, 0x4, 0x8, 0xC

BORN_HOST_IPV6, STORE_HOST_IPV6 = 0x10, 0x20
# The body is a batch of messages, which a client splits.
NEEDS_UNWRAPPING = 0x40
INNER_BATCH = 0x80

COMPRESSION_BITS = 0x700
LZ4, ZSTD, ZLIB = 0x100, 0x200, 0x300
