"""Sets of small numbers as bytes. The lowest bit of the first byte stands for 0."""

from collections.abc import Iterable


def has_bit(bitmap: bytes, number: int) -> bool:
    """Return whether a set has a number."""
    return number >> 3 < len(bitmap) and bool(bitmap[number >> 3] >> (number & 7) & 1)


def with_bit(bitmap: bytes, number: int) -> bytes:
    """Return a set with one more number."""
    bits = bytearray(bitmap.ljust((number >> 3) + 1, b"\0"))
    bits[number >> 3] |= 1 << (number & 7)
    return bytes(bits)


def without_bits(bitmap: bytes, numbers: Iterable[int]) -> bytes:
    """Return a set without some numbers."""
    bits = int.from_bytes(bitmap, "little")
    for number in numbers:
        bits &= ~(1 << number)
    return bits.to_bytes(len(bitmap), "little")


def count_bits(bitmap: bytes) -> int:
    """Return the size of a set."""
    return int.from_bytes(bitmap).bit_count()
