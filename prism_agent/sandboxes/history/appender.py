"""Appends the steps of one sandbox to its log, with their texts and their changes."""

import time
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Final

import msgspec
from prism.history.v1 import history_pb2 as pb

from prism_agent.data.logs import paths, segment
from prism_agent.data.logs.log import LogWriter
from prism_agent.data.logs.steps import StepRecord
from prism_agent.data.logs.tracker import Changes
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.history import texts
from prism_contract.causes import DATA_UNAVAILABLE
from prism_contract.image_names import step_name

#: At most this many steps wait in memory while the node's disk is full. The oldest are dropped.
_UNSTORED_STEPS_MAX: Final = 1000
QUOTA_IS_FULL: Final = "the quota of the project for snapshots is full"


@dataclass(slots=True)
class PendingStep:
    """A step that is not stored yet.

    Attributes:
        disk_key: The `Record.disk_key` of the disk with the step's files.
        layers: The step's files as layers, if they are known without reading the disk.
    """

    step: pb.Step
    disk_key: str
    exec_: Exec | None = None
    layers: tuple[str, ...] | None = None


class StepAppender:
    """Writes the stream of one sandbox. For one thread at a time.

    Args:
        sandbox_id: The sandbox.
        show_paths: Turns paths of its tree into those that its programs see.
    """

    def __init__(self, sandbox_id: str, show_paths: Callable[[Sequence[bytes]], list[str]]) -> None:
        self._sandbox_id, self._show_paths = sandbox_id, show_paths
        self.redactor = texts.Redactor()
        #: A restarted agent that lacks the value of a secret cannot redact it, and stores no texts.
        self.can_redact = True
        #: The number of the last step that has files, or -1.
        self.files_number = -1
        #: Steps that the log has refused. They are appended later, without their files.
        self.unstored: list[pb.Step] = []

    def append(
        self, log: LogWriter, stream: str, steps: Sequence[PendingStep], changes: Changes, gap: str
    ) -> str:
        """Append steps that share their files. Return why they have none, if so. Blocking."""
        done = 0
        try:
            while self.unstored:
                _append(log, stream, self.unstored[0], StepRecord(), segment.LACKS_TEXT)
                del self.unstored[0]
            for each in steps:
                step, own = each.step, Changes() if done else changes
                if each.exec_ is not None and step.output_bytes and self.can_redact:
                    step.output = texts.last_output(each.exec_, self.redactor)
                if not gap:
                    own = self._describe_files(log, step, own)
                self._finish_texts(step, gap)
                _append(log, stream, step, own.record, segment.LACKS_PATHS * own.lacks_paths)
                self.files_number, done = self.files_number if gap else step.number, done + 1
        except OSError as error:
            self.keep(steps[done:], gap := f"it could not be stored: {error.strerror or error}")
        return gap

    def keep(self, steps: Sequence[PendingStep], gap: str) -> None:
        """Keep steps in memory until the log takes them."""
        for step in (each.step for each in steps):
            step.snapshot = step.previous_snapshot = ""
            del step.changed_paths[:]
            self._finish_texts(step, gap)
            texts.shorten(step)
            self.unstored.append(step)
        del self.unstored[:-_UNSTORED_STEPS_MAX]

    def _finish_texts(self, step: pb.Step, gap: str) -> None:
        step.gap = gap
        if not self.can_redact:
            del step.argv[:]
        self.redactor.step(step)
        if gap == QUOTA_IS_FULL:
            texts.shorten(step)

    def _describe_files(self, log: LogWriter, step: pb.Step, changes: Changes) -> Changes:
        """Complete a step that has files. Append its paths, unless the step has room for all."""
        step.snapshot = step_name(self._sandbox_id, step.number)
        step.added_bytes = changes.added_bytes
        if self.files_number >= 0:
            step.previous_snapshot = step_name(self._sandbox_id, self.files_number)
        shown = self._show_paths(changes.paths)
        step.changed_count = len(shown)
        if not (shown and self.can_redact):
            return changes._replace(lacks_paths=changes.lacks_paths or bool(shown))
        text = self.redactor.text("\0".join(shown) + "\0")
        *first, rest = text.split("\0", texts.PATHS_MAX)
        step.changed_paths[:] = [it[: texts.PATH_LENGTH_MAX] for it in first]
        if not rest and step.changed_paths == first:
            return changes
        data = text.encode()
        size = data.rfind(b"\0", 0, paths.LIST_BYTES_MAX) + 1
        chunks, added_bytes = paths.append_paths(log, data[:size])
        step.added_bytes += added_bytes
        record = msgspec.structs.replace(changes.record, path_chunks=chunks)
        return changes._replace(record=record, lacks_paths=changes.lacks_paths or size < len(data))


def _append(log: LogWriter, stream: str, step: pb.Step, record: StepRecord, flags: int) -> None:
    flags |= (
        segment.COMMAND * (step.kind == pb.STEP_KIND_COMMAND)
        | segment.END * (step.kind == pb.STEP_KIND_END)
        | segment.HAS_EXIT_CODE * step.HasField("exit")
        | segment.HAS_FILES * (not step.gap)
        | segment.HAS_CHANGES * bool(record.delta or record.delta_chunks)
        | segment.CHECKPOINT * (record.checkpoint is not None)
        | segment.HAS_PATHS * bool(step.changed_paths)
        | segment.LACKED_DATA * (step.exit.reason == DATA_UNAVAILABLE)
    )
    now_ms, usage = time.time_ns() // 1_000_000, step.exit.usage
    entry = segment.Entry(
        step.number, flags, step.exit.exit_code, now_ms, step.added_bytes,
        cpu_us=max(0, usage.cpu_time.ToMicroseconds()),
        peak_memory_bytes=max(0, usage.peak_memory_bytes),
    )  # fmt: skip
    record = msgspec.structs.replace(record, message=step.SerializeToString())
    log.append_step(stream, entry, msgspec.msgpack.encode(record))
