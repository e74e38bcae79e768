"""One exec: a command that runs or has run in a sandbox, and its record on disk."""

import asyncio
import contextlib
import hashlib
import logging
import os
import signal
from pathlib import Path
from typing import Annotated, Final

import msgspec
from google.protobuf.timestamp_pb2 import Timestamp
from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.guest.supervisor import exec_records
from prism_agent.guest.supervisor.output_ring import Ring
from prism_agent.guest.supervisor.output_store import RingStore
from prism_agent.guest.supervisor.protocol import (
    RING_HEADER_BYTES,
    ProtocolError,
    Reason,
    RingHeader,
    State,
)
from prism_agent.sandboxes.execs.stdin import ExecInput
from prism_contract.causes import (
    CPU_TIME_EXCEEDED,
    DATA_UNAVAILABLE,
    LEASE_EXPIRED,
    NODE_OVERLOADED,
)
from prism_contract.numerals import is_integer, parse_integer
from prism_daemon_base.notifier import NextChange

logger = logging.getLogger(__name__)

#: The format of `ExecRecord`. A record with another version is treated as invalid.
VERSION: Final = 1
#: The exit reason of an exec that ended because its sandbox was stopped.
SANDBOX_ENDED: Final = "SANDBOX_ENDED"
#: A window with less room than this counts as full: each piece of output needs a header too.
_WINDOW_ROOM_BYTES: Final = 4096
#: Records from a saved virtual machine are untrusted, so their numbers are limited to the range of
#: the API's fields.
_Amount = Annotated[int, msgspec.Meta(ge=0, le=2**62)]


class ExecUsage(msgspec.Struct, array_like=True, gc=False):
    """The resource usage of a sandbox during an exec; see the API's message of this name."""

    cpu_ns: _Amount
    peak_memory_bytes: _Amount
    written_bytes: _Amount
    oom_kills: _Amount
    overlaps: bool
    cpu_wait_ns: _Amount | None = None
    run_ns: _Amount = 0


class ExecRecord(msgspec.Struct, kw_only=True):
    """The state of an exec that a restarted agent needs, in addition to its ring.

    Written before the exec starts, and again when it has ended.
    """

    version: int = VERSION
    exec_id: str
    #: Number in the sandbox. Used in file names and in messages to the supervisor.
    number: int
    request_id: str
    #: Digest of the request, to refuse a different request with the same id.
    digest: str
    #: The command, truncated to `limits.ARGV_KEPT_MAX` characters.
    argv: list[str]
    start_time_s: Annotated[float, msgspec.Meta(ge=0, le=2**34)]
    #: The sandbox's count of OOM kills at the time when the exec started.
    oom_kills: int
    stdin: bool
    #: The exec has a terminal. Its output is then a single stream.
    terminal: bool = False
    #: The exec has ended, and `out_of_memory` is final.
    settled: bool = False
    #: The kernel killed the exec for lack of memory. Exit code and signal are in the ring's header.
    out_of_memory: bool = False
    #: A read of the sandbox's image has failed while the exec ran.
    data_unavailable: bool = False
    #: While its node had no lease, the exec was frozen, or may have waited for its client.
    held_up: bool = False
    #: Kill the exec when it has had no client for some time.
    kill_on_disconnect: bool = False
    #: The exec was sent a SIGKILL because it had no client.
    disconnected: bool = False
    #: The exec ended because its sandbox was stopped, or too late to become a step.
    interrupted: bool = False
    #: A tool runs the exec for its own purposes. People do not see it in lists and logs.
    helper: bool = False
    #: The logs have the exec's output only if a request names the exec.
    omit_from_logs: bool = False
    #: The exec was started in the background: no client has waited for its end.
    detached: bool = False
    #: Its client starts it again after a recovery, like a start command.
    restarts: bool = False
    #: It continues the session of an agent after a recovery.
    resumes: bool = False
    #: The request has set environment variables. Their values are not stored.
    has_variables: bool = False
    #: Seconds after which the supervisor ends the exec; 0 means no time limit.
    timeout_s: float = 0.0
    #: It has reached that limit because it had to wait for a CPU, or its CPU time is unknown.
    overloaded: bool = False
    #: The CPU time after which the agent ends the exec; 0 means no limit.
    cpu_time_ns: _Amount = 0
    #: With that limit: the CPU time of the sandbox when the exec started.
    cpu_start_ns: _Amount | None = None
    cpu_time_exceeded: bool = False
    #: The number of its step in the history of the sandbox; 0 means that it has none.
    step: _Amount = 0
    #: The resource usage. None if the exec still runs, or was not measured.
    usage: ExecUsage | None = None


def request_digest(start: sandbox_pb2.ExecStart) -> str:
    """Return a digest of a request. Repetitions of a request have the same digest."""
    copy = sandbox_pb2.ExecStart()
    copy.CopyFrom(start)
    copy.request_id = ""
    copy.wait_ready = False
    copy.not_reading = False
    copy.ClearField("received")
    return hashlib.blake2b(copy.SerializeToString(deterministic=True), digest_size=16).hexdigest()


class Exec(NextChange):
    """The state of one exec.

    Args:
        ring_store: Where the sandbox's rings and records are.
        record: The exec's record; `save` writes it.
    """

    def __init__(self, ring_store: RingStore, record: ExecRecord) -> None:
        super().__init__()
        self.record = record
        self._ring_store = ring_store
        #: A string, because a `Path` takes longer to build than its file to open.
        self.ring_path = ring_store.ring(record.number)
        #: Capacity of the ring; 0 until it has been read from the file's size.
        self._ring_bytes = 0
        #: The ring's header when it was last read; None if not read yet, or the ring was deleted.
        self.header: RingHeader | None = None
        #: The sandbox ended first, so there is no exit status.
        self.lost = False
        #: The connection broke before the supervisor received the request. The exec never ran.
        self.not_received = False
        #: The exec has ended, its pipes are closed, and the supervisor has removed it.
        self.removed_by_supervisor = False
        #: The errno if the supervisor could not start the exec, or 0.
        self.start_errno = 0
        #: Clients that follow the exec, and the offset up to which each has read.
        self.readers: dict[object, int] = {}
        #: The window that was last sent to the supervisor.
        self.window = 0
        #: The rows and columns that a client has last given to its terminal.
        self.terminal_size: tuple[int, int] | None = None
        #: Allows the exec to overwrite output, some time after the last client left.
        self.overwrite_timer: asyncio.TimerHandle | None = None
        #: Kills an exec with `kill_on_disconnect`, some time after the last client left.
        self.kill_timer: asyncio.TimerHandle | None = None
        #: The user id and the name of its shell session, until the sandbox ends.
        self.session: str | None = None
        #: With a session: its user, as UID:GID.
        self.session_user = ""
        self.input = ExecInput()
        self._unreadable_logged = False

    @property
    def ring_bytes(self) -> int:
        """Capacity of the ring."""
        if not self._ring_bytes:
            try:
                self._ring_bytes = os.stat(self.ring_path).st_size - RING_HEADER_BYTES
            except FileNotFoundError:
                return limits.RING_BYTES
        return self._ring_bytes

    @ring_bytes.setter
    def ring_bytes(self, size: int) -> None:
        self._ring_bytes = size

    @property
    def running(self) -> bool:
        """Whether the exec runs, as far as the agent knows."""
        ended = self.header is not None and self.header.state >= State.EXITED
        return not self.lost and not self.start_errno and not ended

    @property
    def may_wait_for_clients(self) -> bool:
        """Whether the exec runs, or has ended and its pipes may still have output."""
        has_ended = self.header is not None and self.header.state >= State.EXITED
        return self.running or (has_ended and not self.removed_by_supervisor)

    @property
    def pid(self) -> int:
        """Id of the first process inside the sandbox; 0 means that it has not started."""
        return self.header.pid if self.header else 0

    def needs_client(self) -> bool:
        """Return whether the exec takes input, or can write no more until a client has read."""
        header = self.refresh()
        if self.record.stdin or header is None or self.window < 0:
            return self.record.stdin
        # An adopted exec has at least its first window.
        return header.head + _WINDOW_ROOM_BYTES > max(self.window, self.ring_bytes)

    def save(self) -> None:
        """Append the record to its file. The last complete one is valid."""
        encoded = msgspec.json.encode(self.record)
        exec_records.append(self._ring_store.records, self.record.number, encoded)

    async def wait(self) -> None:
        """Wait until the exec has ended."""
        while self.running:
            await self.changed.wait()

    def refresh(self) -> RingHeader | None:
        """Read the ring's header again. If the ring was deleted, return the last known header."""
        if self.header is not None and self.header.state is State.DRAINED:
            # The exit status is final. Only background processes may still write output.
            return self.header
        ring = self.open_ring()
        if ring is None:
            return self.header
        try:
            header = ring.header()
            # An ended exec cannot run again, even if a compromised supervisor reports that it does.
            if self.header is None or header.state >= self.header.state:
                self.header = header
        except ProtocolError as error:
            # The disk is failing, or the sandbox's kernel is compromised. Log this only once,
            # because the header is read after each message of the supervisor.
            if not self._unreadable_logged:
                self._unreadable_logged = True
                logger.error(
                    "cannot read the output of an exec",
                    extra={"path": self.ring_path, "error": str(error)},
                )
        finally:
            ring.close()
        return self.header

    def open_ring(self) -> Ring | None:
        """Open the ring for reading. Return None if it was deleted."""
        try:
            return Ring.open(self.ring_path)
        except FileNotFoundError:  # another thread may have moved it from memory to the disk
            self.ring_path = self._ring_store.ring(self.record.number)
        with contextlib.suppress(FileNotFoundError):
            return Ring.open(self.ring_path)
        return None

    def disk_bytes(self) -> int:
        """Return the disk space that the ring uses; 0 if it was deleted."""
        try:
            return os.stat(self.ring_path).st_blocks * 512
        except FileNotFoundError:
            return 0

    def remove(self) -> None:
        """Delete the exec's ring and FIFO."""
        for path in (self.ring_path, self.ring_path.removesuffix("ring") + "in"):
            with contextlib.suppress(FileNotFoundError):
                os.unlink(path)

    def exit(self) -> sandbox_pb2.ExecExit | None:
        """Return the exit status, or None if the exec runs or has no known exit status."""
        header = self.header
        if header is None or header.state < State.EXITED:
            return None
        reason = "" if header.reason is Reason.NONE else header.reason.name
        if self.record.out_of_memory:
            reason = "OUT_OF_MEMORY"
        elif self.record.disconnected and header.signal == signal.SIGKILL:
            reason = "DISCONNECTED"
        elif self.record.interrupted and not reason:
            reason = SANDBOX_ENDED
        elif self.record.data_unavailable:
            reason = DATA_UNAVAILABLE
        elif self.record.cpu_time_exceeded:
            reason = CPU_TIME_EXCEEDED
        elif self.record.held_up and _may_fail_by_delay(header):
            reason = LEASE_EXPIRED
        elif self.record.overloaded:
            reason = NODE_OVERLOADED
        status = sandbox_pb2.ExecExit(
            exit_code=header.exit_code, signal=header.signal, reason=reason, step=self.record.step
        )
        if self.record.cpu_time_exceeded:  # the same status if it has ended just before the kill
            status.exit_code = 128 + signal.SIGKILL
            status.signal = signal.SIGKILL
        if (used := self.record.usage) is not None:
            usage = status.usage
            usage.cpu_time.seconds, usage.cpu_time.nanos = divmod(used.cpu_ns, 10**9)
            usage.peak_memory_bytes = used.peak_memory_bytes
            usage.written_bytes = used.written_bytes
            usage.oom_kills = used.oom_kills
            usage.overlaps = used.overlaps
            if used.cpu_wait_ns is not None:
                usage.cpu_wait.seconds, usage.cpu_wait.nanos = divmod(used.cpu_wait_ns, 10**9)
                usage.run_time.FromNanoseconds(used.run_ns)
        return status

    def result(self) -> str:
        """Return the value of the metric label `result`."""
        header = self.header
        if header is None:
            return "lost"
        if self.record.out_of_memory:
            return "out_of_memory"
        if self.record.cpu_time_exceeded:
            return "timeout"
        if header.reason is Reason.TIMEOUT:
            return "overloaded" if self.record.overloaded else "timeout"
        if header.reason is not Reason.NONE:
            return "not_started"
        return "signaled" if header.signal else "exited"

    def info(self, argv_length_max: int | None = None) -> sandbox_pb2.ExecInfo:
        """Return the exec as an API message.

        Args:
            argv_length_max: Truncate the command to this many characters; if None, don't truncate.
        """
        if self.running:
            had_header = self.header is not None
            if (header := self.refresh()) and header.state is State.NEW and not had_header:
                self.header = None  # an exec with a header counts as started
        info = sandbox_pb2.ExecInfo(
            exec_id=self.record.exec_id,
            argv=self.record.argv
            if argv_length_max is None
            else truncate_argv(self.record.argv, argv_length_max),
            running=self.running,
            exit=self.exit(),
            sequence=self.header.sequence if self.header else 0,
            has_terminal=self.record.terminal,
            helper=self.record.helper,
            pid=self.pid,
        )
        set_time(info.start_time, self.record.start_time_s)
        if self.header is not None and self.header.state >= State.EXITED:
            set_time(info.end_time, self.header.exit_s)
        return info


def _may_fail_by_delay(header: RingHeader) -> bool:
    """Return whether an exec has failed, but not at its start or by a requested kill."""
    if header.reason is Reason.NONE:
        return header.exit_code != 0 and not header.killed
    return header.reason is Reason.TIMEOUT


def set_time(field: Timestamp, time_s: float) -> None:
    """Set a field of a message to a wall clock time."""
    field.seconds, field.nanos = divmod(int(time_s * 1e9), 10**9)


def truncate_argv(argv: list[str], length_max: int) -> list[str]:
    """Return the first `length_max` characters of a command, with "…" if more followed."""
    remaining = length_max
    for number, argument in enumerate(argv):
        # Each argument counts one character more, to limit the number of empty arguments too.
        if len(argument) + 1 > remaining:
            return [*argv[:number], f"{argument[:remaining]}…"]
        remaining -= len(argument) + 1
    return argv


def load_execs(ring_store: RingStore) -> tuple[list[Exec], int]:
    """Return the execs with a valid record in the order of their start, and the highest number.

    This deletes rings without a record. An agent creates the ring, then the record, then sends the
    request, so their execs were never started. The number of an unreadable record stays in use,
    since its exec may be running.
    """
    lines: dict[int, list[bytes]] = {}
    for first in _numbers(ring_store.records, exec_records.SUFFIX):
        try:
            lines |= exec_records.read(exec_records.path_of(ring_store.records, first))
        except OSError:
            lines |= {first + each: [] for each in range(exec_records.EXECS_PER_FILE)}
    for number in _numbers(ring_store.directory, ".ring") - lines.keys():
        (ring_store.directory / f"{number}.ring").unlink(missing_ok=True)
    records = (_last_valid(number, lines[number]) for number in sorted(lines))
    return [Exec(ring_store, each) for each in records if each], max(lines, default=0)


def _numbers(directory: Path, suffix: str) -> set[int]:
    """Return the numbers of the files with this suffix. A new sandbox has no directory yet."""
    try:
        stems = [name.removesuffix(suffix) for name in os.listdir(directory)]
    except FileNotFoundError:
        return set()
    return {parse_integer(each) for each in stems if is_integer(each)}


def _last_valid(number: int, lines: list[bytes]) -> ExecRecord | None:
    """Return the last complete record. It is untrusted if it comes from a saved virtual machine."""
    for line in reversed(lines):
        with contextlib.suppress(msgspec.MsgspecError, ValueError, RecursionError):
            record = msgspec.json.decode(line, type=ExecRecord)
            return record if (record.number, record.version) == (number, VERSION) else None
    return None
