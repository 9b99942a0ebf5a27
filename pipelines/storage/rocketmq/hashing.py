"""Java's String.hashCode. A producer uses it too, so this module must not import Spark."""


def java_hash_of(text: str) -> int:
    """Return String.hashCode: a signed 32-bit hash of the UTF-16 code units (docs/rocketmq/store.md, conventions).

    >>> java_hash_of("Aa"), java_hash_of("BB"), java_hash_of("polygenelubricants")
    (2112, 2112, -2147483648)
    """
    units = text.encode("utf-16-be", "surrogatepass")
    code = 0
    for high, low in zip(units[::2], units[1::2], strict=True):
        code = (31 * code + (high << 8 | low)) % 2**32
    return (code + 2**31) % 2**32 - 2**31
