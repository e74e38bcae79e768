"""Reads the text files that people write: settings, Dockerfiles, compose files, tokens.

They are UTF-8, with or without a byte order mark. Prism never guesses another encoding, and never
replaces a character. Line ends stay as they are, because each format has its own rule for them.
"""

import os
import re
from pathlib import Path
from typing import IO, Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.limits import MIB

#: More than a person writes. It ends the reading of a wrong file, such as /dev/zero.
FILE_BYTES_MAX: Final = MIB
#: A byte that is not UTF-8, as `surrogateescape` keeps it.
_KEPT_BYTE: Final = "[\udc80-\udcff]"
#: The byte order marks of UTF-16, in the same form.
_UTF16_MARKS: Final = ("\udcff\udcfe", "\udcfe\udcff")


class TextFileError(InvalidArgumentError):
    """A text file is too large, or has invalid content. The message begins with its name."""


def read_text(
    path: str | os.PathLike[str], *, bytes_max: int = FILE_BYTES_MAX, keeps_bytes: bool = False
) -> str:
    """Return the text of a file. See `decode_text` for `keeps_bytes`.

    Raises:
        OSError: The file cannot be read.
        TextFileError: The file is too large, or is not UTF-8 text.
    """
    with Path(path).open("rb") as file:
        return read_stream(file, os.fspath(path), bytes_max=bytes_max, keeps_bytes=keeps_bytes)


def read_stream(
    stream: IO[bytes], name: str, *, bytes_max: int = FILE_BYTES_MAX, keeps_bytes: bool = False
) -> str:
    """Return the text of an open file, such as standard input, which messages call `name`."""
    data = stream.read(bytes_max + 1)
    if len(data) > bytes_max:
        size = f"{bytes_max} bytes" if bytes_max % MIB else f"{bytes_max // MIB} MiB"
        raise TextFileError(f"{name}: larger than {size}")
    return decode_text(data, name, keeps_bytes=keeps_bytes)


def decode_text(data: bytes, name: str, *, keeps_bytes: bool = False, line: int = 1) -> str:
    """Return the text of a file's content, without a byte order mark.

    Args:
        data: The whole content, or whole lines of it.
        name: What messages call the file.
        keeps_bytes: Keep bytes that are not UTF-8 as surrogates, like `os.fsdecode`. This is for
            formats whose comments or file names may have any encoding. The caller passes each part
            that must be text to `require_utf8`.
        line: The number of the first line in `data`.

    Raises:
        TextFileError: The content is not UTF-8 text.
    """
    text = data.decode("utf-8-sig", "surrogateescape")
    if text.startswith(_UTF16_MARKS):
        raise TextFileError(f"{name}: line {line}: is UTF-16, not UTF-8 text; save it as UTF-8")
    if (position := text.find("\0")) >= 0:
        line += text.count("\n", 0, position)
        raise TextFileError(
            f"{name}: line {line}: has a NUL byte, so it is UTF-16 or binary, not UTF-8 text; "
            "save it as UTF-8"
        )
    if not keeps_bytes:
        require_utf8(text, name, line)
    return text


def require_utf8(text: str, name: str, line: int = 1) -> None:
    """Refuse a text in which `keeps_bytes` has kept a byte. The text begins in `line` of its file.

    Raises:
        TextFileError: The text has a byte that is not UTF-8.
    """
    if not text.isascii() and (found := re.search(_KEPT_BYTE, text)):
        line += text.count("\n", 0, found.start())
        byte = ord(found[0]) - 0xDC00
        raise TextFileError(
            f"{name}: line {line}: is not UTF-8 text (byte 0x{byte:02X}); save it as UTF-8"
        )


def locate_key(text: str, name: str, key: str) -> str:
    """Return `NAME: line N` for a top-level key of a TOML file, whose parser keeps no lines."""
    found = re.search(rf"""(?m)^[ \t\[]*["']?{re.escape(key)}["']?[ \t]*[=.\]]""", text)
    if not found:
        return name
    line = 1 + text.count("\n", 0, found.start())
    return f"{name}: line {line}"
