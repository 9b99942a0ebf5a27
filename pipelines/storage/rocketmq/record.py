"""RocketMQ's record format: properties, hosts and record size (docs/rocketmq/store.md 1.2–1.8)."""

from collections.abc import Callable

from pyspark.sql import Column
from pyspark.sql import functions as F

from commitlake.pipelines.engine.spark_internals.catalyst import hive_hash, is_ascii, string_hash
from commitlake.pipelines.storage.rocketmq.flags import BORN_HOST_IPV6, STORE_HOST_IPV6

NAME_SEPARATOR = "\x01"
PROPERTY_SEPARATOR = "\x02"

# The fixed-width fields and three length fields of a V1 record with IPv4 hosts (1.3).
FIXED_BYTES = 91
IPV6_EXTRA_BYTES = 12
# Longer topics need a V2 record, whose topic length field has one more byte (1.4).
V1_TOPIC_CHARS = 127

# Reserved at the end of each segment for the blank record (1.5).
BLANK_BYTES = 8
# The header before each record in a DLedger log (1.16). It belongs to no row and is shorter than any record.
ENTRY_HEADER_BYTES = 48

# A put adds this to a message without a unique key: UNIQ_KEY 0x01 <32 hex digits> 0x02.
UNIQUE_KEY_HEX_DIGITS = 32
UNIQUE_KEY_PROPERTY_BYTES = len("UNIQ_KEY") + 1 + UNIQUE_KEY_HEX_DIGITS + 1

# The six fixed-width fields of each message in a batch's wire format (1.14).
WIRE_FIXED_BYTES = 22


def property_pair(name: str, value: Column) -> Column:
    """Encode a property as `name 0x01 value 0x02`, or as '' if the value is null or empty."""
    pair = F.concat(F.lit(name + NAME_SEPARATOR), value, F.lit(PROPERTY_SEPARATOR))
    return F.when(value != "", pair).otherwise(F.lit(""))


def property_pair_bytes(name: str, value: Column) -> Column:
    """Return the size of `property_pair` in bytes without building the string."""
    return F.when(value != "", F.octet_length(value) + len(name) + 2).otherwise(0)


def property_pairs(properties: Column, is_kept: Callable[[Column, Column], Column] | None = None) -> Column:
    """Encode a map as a properties string, preserving its order. A null map gives ''.

    Args:
        is_kept: Selects the entries to encode, by name and value.
    """

    def pair(name: Column, value: Column) -> Column:
        text = F.concat(name, F.lit(NAME_SEPARATOR), value, F.lit(PROPERTY_SEPARATOR))
        return text if is_kept is None else F.when(is_kept(name, value), text)

    return F.coalesce(F.array_join(F.map_values(F.transform_values(properties, pair)), ""), F.lit(""))


def is_ipv6(host: Column) -> Column:
    """Return whether a host has the IPv6 form `[ip]:port`."""
    return host.startswith("[")


def with_host_bits(sys_flag: Column, born_host: Column, store_host_is_ipv6: bool) -> Column:
    """Set the two bits of sys_flag that mark the producer's and the broker's addresses as IPv6."""
    kept = sys_flag.bitwiseAND(~(BORN_HOST_IPV6 | STORE_HOST_IPV6))
    born = F.when(is_ipv6(born_host), F.lit(BORN_HOST_IPV6)).otherwise(0)
    return kept.bitwiseOR(born).bitwiseOR(F.lit(STORE_HOST_IPV6 if store_host_is_ipv6 else 0))


def with_store_host_bit(sys_flag: Column, store_host: str) -> Column:
    """Set or clear the bit of sys_flag that marks the broker's address as IPv6, to match `store_host`."""
    bit = STORE_HOST_IPV6 if store_host.startswith("[") else 0
    return sys_flag.bitwiseAND(~STORE_HOST_IPV6).bitwiseOR(F.lit(bit))


def v2_bytes(topic: Column) -> Column:
    """Return 1 if the topic name is so long that the record needs a second byte for its length, otherwise 0."""
    # The byte length is known but characters must be counted, so test bytes first.
    is_v2 = (F.octet_length(topic) > V1_TOPIC_CHARS) & (F.length(topic) > V1_TOPIC_CHARS)
    return F.when(is_v2, F.lit(1)).otherwise(0)


def size_bytes(
    topic: Column,
    body_bytes: Column,
    properties_bytes: Column,
    born_host: Column | None,
    store_host_is_ipv6: bool,
) -> Column:
    """Return a message's size in a RocketMQ log file, in bytes. A `born_host` of None means the store's own address."""
    fixed = F.lit(FIXED_BYTES + (IPV6_EXTRA_BYTES if store_host_is_ipv6 else 0))
    if born_host is None:
        fixed = fixed + (IPV6_EXTRA_BYTES if store_host_is_ipv6 else 0)
    else:
        fixed = fixed + F.when(is_ipv6(born_host), F.lit(IPV6_EXTRA_BYTES)).otherwise(0)
    return (fixed + v2_bytes(topic) + body_bytes + F.octet_length(topic) + properties_bytes).cast("int")


def body_crc(body: Column) -> Column:
    """Return the CRC-32 of the stored body with its highest bit cleared; 0 for an empty body."""
    return F.crc32(body).bitwiseAND(F.lit(0x7FFFFFFF).cast("long")).cast("int")


def java_hash(text: Column) -> Column:
    """Return Java's String.hashCode as an int column, preserving nulls. For ASCII, Hive's faster hash is the same."""
    return F.when(is_ascii(text), hive_hash(text)).otherwise(string_hash(text))
