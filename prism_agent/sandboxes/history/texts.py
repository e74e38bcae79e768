"""The texts of steps: the command and the end of the output, without values of secrets."""

import contextlib
import json
import re
from collections.abc import Collection
from typing import Final

from prism.history.v1 import history_pb2 as pb

from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import RECORD_DATA_MAX, ProtocolError
from prism_agent.sandboxes.execs.exec import Exec, truncate_argv
from prism_contract.limits import KIB, MIB

#: The changed paths in the message of a step. The log has the whole list elsewhere.
PATHS_MAX, PATH_LENGTH_MAX = 100, 300
_ARGV_LENGTH_MAX: Final = 16 * KIB
#: Shorter limits, for lists on a screen and for a project whose quota is full.
_BRIEF_ARGV_LENGTH, _BRIEF_PATHS = 300, 5
#: The most that is read from the end of a ring. Each write has a header there, so the default size
#: of the output needs this much if a program writes single bytes.
_READ_BYTES_MAX: Final = 4 * MIB
#: Each line of a secret is also redacted on its own if it has at least this length, because a
#: terminal changes line endings.
_LINE_BYTES_MIN: Final = 8
_REDACTED: Final = b"***"
#: What a terminal does not show (ECMA-48): control sequences, links and titles, other escape
#: sequences, and characters that a backspace overwrites.
_INVISIBLE: Final = re.compile(
    rb"\x1b(?:\[[0-?]*+[ -/]*+[@-~]|\][^\0\a\x1b]*+(?:\a|\x1b\\)|[ -/]*+[0-~])|[ -~]\x08|[\x0e\x0f]"
)
_TRUNCATION_MARK: Final = re.compile("(['\"]…)")


class Redactor:
    """Redacts the values of secrets, including values that the sandbox no longer has."""

    def __init__(self) -> None:
        #: The values to redact, longest first.
        self._values: list[bytes] = []

    def learn(self, values: Collection[str]) -> None:
        """Add secret values to redact."""
        whole = {each.encode() for each in values if each}
        lines = {it for each in whole for it in each.splitlines() if len(it) >= _LINE_BYTES_MIN}
        # Marks and the output of agents are often JSON.
        whole |= {json.dumps(each, ensure_ascii=False)[1:-1].encode() for each in values if each}
        if not (whole | lines).issubset(self._values):
            self._values = sorted({*self._values, *whole, *lines}, key=len, reverse=True)

    def data(self, data: bytes, *, lacks_begin: bool = False, lacks_end: bool = False) -> bytes:
        """Return the redacted data.

        If the data is truncated, partial values at that end are removed too. If escape
        sequences split a value, as the colours of grep do, the result has none.
        """
        data = self._hide(data)
        if self._values and (plain := _INVISIBLE.sub(b"", data)) != data:
            hidden = self._hide(plain)
            cut_bytes = len(plain) - len(self._trim(plain, lacks_begin, lacks_end))
            if hidden != plain or cut_bytes > 1:
                data = hidden
        return self._trim(data, lacks_begin, lacks_end)

    def _trim(self, data: bytes, lacks_begin: bool, lacks_end: bool) -> bytes:
        for value in self._values if lacks_begin or lacks_end else ():
            sizes = range(min(len(value), len(data)), 0, -1)
            if lacks_begin:
                data = data[next((it for it in sizes if data.startswith(value[-it:])), 0) :]
            if lacks_end:
                data = data[
                    : len(data) - next((it for it in sizes if data.endswith(value[:it])), 0)
                ]
        return data

    def _hide(self, data: bytes) -> bytes:
        """Replace the secret values, which may overlap."""
        matches = (re.finditer(re.escape(value), data) for value in self._values if value in data)
        parts, end = list[bytes](), 0
        for first, last in sorted(match.span() for each in matches for match in each):
            if first >= end:
                parts += data[end:first], _REDACTED
            end = max(end, last)
        return b"".join((*parts, data[end:]))

    def text(self, text: str) -> str:
        """Return the redacted text. A final "…" means that it is truncated."""
        without_ellipsis = text.rstrip("…")
        data = self.data(without_ellipsis.encode(), lacks_end=without_ellipsis != text)
        return data.decode(errors="replace") + text[len(without_ellipsis) :]

    def step(self, step: pb.Step) -> None:
        """Redact the command and the messages of a step, and truncate the command."""
        step.argv[:] = truncate_argv([*map(self.text, step.argv)], _ARGV_LENGTH_MAX)
        step.message, step.gap = self._message(step.message), self._message(step.gap)

    def _message(self, text: str) -> str:
        """Redact an error message, in which `names.shorten` may have truncated values."""
        parts = _TRUNCATION_MARK.split(text)
        parts[:-1:2] = [self.text(f"{each}…").removesuffix("…") for each in parts[:-1:2]]
        return "".join((*parts[:-1], self.text(parts[-1])))


def shorten(step: pb.Step) -> None:
    """Truncate the command and the changed paths of a step, and remove its output."""
    step.argv[:] = truncate_argv([*step.argv], _BRIEF_ARGV_LENGTH)
    del step.changed_paths[_BRIEF_PATHS:]
    step.output = b""


def last_output(exec_: Exec, redactor: Redactor, size_max: int) -> tuple[bytes, bool]:
    """Return the end of an exec's output, and whether that is all of it. Blocking."""
    with contextlib.suppress(OSError, ProtocolError):
        if (ring := exec_.open_ring()) is not None:
            with contextlib.closing(ring):
                header = ring.header()
                data = _read_end(ring, header.head, 2 * size_max + RECORD_DATA_MAX)
                if len(data) < min(size_max, header.sequence):
                    data = _read_end(ring, header.head, _READ_BYTES_MAX)
                lacks_begin = len(data) < header.sequence
                data = redactor.data(data, lacks_begin=lacks_begin)
                return data[-size_max:], not lacks_begin and len(data) <= size_max
    return b"", False


def _read_end(ring: Ring, head: int, size: int) -> bytes:
    parts, offset = list[bytes](), ring.find_record(max(0, head - size))
    # Stop at the head that was read first: a background process may write without end.
    while offset < head and (read := ring.read(offset))[0]:
        parts += (bytes(each.data) for each in read[0])
        offset = read[1]
    return b"".join(parts)
