"""Redacts and truncates the texts of steps.

All texts reach a log through `Redactor.finish`, which redacts them before it truncates or quotes
them. A source that cannot deliver a whole text ends it with "…", and loses a partial value there.
"""

import contextlib
import errno
import logging
import shlex
from collections.abc import Callable, Collection, Sequence
from functools import partial
from itertools import groupby
from operator import itemgetter
from typing import Any, Final, NamedTuple, TypeVar, TypeVarTuple, cast

from google.protobuf.message import Message
from prism.history.v1 import history_pb2 as pb

from prism_agent.data.images.worker.process import FairWorkerPool
from prism_agent.data.workers.allowance import NeedsWorkerError, check_allowance, run_within
from prism_agent.data.workers.grants import OpenFile
from prism_agent.data.workers.jobs import job
from prism_agent.data.workers.runner import PROJECT_TURNS_MAX, TURNS_MAX, JobRunner, WorkerLostError
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.protocol import (
    LIST_ARGV_BYTES,
    RECORD_BYTES,
    RECORD_DATA_MAX,
    ProtocolError,
    RingHeader,
)
from prism_agent.sandboxes.execs.exec import Exec, truncate_argv
from prism_agent.sandboxes.history.hidden_values import HiddenValues
from prism_contract.limits import KIB, MIB
from prism_daemon_base.programs import MORE, limit_programs

logger = logging.getLogger(__name__)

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
#: Reading so much of a ring takes less time than a call to a worker.
_SMALL_RING_BYTES: Final = 8 * KIB
#: The secrets of one sandbox, with all their earlier values. Beyond this, texts are left out.
_KNOWN_BYTES_MAX: Final = 4 * MIB
#: The overhead of each value, which is added to its length for that limit.
_VALUE_BYTES: Final = 100
#: The CPU time of one redaction in a worker. The sandbox's next command waits for it.
_WORKER_CPU_S: Final = 30.0
#: The allowance for the name of a call on the event loop. A thread would cost a tenth of this.
_LOOP_CPU_S: Final = 0.001
#: The size of that allowance.
_LOOP_BYTES: Final = 32 * KIB
#: Redaction can triple the size of the changed paths.
_RESULT_BYTES_MAX: Final = 64 * MIB
#: The message of a step whose texts could not be searched.
_WITHHELD: Final = "its texts are left out, because the node could not search them for secrets"
#: Replaces a gap that may contain a secret.
_PLAIN_GAP: Final = "its files were not recorded"
_SHELLS: Final = frozenset({"sh", "ash", "bash", "dash", "zsh"})
#: The fields of a step with Prism's own codes and names. All other strings are redacted.
_OWN_FIELDS: Final = frozenset({"exec_id", "snapshot", "previous_snapshot", "reason"})
#: For redactions outside of a save. They can wait for a worker, so projects take turns.
text_threads: Final = FairWorkerPool(TURNS_MAX, PROJECT_TURNS_MAX)
_Arguments = TypeVarTuple("_Arguments")
_Result = TypeVar("_Result")


class Programs(NamedTuple):
    """The running programs of a sandbox, not redacted yet."""

    commands: Sequence[list[str]] = ()
    #: Values of environment variables. A shell expands them, and viewers must not see them.
    variables: Sequence[str] = ()
    #: The commands that belong to no running exec.
    orphans: Sequence[list[str]] = ()


class RawTexts(NamedTuple):
    """The texts of a step that do not have the form of their fields yet."""

    output: bytes = b""
    is_whole_output: bool = True
    paths: Sequence[bytes] = ()
    programs: Programs = Programs()


class _NotRedactedError(Exception):
    """A text could not be searched for all values, so it must be left out."""


class Redactor:
    """Redacts the values of secrets, including values that the sandbox no longer has.

    Each search is a job of the project. If it reaches a limit or fails, its texts are left out.
    """

    def __init__(self, project: str = "", *, is_complete: bool = True) -> None:
        self._project = project
        #: Whether all values are known. If not, texts that may contain one are left out.
        self.is_complete = is_complete
        #: Replaced and never changed, because a thread reads it. None if there were too many.
        self._hidden: HiddenValues | None = HiddenValues()
        self._known_bytes = 0

    def learn(self, values: Collection[str]) -> None:
        """Add secret values to redact."""
        if self._hidden is not None and (new := set(values) - self._hidden.values):
            self._known_bytes += sum(len(it.encode()) + _VALUE_BYTES for it in new)
            fits = self._known_bytes <= _KNOWN_BYTES_MAX
            self._hidden = HiddenValues(self._hidden.values | new) if fits else None

    def finish(self, step: pb.Step, raw: RawTexts, output_bytes_max: int) -> tuple[str, bool]:
        """Add the raw texts to a step, and redact and then truncate all its texts. Blocking.

        Returns:
            The changed paths with a NUL after each, and whether command and output are whole.
        """
        is_complete = self.is_complete
        try:
            output, paths = self._redact(step, raw if is_complete else RawTexts())
        except _NotRedactedError:
            withhold(step)
            step.programs[:] = [MORE] if raw.programs.commands else []
            return "", False
        if raw.programs.commands:
            step.programs[:] = self.programs(raw.programs)
        if not is_complete:
            del step.argv[:]
            step.gap = step.gap and _PLAIN_GAP
            if step.kind == pb.STEP_KIND_FILE_CALL:  # its error names the path
                step.message = step.reason
            return "", False
        step.argv[:] = argv = truncate_argv(step.argv[:], _ARGV_LENGTH_MAX)
        step.output = output[max(0, len(output) - output_bytes_max) :]
        has_output = raw.is_whole_output and len(output) <= output_bytes_max
        return paths.decode(errors="replace"), has_output and not (argv and argv[-1].endswith("…"))

    def _redact(self, step: pb.Step, raw: RawTexts) -> tuple[bytes, bytes]:
        """Redact the fields of a step, and return its redacted output and paths."""
        paths = b"\0".join((*raw.paths, b""))
        if self._has_no_values():
            return raw.output, paths
        fields = _text_fields(step)
        lists = [[it] if isinstance(it, str) else it[:] for it in fields.values()]
        for name, words in zip(fields, self._run(_hide_in_lists, lists), strict=True):
            if isinstance(fields[name], str):
                setattr(step, name, "\0".join(words))
            else:
                fields[name][:] = words
        output = raw.output and self._run(_hide_in_data, raw.output, not raw.is_whole_output)
        return output, paths and self._run(_hide_in_data, paths, False)

    def programs(self, programs: Programs) -> tuple[str, ...]:
        """Return the list of programs for a step or a snapshot. Blocking."""
        with contextlib.suppress(_NotRedactedError):
            return self._run(_list_programs, programs._replace(orphans=()), self.is_complete)
        return (MORE,)

    async def name(self, argv: list[str]) -> str:
        """Return a short command as one line."""
        programs = Programs([argv])
        if self._hidden is not None:
            with contextlib.suppress(NeedsWorkerError):
                work = partial(_list_programs, self._hidden, programs, self.is_complete)
                return run_within(_LOOP_BYTES, _LOOP_CPU_S, work)[0]
        return (await text_threads.run(self._project, self.programs, programs))[0]

    def data(self, data: bytes) -> bytes:
        """Return the result of `HiddenValues.data`, or else nothing. Blocking."""
        if self._has_no_values():
            return data
        with contextlib.suppress(_NotRedactedError):
            return self._run(_hide_in_data, data, False)
        return b""

    def text(self, text: str) -> str:
        """Return the redacted text, without partial values where it was truncated. Blocking."""
        with contextlib.suppress(_NotRedactedError):
            return "\0".join(self._run(_hide_in_lists, [[text]])[0])
        return MORE

    def _has_no_values(self) -> bool:
        return (hidden := self._hidden) is not None and not hidden.values

    def _run(
        self, work: Callable[[HiddenValues, *_Arguments], _Result], *arguments: *_Arguments
    ) -> _Result:
        if (hidden := self._hidden) is None:
            raise _NotRedactedError
        try:
            return _run_job(self._project, work, hidden, *arguments)
        except OSError as error:
            extra = {"project": self._project, "error": str(error)}
            logger.warning("texts are left out, because they were not redacted", extra=extra)
            raise _NotRedactedError from None


def _run_job(
    project: str, work: Callable[[*_Arguments], _Result], *arguments: *_Arguments
) -> _Result:
    """Run a job, and repeat it once if its worker is lost. Raises an OSError."""
    runner = JobRunner(project)
    with contextlib.suppress(WorkerLostError):  # no client could repeat a step
        return runner.call(work, *arguments)
    try:
        return runner.call(work, *arguments)
    except WorkerLostError as error:
        raise OSError(errno.EIO, error.message) from None


@job(cpu_s=_WORKER_CPU_S)
def _hide_in_lists(hidden: HiddenValues, lists: list[list[str]]) -> list[list[str]]:
    return [*map(hidden.words, lists)]


@job(cpu_s=_WORKER_CPU_S, message_bytes_max=_RESULT_BYTES_MAX)
def _hide_in_data(hidden: HiddenValues, data: bytes, lacks_begin: bool) -> bytes:
    return hidden.data(data, lacks_begin=lacks_begin)


@job(cpu_s=_WORKER_CPU_S)
def _list_programs(hidden: HiddenValues, programs: Programs, is_complete: bool) -> tuple[str, ...]:
    if programs.variables:
        hidden = HiddenValues(hidden.values.union(programs.variables))
    commands = programs.commands if is_complete else map(program_name, programs.commands)
    unique = {_format(it): it for it in commands}.values()
    return limit_programs(_format(hidden.words(it)) for it in unique)


def _text_fields(step: pb.Step) -> dict[str, Any]:
    texts = {field.name: it for field, it in step.ListFields() if field.type == field.TYPE_STRING}
    return {name: it for name, it in texts.items() if name not in _OWN_FIELDS}


def withhold(step: pb.Step) -> None:
    """Remove all texts of a step that may contain a secret."""
    gap = step.gap and _PLAIN_GAP
    for name in _text_fields(step):
        cast("Message", step).ClearField(name)
    step.output = b""
    step.gap = gap
    step.message = _WITHHELD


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


def read_output(exec_: Exec, size_min: int, project: str | None = None) -> tuple[bytes, bool]:
    """Return at least the last `size_min` bytes of an output, and whether that is all. Blocking."""
    with contextlib.suppress(OSError, ProtocolError):
        parts, header = read_parts(exec_, size_min, project)
        data = b"".join(it[1] for it in parts)
        return data, header is not None and len(data) >= header.sequence
    return b"", False


def read_parts(
    exec_: Exec, size_min: int, project: str | None
) -> tuple[list[tuple[int, bytes]], RingHeader | None]:
    """Return the end of an output with the stream of each part, and the header at that end.

    Each byte can be a record of its own. So unless the size is small, name a project, whose job
    then reads the records. Blocks, and raises an OSError or a ProtocolError.
    """
    if (ring := exec_.open_ring()) is None:
        return [], None
    with contextlib.closing(ring):
        header = ring.header()
        arguments = OpenFile(ring.fileno()), header.head, header.sequence, size_min
        if project is None or header.head <= _SMALL_RING_BYTES:
            return _read_records(*arguments), header
        return _run_job(project, _read_records, *arguments), header


@job(cpu_s=_WORKER_CPU_S)
def _read_records(
    file: OpenFile, head: int, sequence: int, size_min: int
) -> list[tuple[int, bytes]]:
    try:
        with contextlib.closing(Ring(file.duplicate())) as ring:
            parts = _read_end(ring, head, sequence, 2 * size_min + RECORD_DATA_MAX)
            if sum(len(it[1]) for it in parts) < min(size_min, sequence):
                size = (RECORD_BYTES + 1) * size_min + 2 * RECORD_DATA_MAX
                parts = _read_end(ring, head, sequence, min(size, _READ_BYTES_MAX))
    except ProtocolError as error:
        raise OSError(errno.EIO, str(error)) from None
    return [(key, b"".join(it[1] for it in run)) for key, run in groupby(parts, itemgetter(0))]


def _read_end(ring: Ring, head: int, sequence: int, size: int) -> list[tuple[int, bytes]]:
    parts: list[tuple[int, bytes]] = []
    offset = ring.find_record(max(0, head - size))
    # Stop at the head that was read first: a background process may write without end.
    while offset < head and (read := ring.read(offset))[0]:
        check_allowance()
        parts += ((it.stream, bytes(it.data)) for it in read[0] if it.sequence <= sequence)
        offset = read[1]
    return parts
