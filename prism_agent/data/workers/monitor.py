"""The agent's side of one job in a worker. Like OpenSSH's monitor, it checks each request."""

import contextlib
import os
import socket
import time
from collections.abc import Generator, Sequence
from typing import Any, Final

from prism_agent.data.workers import allowance, channel, jobs
from prism_agent.data.workers.channel import ClosedError, ProtocolError
from prism_agent.data.workers.failures import Failure
from prism_agent.data.workers.grants import Caller
from prism_agent.data.workers.stopping import Stop, stop_of_thread
from prism_agent.linux.user_namespace import can_mount
from prism_daemon_base.confinement.files import seal

#: The time in which a cancelled job must end. Then its worker is killed, with all other jobs.
CANCEL_TIMEOUT_S: Final = 60.0


class Monitor:
    """Runs a job on a connection to a worker. Call `close` after `run`. Methods block."""

    def __init__(self, connection: socket.socket, job: jobs.Job) -> None:
        self._link = channel.ToWorker(connection)
        self._job = job
        self._granted: jobs.Granted = {}
        #: The open blocks, by the name and the subject of their requests; the latest is last.
        self._blocks: dict[tuple[str, str], contextlib.ExitStack] = {}
        #: The error of the last request that has failed.
        self._last_error: Exception | None = None
        #: While the agent waits for the worker: the `Stop` of that wait, and its monotonic start.
        self._wait: tuple[Stop | None, float] = None, 0.0
        #: The sum of `_late_s` of all earlier waits. The agent's own time does not count.
        self._earlier_late_s = 0.0

    def run(self, arguments: Sequence[object]) -> Generator[Any, None, Any]:
        """Serve the job's requests, yield its parts, and return its result or raise its error.

        Raises:
            ClosedError, ProtocolError: The caller must kill the worker.
        """
        job = self._job
        encoded, self._granted = jobs.encode_arguments(arguments)
        Caller().add_to(self._granted)
        cpu_s = min(job.cpu_s, allowance.WORKER_CPU_S)
        is_stoppable = stop_of_thread.get(None) is not None
        self._link.send(channel.Start(job.name, encoded, cpu_s, is_stoppable))
        try:
            end = yield from self._serve_until_end()
        except (ClosedError, ProtocolError):
            raise
        except BaseException:
            self._cancel()
            raise
        if isinstance(end, channel.Result):
            return jobs.decode(end.value, None if job.is_stream else job.result_type)
        if end.is_of_agent and self._last_error is not None:
            raise self._last_error
        raise end.to_error()

    @property
    def buffered_bytes(self) -> int:
        """The size of the worker's message in the agent's memory. Thread-safe."""
        return self._link.buffered_bytes

    def is_overdue(self) -> bool:
        """Return whether the job goes on long after its cancellation. Thread-safe."""
        return self._earlier_late_s + self._late_s() > CANCEL_TIMEOUT_S

    def _late_s(self) -> float:
        """Return how long the current wait for the worker has lasted after the cancellation."""
        stop, began_s = self._wait
        if stop is None or stop.set_s is None:
            return 0.0
        return time.monotonic() - max(stop.set_s, began_s)

    def close(self) -> None:
        """End the blocks that the worker has left open, such as the freeze of a disk."""
        self._last_error = None  # a cycle would keep the runner, and so the worker
        with contextlib.ExitStack() as stack:
            for block in self._blocks.values():
                stack.push(block)

    def _serve_until_end(self) -> Generator[Any, None, channel.Result | Failure]:
        while True:
            self._wait = stop_of_thread.get(None), time.monotonic()
            message = self._link.receive(self._job.message_bytes_max)
            late_s = self._late_s()
            self._wait = None, 0.0  # first, or `is_overdue` could count this wait twice
            self._earlier_late_s += late_s
            match message:
                case channel.Request() | channel.EndBlock():
                    self._answer(message)
                case channel.Part():
                    if not self._job.is_stream:
                        raise ProtocolError("the job is no stream")
                    part = jobs.decode(message.value, self._job.result_type)
                    self._link.send(channel.Result())
                    yield part
                case _:
                    return message

    def _answer(self, message: channel.Request | channel.EndBlock) -> None:
        try:
            result = self._serve(message)
            if isinstance(result, jobs.Descriptor):
                result = _sealed(result)
        except ProtocolError:
            raise
        except Exception as error:  # noqa: BLE001 - raised in the worker
            self._last_error = error
            self._link.send(Failure.of(error))
            return
        if isinstance(result, jobs.Descriptor):
            self._link.send(channel.Result(), [result])
        else:
            self._link.send(channel.Result(jobs.encode(result)))

    def _serve(self, message: channel.Request | channel.EndBlock) -> object:
        key = message.name, message.subject
        if key not in self._granted:
            raise ProtocolError(f"the job was not granted {message.name}")
        if isinstance(message, channel.EndBlock):
            if key not in self._blocks:
                raise ProtocolError(f"{message.name} has not begun")
            self._blocks.pop(key).close()
            return None
        if key in self._blocks:
            raise ProtocolError(f"{message.name} has not ended")
        kind, method = self._granted[key]
        result = method(*jobs.decode(message.arguments, kind.arguments_type))
        if kind.is_block:
            block = contextlib.ExitStack()
            result = block.enter_context(result)
            self._blocks[key] = block
        return result

    def _cancel(self) -> None:
        """Let the job's next request fail, and wait for its end. Until then it needs its pins."""
        stop = Stop()
        stop.set()
        self._wait = stop, time.monotonic()
        with contextlib.suppress(OSError, ClosedError):
            self._link.socket.shutdown(socket.SHUT_WR)
            self._link.left_s = CANCEL_TIMEOUT_S
            while True:
                self._link.receive(self._job.message_bytes_max)


def _sealed(descriptor: jobs.Descriptor) -> jobs.Descriptor:
    """Replace a descriptor by one that does not lead out of the worker's root directory."""
    if not can_mount():  # then the worker has no root directory of its own
        return descriptor
    try:
        return jobs.Descriptor(seal(descriptor))
    finally:
        os.close(descriptor)
