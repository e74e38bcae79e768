"""Sets of small numbers as bytes. The lowest bit of the first byte stands for 0."""


def has_bit(bitmap: bytes, number: int) -> bool:
    """Return whether a set has a number."""
    return number >> 3 < len(bitmap) and bool(bitmap[number >> 3] >> (number & 7) & 1)


def with_bit(bitmap: bytes, number: int) -> bytes:
    """Return a set with one more number."""
    bits = bytearray(bitmap.ljust((number >> 3) + 1, b"\0"))
    bits[number >> 3] |= 1 << (number & 7)
    return bytes(bits)


def count_bits(bitmap: bytes) -> int:
    """Return the size of a set."""
    return int.from_bytes(bitmap).bit_count()
