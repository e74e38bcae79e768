"""The output, the resource usage and the result of a command, and the errors of a failed one."""

from dataclasses import dataclass, field
from typing import Final, Literal

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.errors import ClientError
from prism_client.hints import HintsMixin
from prism_contract.causes import (
    CPU_TIME_EXCEEDED,
    DATA_UNAVAILABLE,
    LEASE_EXPIRED,
    NODE_OVERLOADED,
    explain_unavailable_data,
)
from prism_contract.limits import MIB
from prism_contract.reasons import RECREATE, origin_of

StreamName = Literal["stdout", "stderr"]


@dataclass(frozen=True)
class Output:
    """A part of the output of a command.

    Attributes:
        stream: Where the command wrote it. With a terminal, all output is "stdout".
        data: The bytes. A part can end in the middle of a line or a character.
    """

    stream: StreamName
    data: bytes

    @property
    def text(self) -> str:
        """The data as text. Bytes that are not UTF-8 are replaced."""
        return self.data.decode(errors="replace")


@dataclass(frozen=True)
class Usage:
    """Resource usage of a whole sandbox, during a command or so far, as measured by its node.

    Attributes:
        cpu_s: CPU time in seconds.
        peak_memory_bytes: Peak memory usage. The page cache counts only while it grows or shrinks.
        written_bytes: How much the files on its disk have grown. Volumes do not count.
        oom_kills: Number of processes that the out-of-memory killer has killed, including children
            of a command.
        overlaps: Whether another command ran at the same time. The figures include that command.
        cpu_wait_s: An estimate of how long the sandbox had no CPU because of other work on its
            node. None unless this is the usage of a command with `timeout` or `cpu_time`.
        run_s: Elapsed time of the command on its node. None if `cpu_wait_s` is None.
    """

    cpu_s: float
    peak_memory_bytes: int
    written_bytes: int
    oom_kills: int
    overlaps: bool = False
    cpu_wait_s: float | None = None
    run_s: float | None = None

    def __str__(self) -> str:
        wait_s = self.cpu_wait_s or 0.0
        kills = f", {self.oom_kills} killed for lack of memory" if self.oom_kills else ""
        return (
            f"{self.cpu_s:.2f} s of CPU time, {self.peak_memory_bytes / MIB:.0f} MiB of memory at "
            f"most, {self.written_bytes / MIB:.1f} MiB written{kills}"
            + (f", waited {wait_s:.1f} s for a CPU" if wait_s >= 0.1 else "")
            + (", together with other commands" if self.overlaps else "")
        )

    @classmethod
    def from_exit(cls, ended: pb.ExecExit) -> "Usage | None":
        """Return the usage of a command; None if it was not measured."""
        if not ended.HasField("usage"):
            return None
        used = ended.usage
        cpu_s = used.cpu_time.seconds + used.cpu_time.nanos / 1e9
        wait_s = used.cpu_wait.ToNanoseconds() / 1e9 if used.HasField("cpu_wait") else None
        run_s = used.run_time.ToNanoseconds() / 1e9 if used.HasField("run_time") else None
        return cls(
            cpu_s=cpu_s,
            peak_memory_bytes=used.peak_memory_bytes,
            written_bytes=used.written_bytes,
            oom_kills=used.oom_kills,
            overlaps=used.overlaps,
            cpu_wait_s=wait_s,
            run_s=run_s,
        )

    @classmethod
    def from_proto(cls, used: pb.SandboxUsage) -> "Usage | None":
        """Return the usage of a sandbox; None if it was not measured."""
        if not used.HasField("peak_memory_bytes"):
            return None
        cpu_s = used.cpu_time.ToNanoseconds() / 1e9
        return cls(cpu_s, used.peak_memory_bytes, used.disk_bytes, used.oom_kills)


#: The error messages of sh for the most common features of bash.
_NEEDS_BASH: Final = (": source: not found", ": [[: not found", ": Illegal option -o pipefail")


@dataclass(frozen=True)
class Result(HintsMixin):
    """How a command ended, with its output.

    Attributes:
        exit_code: Exit status. If a signal ended the command, 128 plus the number of the signal.
        stdout_bytes: Standard output.
        stderr_bytes: Standard error.
        signal: Number of the signal that ended the command; otherwise 0.
        reason: Why the command failed: OUT_OF_MEMORY, TIMEOUT, CPU_TIME_EXCEEDED, NOT_FOUND,
            NOT_EXECUTABLE or DISCONNECTED. Otherwise empty. Only the `result` of an error can have
            a fault of the cluster: NODE_OVERLOADED, DATA_UNAVAILABLE or LEASE_EXPIRED.
        is_truncated: Whether the beginning of the output is missing, because there was more than
            the limit, or than the node keeps while nobody reads.
        step: The number of its step in the history of the sandbox; None if there is no history.
        usage: The resource usage of the sandbox while the command ran. None if the node has no
            cgroups, or if `prism-agent` was restarted or the sandbox was checkpointed during the
            command.
    """

    exit_code: int
    stdout_bytes: bytes = b""
    stderr_bytes: bytes = b""
    signal: int = 0
    reason: str = ""
    is_truncated: bool = False
    step: int | None = None
    usage: Usage | None = field(default=None, compare=False)

    @property
    def stdout(self) -> str:
        """Standard output as text. Bytes that are not UTF-8 are replaced."""
        return self.stdout_bytes.decode(errors="replace")

    @property
    def stderr(self) -> str:
        """Standard error as text. Bytes that are not UTF-8 are replaced."""
        return self.stderr_bytes.decode(errors="replace")


def result_of(ended: pb.ExecExit) -> Result:
    """Return how a command ended, without its output."""
    return Result(
        exit_code=exit_code_of(ended),
        signal=ended.signal,
        reason=ended.reason,
        step=ended.step or None,
        usage=Usage.from_exit(ended),
    )


def exit_code_of(ended: pb.ExecExit) -> int:
    """Return the exit status of a command, as a shell would."""
    return ended.exit_code or (128 + ended.signal if ended.signal else 0)


def describe_failure(result: Result) -> str:
    """Return how a command failed, with the last line of its output."""
    reason = f" ({result.reason})" if result.reason else ""
    if not reason and result.usage is not None and result.usage.oom_kills:
        reason = " (a process was killed for lack of memory)"
    last_line = (result.stderr.strip() or result.stdout.strip()).rpartition("\n")[2]
    output = f": {last_line[:500]}" if last_line else ""
    hint = "; for bash, use `bash=True`" if last_line.endswith(_NEEDS_BASH) else ""
    return f"the command ended with status {result.exit_code}{reason}{output}{hint}"


class ExecError(ClientError, HintsMixin):
    """A command exited with a status other than 0, and the caller asked for a check.

    Attributes:
        result: How the command ended, with its output.
    """

    reason = "COMMAND_FAILED"

    def __init__(self, message: str, result: Result) -> None:
        super().__init__(message)
        self.result = result


class ExecTimeoutError(ExecError, TimeoutError):
    """A command was killed at its `timeout` or its `cpu_time`. Check `origin` before you score it.

    The reasons COMMAND_TIMEOUT and CPU_TIME_EXCEEDED have the origin "sandbox". NODE_OVERLOADED has
    the origin "cluster": the command has waited for a CPU for over a third of its `timeout`, or
    its node cannot tell whether it has exceeded its `cpu_time`.
    """

    reason = "COMMAND_TIMEOUT"


def check_time_limits(result: Result, timeout_s: float | None) -> None:
    """Raise `ExecTimeoutError` if a command was killed at one of its time limits."""
    if result.reason == CPU_TIME_EXCEEDED:
        error = ExecTimeoutError("the command used more CPU time than its cpu_time", result)
        error.reason = CPU_TIME_EXCEEDED
        raise error
    if result.reason == "TIMEOUT":
        raise ExecTimeoutError(_describe_timeout(timeout_s), result)


def _describe_timeout(timeout_s: float | None) -> str:
    # A client that only attaches does not know the limit.
    limit = "its time limit" if timeout_s is None else f"{timeout_s:g} s"
    return f"the command took longer than {limit}"


class OutputTooLargeError(ClientError):
    """A command has written more than a result holds by default, and no `output_limit` was given.

    Attributes:
        result: How the command ended, with the end of its output.
    """

    reason = "OUTPUT_TOO_LARGE"

    def __init__(self, result: Result, limit: int) -> None:
        super().__init__(
            f"the command ended with status {result.exit_code}, but has written more than "
            f"{limit // MIB} MiB; set output_limit, or read the output while the command runs"
        )
        self.result = result


class OutputLostError(ClientError):
    """A part of a command's output is no longer stored, because nobody has read it in time.

    An iteration raises it at the place of the gap, and the next iteration continues after the gap.
    The origin is "cluster" if a broken connection has kept the reader away, and otherwise "caller".

    Attributes:
        missed_bytes: The size of the gap.
        result: From `wait` and `exec`: how the command ended, with the output after the last gap.
            None in an iteration.
    """

    reason = "OUTPUT_LOST"

    def __init__(self, missed_bytes: int, *, is_outage: bool = False) -> None:
        why = "the connection was broken" if is_outage else "nobody was reading"
        super().__init__(
            f"{missed_bytes} bytes of output are no longer stored, because {why}",
            metadata={"origin": "cluster", "retry": RECREATE} if is_outage else None,
        )
        self.missed_bytes = missed_bytes
        self.result: Result | None = None


class DataUnavailableError(ClientError):
    """Files of an image could not be read while a command ran. The cluster has caused this.

    The exit status can be 0, because a pipe or a test runner can hide the failed read.

    Attributes:
        result: How the command ended, with its output.
    """

    reason = DATA_UNAVAILABLE

    def __init__(self, result: Result) -> None:
        super().__init__(f"files of the image could not be read, and {describe_failure(result)}")
        self.result = result
        explain_unavailable_data(self)


class LeaseExpiredError(ClientError):
    """A command failed after it was held up, because its node could not reach the control plane.

    The cluster has caused this. For example, `timeout 45 pytest` fails after a freeze of a minute.

    Attributes:
        result: How the command ended, with its output.
    """

    reason = LEASE_EXPIRED

    def __init__(self, result: Result) -> None:
        super().__init__(
            f"an outage of the cluster has held up a command, and {describe_failure(result)}; "
            f"try again in a new sandbox ({LEASE_EXPIRED}: the cluster has caused this)",
            metadata={"cause": LEASE_EXPIRED, "retry": RECREATE},
        )
        self.result = result


def is_spoiled(reason: str) -> bool:
    """Return whether the reason of an exit says that the cluster has spoiled the command."""
    return bool(reason) and origin_of(reason) == "cluster"


def check_cluster_faults(result: Result, timeout_s: float | None = None) -> None:
    """Raise an error of the cluster if it has spoiled a command, whatever the exit status is.

    All interfaces get their exits through this function (docs/adr/0235).
    """
    if not is_spoiled(result.reason):
        return
    if result.reason == DATA_UNAVAILABLE:
        raise DataUnavailableError(result)
    if result.reason == LEASE_EXPIRED:
        raise LeaseExpiredError(result)
    error: ClientError
    if result.reason == NODE_OVERLOADED:
        problem = "the node could not measure the command's CPU time"
        if result.exit_code:  # a command that was killed at its timeout has failed
            problem = f"{_describe_timeout(timeout_s)} on an overloaded node, or {problem}"
        error = ExecTimeoutError(
            f"{problem} ({NODE_OVERLOADED}: the cluster has caused this, so try again, or reserve "
            "CPU for the sandbox)",
            result,
        )
    else:
        error = ClientError(describe_failure(result))
    error.reason = result.reason
    error.metadata = {"retry": RECREATE}
    raise error


def check_exit(ended: pb.ExecExit, timeout_s: float | None = None) -> None:
    """Like `check_cluster_faults`, for a caller that has passed the output on."""
    if is_spoiled(ended.reason):
        check_cluster_faults(result_of(ended), timeout_s)
