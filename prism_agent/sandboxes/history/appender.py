"""Appends the steps of one sandbox to its log, with their texts and their changes."""

import time
from collections.abc import Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
from prism.agent.v1 import calls_pb2
from prism.history.v1 import history_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.logs import segment
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.paths import LIST_BYTES_MAX, append_paths
from prism_agent.data.logs.steps import StepRecord
from prism_agent.data.logs.tracker import Changes
from prism_agent.gate.model import Loss
from prism_agent.sandboxes.execs.exec import Exec, set_time
from prism_agent.sandboxes.history import texts
from prism_agent.sandboxes.history.changed_paths import ChangedPaths
from prism_agent.sandboxes.history.results import result_of_exec
from prism_contract.causes import DATA_UNAVAILABLE, LEASE_EXPIRED
from prism_contract.image_names import step_name
from prism_contract.limits import HISTORY_OUTPUT_BYTES_DEFAULT, KIB
from prism_daemon_base.programs import MORE, limit_programs

#: At most this many steps wait in memory while the node's disk is full. The oldest are dropped.
_UNSTORED_STEPS_MAX: Final = 1000
#: A larger response to a file call is not stored, so that the record of its step stays valid.
_RESPONSE_BYTES_MAX: Final = 256 * KIB
#: The `Step.gap` of a step that lacks only some directories. Its other files can be read.
CUT: Final = "it lacks the changes in directories that are nested too deeply or too large"


@dataclass(slots=True)
class PendingStep:
    """A step that is not stored yet.

    Attributes:
        disk_key: The `Record.disk_key` of the disk with the step's files.
        layers: The step's files as layers, if they are known without reading the disk.
        gap: Why the disk may no longer have the step's files.
        call: In a restorable sandbox: the key of the call whose result the step has.
        response: That result, for a file call.
        restored_epoch: As in `StepRecord`.
    """

    step: pb.Step
    disk_key: str
    exec_: Exec | None = None
    layers: tuple[str, ...] | None = None
    gap: str | None = None
    call: int = 0
    response: bytes | None = None
    restored_epoch: int = 0


def step_of_exec(exec_: Exec) -> pb.Step:
    """Return the step for a finished or lost exec, without its output."""
    record = exec_.record
    header = exec_.header
    status = exec_.exit()
    step = pb.Step(
        kind=pb.STEP_KIND_COMMAND,
        argv=record.argv,
        exec_id=record.exec_id,
        exit=status,
        output_bytes=header.sequence if header else 0,
        resumes=record.resumes,
    )
    set_time(step.start_time, record.start_time_s)
    if header is not None and status is not None:
        step.exit.step = 0
        set_time(step.end_time, header.exit_s)
    else:
        step.message = "the sandbox ended during the command"
    return step


class StepAppender:
    """Writes the stream of one sandbox. For one thread at a time.

    Args:
        sandbox_id: The sandbox.
        spec: Its spec.
        project: Its project, which pays for the work on texts.
    """

    def __init__(self, sandbox_id: str, spec: sandbox_pb2.SandboxSpec, project: str = "") -> None:
        self._project = project
        self._sandbox_id = sandbox_id
        is_set = spec.HasField("history_output_bytes")
        self._output_bytes = spec.history_output_bytes if is_set else HISTORY_OUTPUT_BYTES_DEFAULT
        self.redactor = texts.Redactor(project)
        #: The programs for the next steps.
        self.programs = texts.Programs()
        #: In a restorable sandbox: `StepWriter.run`, and some names in /dev/shm for the next steps.
        self.run = 0
        self.memory_files: list[str] = []
        #: Whether a restart of the start command would be a loss.
        self.has_start_command = spec.HasField("start_command") and not spec.start_command.stateless
        #: Whether the next end is a stop that the owner expects, and that loses only programs.
        self.is_at_rest = False
        self._is_privileged = spec.privileged
        #: The last known `Changes.has_containers`.
        self.has_containers = False
        self._last_losses = b""
        #: The number of the last step that has files, or -1.
        self.files_number = -1
        #: The number of the last step without which a recovery would have another result, or -1.
        self.changed_number = -1
        #: The programs of the last step; None if that step is unknown, or has no files.
        self._last_programs: list[str] | None = None
        #: The numbers of the steps that get the flag `IS_ORIGIN`.
        self.origins: set[int] = set()
        #: Steps that the log has refused. They are appended later, without their files.
        self.unstored: list[pb.Step] = []

    def append(
        self,
        log: LogWriter,
        stream: str,
        steps: Sequence[PendingStep],
        changes: Changes,
        gap: str | None = None,
        paths: ChangedPaths | None = None,
        *,
        is_over_quota: bool = False,
    ) -> str | None:
        """Append steps that share their files. Return their gap, if any. Blocking."""
        done = 0
        if changes.has_containers is not None:
            self.has_containers = changes.has_containers
        try:
            while self.unstored:
                flags = segment.LACKS_TEXT | self._origin_flag(self.unstored[0])
                _append(log, stream, self.unstored[0], StepRecord(), flags)
                del self.unstored[0]
                self._last_programs = None
            for each in steps:
                step = each.step
                record = StepRecord()
                flags = 0
                if not gap:
                    self._name_files(step)
                step.gap = CUT if changes.is_cut else gap or ""
                raw = self._read_texts(each, None if gap or done else paths)
                all_paths, has_texts = self.redactor.finish(step, raw, self._output_bytes)
                if not (gap or done):
                    step.added_bytes = changes.added_bytes
                    chunks, has_all = _add_paths(log, step, paths, all_paths)
                    record = msgspec.structs.replace(changes.record, path_chunks=chunks)
                    last = log.last_entry(stream)
                    if _lacks_paths(steps, last, record, has_all=has_all):
                        flags |= segment.LACKS_PATHS
                if changes.is_cut:
                    flags |= segment.HAS_FILES | segment.IS_CUT
                if is_over_quota:
                    texts.shorten(step)
                    has_texts = False
                if not has_texts:
                    flags |= segment.LACKS_TEXT
                if self.run:
                    record = self._for_recovery(each, record)
                _append(log, stream, step, record, flags | self._origin_flag(step), each.call)
                self._note_change(step, record)
                self.files_number = self.files_number if gap else step.number
                done += 1
        except OSError as error:
            self.keep(steps[done:], gap := f"it could not be stored: {error.strerror or error}")
        return gap or (CUT if changes.is_cut else None)

    def _for_recovery(self, pending: PendingStep, record: StepRecord) -> StepRecord:
        """Add the result of a step's call to its record, and what a recovery would lose."""
        redactor = self.redactor
        result = None
        if pending.call and pending.exec_ is not None:
            result = result_of_exec(pending.exec_, pending.step.output, self.run, self._project)
        elif (response := pending.response) is not None and redactor.is_complete:
            is_kept = len(response) <= _RESPONSE_BYTES_MAX and redactor.data(response) == response
            result = calls_pb2.StoredResult(response=response if is_kept else None)
        machine_loss = Loss(is_privileged=self._is_privileged, has_containers=self.has_containers)
        loss = msgspec.structs.replace(machine_loss, has_start_command=self.has_start_command)
        if orphans := self.programs.orphans:
            loss |= Loss(programs=(*redactor.programs(self.programs._replace(commands=orphans)),))
        if self.memory_files:
            names = map(redactor.text, self.memory_files) if redactor.is_complete else [MORE]
            loss |= Loss(memory_files=limit_programs(names))
        if self.is_at_rest and pending.step.kind == pb.STEP_KIND_END and not pending.step.gap:
            # A start on this node would bring back only the storage of its containers.
            loss = machine_loss
        encoded = b"" if result is None else result.SerializeToString()
        return msgspec.structs.replace(
            record,
            result=encoded,
            losses=msgspec.msgpack.encode(loss) if loss else b"",
            restored_epoch=pending.restored_epoch,
        )

    def _origin_flag(self, step: pb.Step) -> int:
        return segment.IS_ORIGIN if step.number in self.origins else 0

    def _note_change(self, step: pb.Step, record: StepRecord) -> None:
        is_call = step.kind not in (pb.STEP_KIND_START, pb.STEP_KIND_END)
        has_same_files = not (step.gap or record.delta or record.delta_chunks)
        if not (is_call and has_same_files and [*step.programs] == self._last_programs):
            self.changed_number = step.number
        if record.losses != self._last_losses:
            self.changed_number = step.number
        self._last_losses = record.losses
        self._last_programs = None if step.gap else [*step.programs]

    def keep(self, steps: Sequence[PendingStep], gap: str, *, with_texts: bool = True) -> None:
        """Keep steps in memory until the log takes them. Blocks if it must redact secrets."""
        for step in (each.step for each in steps):
            step.snapshot = step.previous_snapshot = ""
            del step.changed_paths[:]
            step.gap = gap
            if with_texts:
                self.redactor.finish(step, texts.RawTexts(), 0)
            else:
                texts.withhold(step)
            texts.shorten(step)
            self.unstored.append(step)
        if len(self.unstored) > _UNSTORED_STEPS_MAX:
            del self.unstored[:-_UNSTORED_STEPS_MAX]
            self.unstored[0].gap += "; the steps before it are missing for the same reason"

    def _read_texts(self, pending: PendingStep, changed: ChangedPaths | None) -> texts.RawTexts:
        output = b""
        is_whole = not pending.step.output_bytes
        if pending.exec_ is not None and pending.step.output_bytes and self._output_bytes:
            output, is_whole = texts.read_output(pending.exec_, self._output_bytes, self._project)
        return texts.RawTexts(output, is_whole, changed.paths if changed else (), self.programs)

    def _name_files(self, step: pb.Step) -> None:
        step.snapshot = step_name(self._sandbox_id, step.number)
        if self.files_number >= 0:
            step.previous_snapshot = step_name(self._sandbox_id, self.files_number)


def _add_paths(
    log: LogWriter, step: pb.Step, changed: ChangedPaths | None, text: str
) -> tuple[bytes, bool]:
    """Store a redacted list. Return `StepRecord.path_chunks`, and whether no path is missing."""
    if changed is None:
        return b"", False
    step.changed_count = len(changed.paths)
    step.generated_count = changed.generated_count
    if not text:
        return b"", changed.is_complete and not changed.paths
    *first, rest = text.split("\0", texts.PATHS_MAX)
    step.changed_paths[:] = [it[: texts.PATH_LENGTH_MAX] for it in first]
    if not rest and step.changed_paths == first:
        return b"", changed.is_complete
    data = text.encode()
    size = data.rfind(b"\0", 0, LIST_BYTES_MAX) + 1
    chunks, added_bytes = append_paths(log, data[:size])
    step.added_bytes += added_bytes
    return chunks, changed.is_complete and size == len(data)


def _lacks_paths(
    steps: Sequence[PendingStep], last: segment.Entry | None, record: StepRecord, *, has_all: bool
) -> bool:
    """Return whether the sandbox may have changed paths since `last` that a record lacks."""
    is_start = steps[0].step.kind == pb.STEP_KIND_START
    if is_start and last is None:  # the files with which a stream begins are no change
        return any(it.step.kind not in (pb.STEP_KIND_START, pb.STEP_KIND_END) for it in steps)
    if is_start and last is not None and not last.flags & segment.HAS_FILES:
        return True  # a restore discards the changes of a gap
    return bool(record.delta or record.delta_chunks) and not has_all


def _append(
    log: LogWriter, stream: str, step: pb.Step, record: StepRecord, flags: int, call: int = 0
) -> None:
    if step.kind == pb.STEP_KIND_COMMAND:
        flags |= segment.COMMAND
    if step.kind == pb.STEP_KIND_END:
        flags |= segment.END
    if step.HasField("exit"):
        flags |= segment.HAS_EXIT_CODE
    if not step.gap:
        flags |= segment.HAS_FILES
    if record.delta or record.delta_chunks:
        flags |= segment.HAS_CHANGES
    if record.checkpoint is not None:
        flags |= segment.CHECKPOINT
    if step.changed_paths:
        flags |= segment.HAS_PATHS
    if step.exit.reason == DATA_UNAVAILABLE:
        flags |= segment.LACKED_DATA
    if step.exit.reason == LEASE_EXPIRED:
        flags |= segment.LACKED_LEASE
    if step.kind == pb.STEP_KIND_NOTICE:
        flags |= segment.NOTICE
    if step.kind == pb.STEP_KIND_TURN:
        flags |= segment.TURN
    if step.resumes:
        flags |= segment.RESUMES
    now_ms = time.time_ns() // 1_000_000
    usage = step.exit.usage
    entry = segment.Entry(
        step.number,
        flags,
        step.exit.exit_code,
        now_ms,
        step.added_bytes,
        cpu_us=max(0, usage.cpu_time.ToMicroseconds()),
        peak_memory_bytes=max(0, usage.peak_memory_bytes),
        call=call,
    )
    record = msgspec.structs.replace(record, message=step.SerializeToString())
    log.append_step(stream, entry, msgspec.msgpack.encode(record))
