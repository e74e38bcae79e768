"""The commands in a fake sandbox."""

import threading
from collections import deque
from collections.abc import Callable
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

WAIT_S = 20.0


class FakeExec:
    """A command in a sandbox, which is a Python function."""

    def __init__(self, exec_id: str, start: pb.ExecStart, program: Callable[["FakeExec"], int]):
        self.exec_id = exec_id
        self.start = start
        self.pieces: list[pb.ExecOutput] = []
        self.exit: pb.ExecExit | None = None
        self.stdin: deque[bytes | None] = deque()
        #: Number of bytes of numbered input; None: the agent does not know it.
        self.numbered_input: int | None = None
        self.signals: list[int] = []
        self.sizes: list[tuple[int, int]] = []
        self.changed = threading.Condition()
        self.sequence = 0
        threading.Thread(target=self._run, args=(program,), daemon=True).start()

    def _run(self, program: Callable[["FakeExec"], Any]) -> None:
        result = program(self)
        with self.changed:
            if isinstance(result, pb.ExecExit):
                self.exit = result
            else:
                number = result - 128 if result > 128 else 0
                self.exit = pb.ExecExit(exit_code=result, signal=number)
            self.changed.notify_all()

    def write(self, data: bytes, stream: int = pb.OUTPUT_STREAM_STDOUT) -> None:
        with self.changed:
            self.sequence += len(data)
            self.pieces.append(
                pb.ExecOutput(sequence=self.sequence, stream=stream, data=data)  # type: ignore[arg-type]
            )
            self.changed.notify_all()

    def read(self) -> bytes | None:
        """Return a chunk of standard input; None at its end."""
        with self.changed:
            assert self.changed.wait_for(lambda: self.stdin, WAIT_S)
            return self.stdin.popleft()

    def next_signal(self) -> int:
        with self.changed:
            assert self.changed.wait_for(lambda: self.signals, WAIT_S)
            return self.signals.pop(0)

    def receive(self, request: Any) -> None:
        with self.changed:
            kind = request.WhichOneof("request")
            if kind == "stdin" and request.stdin_sequence and self.numbered_input is not None:
                begin = request.stdin_sequence - len(request.stdin)
                assert begin <= self.numbered_input
                if new := request.stdin[self.numbered_input - begin :]:
                    self.stdin.append(new)
                    self.numbered_input += len(new)
            elif kind == "stdin":
                self.stdin.append(request.stdin)
            elif kind == "stdin_eof":
                self.stdin.append(None)
            elif kind == "signal":
                self.signals.append(request.signal)
            elif kind == "resize":
                self.sizes.append((request.resize.rows, request.resize.columns))
            self.changed.notify_all()

    def info(self) -> pb.ExecInfo:
        return pb.ExecInfo(
            exec_id=self.exec_id,
            argv=self.start.argv,
            running=self.exit is None,
            exit=self.exit,
            sequence=self.sequence,
            has_terminal=self.start.HasField("terminal"),
        )


def exit_with(execution: FakeExec) -> int:
    return int(execution.start.argv[1])


def echo(execution: FakeExec) -> int:
    execution.write(" ".join(execution.start.argv[1:]).encode() + b"\n")
    return 0


def shell(execution: FakeExec) -> int:
    """Print each chunk of input in hexadecimal until a `q` comes."""
    execution.write(b"ready\r\n")
    while (data := execution.read()) is not None:
        execution.write(f"<{data.hex()}>".encode())
        if b"q" in data:
            return 5
    return 0


def both(execution: FakeExec) -> int:
    execution.write(b"out \xff\x00\n")
    execution.write(b"err\n", pb.OUTPUT_STREAM_STDERR)
    return 0


def cat(execution: FakeExec) -> int:
    while (data := execution.read()) is not None:
        execution.write(data)
    return 0


def wait_signal(execution: FakeExec) -> int:
    execution.write(b"waiting\n")
    return 128 + execution.next_signal()


def count(execution: FakeExec) -> int:
    for number in range(1, 6):
        execution.write(b"%d\n" % number)
    return 7


def flood(execution: FakeExec) -> int:
    while not execution.signals and execution.sequence < 64 * 2**20:
        execution.write(b"y\n" * 4096)
    return 128 + execution.next_signal()


def out_of_memory(execution: FakeExec) -> pb.ExecExit:
    return pb.ExecExit(exit_code=137, signal=9, reason="OUT_OF_MEMORY")


def missing(execution: FakeExec) -> pb.ExecExit:
    """Answer as the supervisor of a real sandbox does."""
    line = f"prism: {execution.start.argv[0]}: No such file or directory\n"
    execution.write(line.encode(), pb.OUTPUT_STREAM_STDERR)
    return pb.ExecExit(exit_code=127, reason="NOT_FOUND")


PROGRAMS: dict[str, Callable[[FakeExec], Any]] = {
    "exit": exit_with, "echo": echo, "both": both, "shell": shell, "cat": cat, "wait": wait_signal,
    "count": count, "flood": flood, "oom": out_of_memory, "sh": shell,
}  # fmt: skip
