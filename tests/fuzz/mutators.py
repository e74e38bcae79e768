"""Mutations that libFuzzer hardly ever makes: odd numbers, lengths and encodings.

libFuzzer follows coverage, and `int()`, codecs and regular expressions report none.
"""

import re
from random import Random

_NUMBER = re.compile(rb"[0-9]+")
_WORD = re.compile(rb"\w+")
_LINE = re.compile(rb"[^\n\0]*[\n\0]")
_BYTE = re.compile(rb".", re.DOTALL)
#: A value of JSON or YAML that contains no other collection.
_VALUE = re.compile(rb'(?<=[:\[ ])(?:"[^"]*+"|\[[^\[\]]*+\]|\{[^{}]*+\}|[\w./-]++)(?!:)')
_PREFIXES = (b"-", b"+", b" ", b"0x", b"0o", b"0_", b".", b"1e")
_LIMITS = [2**bits + step for bits in (7, 8, 15, 16, 31, 32, 63, 64) for step in (-1, 0)]
#: A float overflows at 309 digits, and `int()` refuses more than 4,300.
_NOT_NUMBERS = ("", "nan", "inf", "1e999", "\xb2", "\u0663", "0" * 70 + "1", "9" * 400, "9" * 4400)
_VALUES = b'null true -1 0.5 "" "a" [] {} [1] [null] [[]] [{}] {"a":1} {"a":[]}'.split()
_CHARACTERS = (
    # Invalid UTF-8: a stray byte, a truncated character, an overlong slash, and a surrogate.
    *(b"\xff", b"\xe2\x80", b"\xc0\xaf", b"\xed\xa0\x80"),
    *(b"\0", b"\r", b"\\u0000", b"\\ud800", b"%00", b"%ff", b"%2f", b"%c2%b2"),
    # Characters that count as blanks, match ASCII letters, or have a quote's byte in UTF-16.
    *(each.encode() for each in "\x85\xa0\u2028\ufeff\u0130\u017f\u212a\u0122\U0001f600"),
)
_ENCODINGS = ("utf-16", "utf-16-le", "utf-16-be", "utf-32", "utf-8-sig")


def mutate(data: bytes, size_max: int, random: Random) -> bytes:
    """Return the data with one mutation."""
    kinds = (_sign, _number, _binary_number, _repeat, _repeat_two, _value, _character, _encode)
    return random.choice(kinds)(data, size_max, random)[:size_max]


def _split(data: bytes, pattern: re.Pattern[bytes], random: Random) -> tuple[bytes, bytes, bytes]:
    """Return a random match of a pattern, with the data before and after it."""
    start, end = random.choice([each.span() for each in pattern.finditer(data)] or [(0, 0)])
    return data[:start], data[start:end], data[end:]


def _sign(data: bytes, _size_max: int, random: Random) -> bytes:
    before, old, after = _split(data, _NUMBER, random)
    return before + (b"-" + random.choice((old[1:], b"1"))).zfill(len(old)) + after


def _number(data: bytes, _size_max: int, random: Random) -> bytes:
    before, old, after = _split(data, _NUMBER, random)
    prefix = random.choice((b"", random.choice(_PREFIXES)))
    limit = b"%d" % random.choice(_LIMITS)
    digits = random.choice((old, b"0", b"1", limit, random.choice(_NOT_NUMBERS).encode()))
    if random.getrandbits(1) and (width := len(old) - len(prefix)) > 0:
        digits = digits.zfill(width)[-width:]  # for formats whose fields have fixed positions
    return before + prefix + digits + after


def _binary_number(data: bytes, _size_max: int, random: Random) -> bytes:
    width = random.choice((1, 2, 4, 8))
    at = random.randint(0, max(0, len(data) - width))
    rest = len(data) - at - width
    number = random.choice((0, -1, -width, rest - 1, rest, rest + 1, random.choice(_LIMITS)))
    field = (number % 256**width).to_bytes(width, random.choice(("big", "little")))
    return data[:at] + field + data[at + width :]


def _repeat(data: bytes, size_max: int, random: Random) -> bytes:
    """Repeat a part, which makes long words, long lists and deep nesting."""
    piece = re.compile(rb".{1,%d}" % random.randint(2, 32), re.DOTALL)
    before, part, after = _split(data, random.choice((_BYTE, _WORD, _LINE, piece)), random)
    is_numbered = random.getrandbits(1)  # a set would drop equal copies
    count = (size_max - len(data)) // (len(part) + 4 * is_numbered or 1) >> random.choice(
        (0, 1, 1, 2, 4, 6, 8)
    )
    copies = (b"%d" % each + part if is_numbered else part for each in range(count))
    return before + part + b"".join(copies) + after


def _repeat_two(data: bytes, size_max: int, random: Random) -> bytes:
    """Repeat two parts, for a cost that is the product of two lengths."""
    at = random.randint(0, len(data))
    room = (size_max - len(data)) // 2
    return b"".join(_repeat(each, len(each) + room, random) for each in (data[:at], data[at:]))


def _value(data: bytes, _size_max: int, random: Random) -> bytes:
    before, _, after = _split(data, _VALUE, random)
    return before + random.choice(_VALUES) + after


def _character(data: bytes, _size_max: int, random: Random) -> bytes:
    at = random.randint(0, len(data))
    character = random.choice(_CHARACTERS)
    return data[:at] + character + data[at + random.choice((0, 1, len(character))) :]


def _encode(data: bytes, _size_max: int, random: Random) -> bytes:
    """Change the encoding of all data, or of the body after a head."""
    at = random.choice((0, data.find(b"\n") + 1, max(0, data.find(b"{"))))
    return data[:at] + data[at:].decode(errors="replace").encode(random.choice(_ENCODINGS))
