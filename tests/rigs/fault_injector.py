"""Delays disk syncs of a daemon and shifts its clock, using `fault_injector.c`."""

from __future__ import annotations

import struct
import subprocess
from pathlib import Path
from typing import Final

_SOURCE: Final = Path(__file__).with_name("fault_injector.c")
_CONTROL: Final = struct.Struct("<qqqq")


def build(directory: Path) -> Path:
    """Compile the library, and return its path.

    Raises:
        SystemExit: There is no C compiler, or it has failed.
    """
    library = directory / "fault_injector.so"
    compiler = ("cc", "-O2", "-Wall", "-Wextra", "-Werror", "-shared", "-fPIC")
    try:
        subprocess.run((*compiler, "-o", str(library), str(_SOURCE), "-ldl"), check=True)
    except (OSError, subprocess.CalledProcessError) as error:
        raise SystemExit(f"{_SOURCE.name} cannot be compiled: {error}") from None
    return library


class FaultInjector:
    """Controls the library in one daemon through a shared file.

    Args:
        library: The compiled library.
        control: The file to create; see `struct control` in the C source.
    """

    def __init__(self, library: Path, control: Path) -> None:
        self._library = library
        self._control = control
        control.write_bytes(_CONTROL.pack(0, 0, 0, 0))

    @property
    def environment(self) -> dict[str, str]:
        """Environment variables with which the node must be started."""
        return {"LD_PRELOAD": str(self._library), "PRISM_FAULT_INJECTOR": str(self._control)}

    def slow_disk(self, delay_s: float) -> None:
        """Delay every sync by `delay_s` seconds; 0: no delay."""
        self._write(0, int(delay_s * 1e6))

    def shift_clock(self, offset_s: int) -> None:
        """Shift the wall clock by `offset_s` seconds; 0: the correct time."""
        self._write(1, offset_s)

    @property
    def delayed_syncs(self) -> int:
        """Number of syncs delayed so far."""
        return self._read()[2]

    @property
    def shifted_reads(self) -> int:
        """Number of clock readings shifted so far."""
        return self._read()[3]

    def _read(self) -> tuple[int, int, int, int]:
        first, second, third, fourth = _CONTROL.unpack(self._control.read_bytes())
        return first, second, third, fourth

    def _write(self, position: int, value: int) -> None:
        # Write in place, because the node has mapped this file.
        with self._control.open("r+b") as file:
            file.seek(8 * position)
            file.write(value.to_bytes(8, "little", signed=True))
