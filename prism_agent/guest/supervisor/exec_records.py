"""The files with the records of execs. Each line has the number of an exec, and its record.

Execs share a file, because a new file costs far more CPU time and disk space than a line.
"""

import contextlib
import os
from pathlib import Path
from typing import Final

from prism_contract.numerals import parse_integer
from prism_daemon_base.files import write_all

#: A file is rewritten to remove old records, and a record can have a long command.
EXECS_PER_FILE: Final = 16
SUFFIX: Final = ".records"


def path_of(execs: Path, number: int) -> str:
    """Return the file with the records of an exec."""
    return f"{execs}/{number - number % EXECS_PER_FILE}{SUFFIX}"


def encode(number: int, record: bytes) -> bytes:
    """Return a line. The first newline ends an earlier line that is half written."""
    return b"\n%d %b\n" % (number, record)


def append(execs: Path, number: int, record: bytes) -> None:
    """Add a record in JSON, which replaces the earlier records of its exec."""
    flags = os.O_WRONLY | os.O_CREAT | os.O_APPEND | os.O_CLOEXEC
    descriptor = os.open(path_of(execs, number), flags, 0o600)
    try:
        write_all(descriptor, encode(number, record))
    finally:
        os.close(descriptor)


def read(path: str) -> dict[int, list[bytes]]:
    """Return the records of each exec in a file, oldest first. Some may be incomplete."""
    first = parse_integer(Path(path).stem)
    numbers = {b"%d" % each: each for each in range(first, first + EXECS_PER_FILE)}
    records: dict[int, list[bytes]] = {}
    with contextlib.suppress(FileNotFoundError), open(path, "rb") as file:
        for line in file.read().split(b"\n"):
            number, space, record = line.partition(b" ")
            if space and number in numbers:
                records.setdefault(numbers[number], []).append(record)
    return records
