"""Redacts and truncates the texts of steps.

All texts reach a log through `Redactor.finish`, which redacts them before it truncates or quotes
them. A source that cannot deliver a whole text ends it with "…", and loses a partial value there.
"""

import contextlib
import copy
import json
import re
import shlex
from collections.abc import Collection, Sequence
from typing import Final, NamedTuple

from prism.history.v1 import history_pb2 as pb

from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import (
    LIST_ARGV_BYTES,
    RECORD_DATA_MAX,
    ProtocolError,
    RingHeader,
)
from prism_agent.sandboxes.execs.exec import Exec, truncate_argv
from prism_contract.limits import KIB, MIB
from prism_daemon_base.programs import limit_programs

#: The changed paths in the message of a step. The log has the whole list elsewhere.
PATHS_MAX: Final = 100
#: A longer path is truncated in that message.
PATH_LENGTH_MAX: Final = 300
#: A longer command is truncated in its step.
_ARGV_LENGTH_MAX: Final = 16 * KIB
#: How much of a command is kept for lists on a screen, and for a project whose quota is full.
_BRIEF_ARGV_LENGTH: Final = 300
#: The changed paths that such a shortened step keeps.
_BRIEF_PATHS: Final = 5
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
#: Where a source has truncated a text: in a value that `names.shorten` has quoted, or at its end.
_TRUNCATION_MARK: Final = re.compile(r"""(['"]…(?= \(\d))""")
_FINAL_MARK: Final = re.compile(r"((?<!…)…++\Z)")
#: An error message quotes only a few values, and each mark costs a search for all secrets.
_MARKS_MAX: Final = 32
_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "zsh"})
#: The fields of a step with Prism's own codes and names. All other strings are redacted.
_OWN_FIELDS: Final = frozenset({"exec_id", "snapshot", "previous_snapshot", "reason"})


class Programs(NamedTuple):
    """The running programs of a sandbox, not redacted yet."""

    commands: Sequence[list[str]] = ()
    #: Values of environment variables. A shell expands them, and viewers must not see them.
    variables: Sequence[str] = ()
    #: Those of the commands that no exec stands for.
    orphans: Sequence[list[str]] = ()


class RawTexts(NamedTuple):
    """The texts of a step that do not have the form of their fields yet."""

    output: bytes = b""
    is_whole_output: bool = True
    paths: Sequence[bytes] = ()
    programs: Programs = Programs()


def _spellings(value: str) -> set[bytes]:
    """Return the forms that a value can have when a text arrives."""
    forms = {
        value,
        json.dumps(value)[1:-1],  # marks, and the output of agents
        json.dumps(value, ensure_ascii=False)[1:-1],
        "'".join(
            repr(it)[1:-1] for it in value.split("'")
        ),  # error messages, in either kind of quotes
        repr(f'"{value}')[2:-1],
        value.replace("'", "'\"'\"'"),  # quoted for a shell
        " ".join(value.split()),  # split by a shell, in output and in arguments
        "\0".join(value.split()),
    }
    lines = {it for it in value.encode().splitlines() if len(it) >= _LINE_BYTES_MIN}
    return {it.encode() for it in forms if it} | lines


class Redactor:
    """Redacts the values of secrets, including values that the sandbox no longer has."""

    def __init__(self, *, is_complete: bool = True) -> None:
        #: Whether all values are known. If not, texts that may contain one are left out.
        self.is_complete = is_complete
        self._known: frozenset[str] = frozenset()
        #: Their spellings, longest first. Replaced and never changed, because a thread reads it.
        self._values: list[bytes] = []

    def learn(self, values: Collection[str]) -> None:
        """Add secret values to redact."""
        if new := set(values) - self._known:
            self._known |= new
            spellings = set(self._values).union(*map(_spellings, new))
            self._values = sorted(spellings, key=len, reverse=True)

    def finish(self, step: pb.Step, raw: RawTexts, output_bytes_max: int) -> tuple[str, bool]:
        """Add the raw texts to a step, and redact and then truncate all its texts. Blocking.

        Returns:
            The changed paths with a NUL after each, and whether command and output are whole.
        """
        if self._values:
            self._redact_fields(step)
        if raw.programs.commands:
            step.programs[:] = self.programs(raw.programs)
        if not self.is_complete:
            del step.argv[:]
            step.gap = step.gap and "its files were not recorded"
            if step.kind == pb.STEP_KIND_FILE_CALL:  # its error names the path
                step.message = step.reason
            return "", False
        output = self.data(raw.output, lacks_begin=not raw.is_whole_output)
        paths = self.data(b"\0".join((*raw.paths, b"")))
        step.argv[:] = argv = truncate_argv(step.argv[:], _ARGV_LENGTH_MAX)
        step.output = output[max(0, len(output) - output_bytes_max) :]
        has_output = raw.is_whole_output and len(output) <= output_bytes_max
        return paths.decode(errors="replace"), has_output and not (argv and argv[-1].endswith("…"))

    def programs(self, programs: Programs) -> tuple[str, ...]:
        """Return the list of programs for a step or a snapshot. Blocking."""
        redactor = copy.copy(self)
        redactor.learn(programs.variables)
        commands = programs.commands if self.is_complete else map(program_name, programs.commands)
        unique = {_format(it): it for it in commands}.values()
        return limit_programs(_format(redactor._words(it)) for it in unique)

    def _redact_fields(self, step: pb.Step) -> None:
        for field, value in step.ListFields():
            if field.type != field.TYPE_STRING or field.name in _OWN_FIELDS:
                continue
            if isinstance(value, str):
                setattr(step, field.name, self.text(value))
            else:
                value[:] = self._words(value[:])

    def _words(self, words: list[str]) -> list[str]:
        """Redact a list as one text, because a value can be split over several items."""
        hidden = self.text(text := "\0".join(words))
        return words if hidden == text else hidden.split("\0")

    def data(self, data: bytes, *, lacks_begin: bool = False, lacks_end: bool = False) -> bytes:
        """Return the redacted data.

        If the data is truncated, partial values at that end are removed too. If escape
        sequences split a value, as the colours of grep do, the result has none.
        """
        if not self._values:
            return data
        data = self._hide(data)
        if (plain := _INVISIBLE.sub(b"", data)) != data:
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
        parts = list[bytes]()
        end = 0
        for first, last in sorted(match.span() for each in matches for match in each):
            if first >= end:
                parts += data[end:first], _REDACTED
            end = max(end, last)
        return b"".join((*parts, data[end:]))

    def text(self, text: str) -> str:
        """Return the redacted text, without partial values where its source has truncated it."""
        # Whole values go first, because they can contain a truncation mark.
        parts = _TRUNCATION_MARK.split(
            self.data(text.encode()).decode(errors="replace"), _MARKS_MAX
        )
        parts[-1:] = _FINAL_MARK.split(parts[-1])
        truncated = (self.data(it.encode(), lacks_end=True) for it in parts[:-1:2])
        parts[:-1:2] = [it.decode(errors="replace") for it in truncated]
        return "".join(parts)


def is_script(argv: list[str]) -> bool:
    """Return whether a command is a shell with a script as its argument."""
    return len(argv) > 2 and argv[0].rpartition("/")[2] in _SHELLS and argv[1] in ("-c", "-lc")


def program_name(argv: list[str]) -> list[str]:
    """Return a command without its arguments. A program can have put them into its name."""
    return " ".join(argv).split(maxsplit=1)[:1]


def _format(argv: list[str]) -> str:
    argv = truncate_argv(argv, LIST_ARGV_BYTES)
    return argv[-1] if len(argv) == 1 or (len(argv) == 3 and is_script(argv)) else shlex.join(argv)


def short_command(argv: list[str]) -> str:
    """Return a redacted command as one short line."""
    return limit_programs([_format(argv)])[0]


def shorten(step: pb.Step) -> None:
    """Truncate the command and the changed paths of a step, and remove its output."""
    step.argv[:] = truncate_argv([*step.argv], _BRIEF_ARGV_LENGTH)
    del step.changed_paths[_BRIEF_PATHS:]
    step.output = b""


def read_output(exec_: Exec, size_min: int) -> tuple[bytes, bool]:
    """Return at least the last `size_min` bytes of an output, and whether that is all. Blocking."""
    with contextlib.suppress(OSError, ProtocolError):
        parts, header = read_parts(exec_, size_min)
        data = b"".join(it[1] for it in parts)
        return data, header is not None and len(data) >= header.sequence
    return b"", False


def read_parts(exec_: Exec, size_min: int) -> tuple[list[tuple[int, bytes]], RingHeader | None]:
    """Return the end of an output with the stream of each part, and the header at that end.

    Blocks, and raises an OSError or a ProtocolError.
    """
    if (ring := exec_.open_ring()) is None:
        return [], None
    with contextlib.closing(ring):
        header = ring.header()
        parts = _read_end(ring, header, 2 * size_min + RECORD_DATA_MAX)
        if sum(len(it[1]) for it in parts) < min(size_min, header.sequence):
            parts = _read_end(ring, header, _READ_BYTES_MAX)
        return parts, header


def _read_end(ring: Ring, header: RingHeader, size: int) -> list[tuple[int, bytes]]:
    parts: list[tuple[int, bytes]] = []
    offset = ring.find_record(max(0, header.head - size))
    # Stop at the head that was read first: a background process may write without end.
    while offset < header.head and (read := ring.read(offset))[0]:
        parts += ((it.stream, bytes(it.data)) for it in read[0] if it.sequence <= header.sequence)
        offset = read[1]
    return parts
