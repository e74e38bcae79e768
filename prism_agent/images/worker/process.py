"""Starts the worker for a task, and returns its result.

`WorkerTurns` runs code that uses workers, for one project after the other. All functions block.
"""

import asyncio
import json
import logging
import os
import subprocess
import sys
import tempfile
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from contextvars import ContextVar, copy_context
from typing import IO, Any, Final, ParamSpec, TypeVar

from prism_common.errors import InvalidArgumentError
from prism_common.limits import MIB
from prism_daemon.cancellation import join_thread
from prism_daemon.fairness import SharedSlots

logger = logging.getLogger(__name__)

#: Sizes of a result, and of the text of an error.
_RESULT_BYTES_MAX, _ERROR_BYTES_MAX = 8 * MIB, 4096
_PART_BYTES: Final = 1 * MIB
#: Workers at once, so that together they take no more than 1.6 GiB of memory.
_WORKERS_MAX: Final = 4
_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")


class Stop:
    """Kills the workers of a thread, from another thread."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._is_set = False
        self._process: subprocess.Popen[bytes] | None = None

    def set(self) -> None:
        """Kill the worker that runs now, and those that the thread starts later."""
        with self._lock:
            self._is_set = True
            if self._process is not None:
                self._process.kill()

    def watch(self, process: subprocess.Popen[bytes]) -> None:
        """Remember the worker that runs now."""
        with self._lock:
            self._process = process
            if self._is_set:
                process.kill()


#: Ends the workers that the current thread starts.
stop_of_thread: Final[ContextVar[Stop]] = ContextVar("stop_of_thread")


class WorkerError(Exception):
    """The worker cannot read what a user has sent. The message says why."""


def configure(base: str, changes: Sequence[str], settings: str) -> dict[str, Any]:
    """Return the configuration of an image with other settings.

    Args:
        base: The configuration, as JSON.
        changes: Instructions of a Dockerfile that change the settings.
        settings: Take these settings instead of those in `base`, as JSON; empty: do not.

    Raises:
        InvalidArgumentError: An instruction or the settings are invalid.
    """
    with tempfile.TemporaryFile() as file:
        file.write(json.dumps({"base": base, "changes": [*changes], "settings": settings}).encode())
        file.flush()
        try:
            return dict(run("configure", file))
        except WorkerError as error:
            raise InvalidArgumentError(f"changes: {error}", field="changes") from None


def run(task: str, file: IO[bytes]) -> Any:
    """Run a task that returns one result.

    Args:
        task: Name of a function in `tasks`.
        file: Its input, which is read from the beginning.

    Raises:
        InvalidArgumentError: An argument of the user is invalid.
        WorkerError: The input cannot be read, or takes too much memory or time.
    """
    with _started(task, file) as output:
        result = output.read(_RESULT_BYTES_MAX + 1)
        if len(result) > _RESULT_BYTES_MAX:
            raise WorkerError("its description is too large")
    return json.loads(result)


def stream(task: str, file: IO[bytes]) -> Iterator[bytes]:
    """Run a task that returns data, and yield it in parts of at most 1 MiB.

    Raises:
        WorkerError: The input cannot be read, or takes too much memory or time.
    """
    with _started(task, file) as output:
        while data := output.read(_PART_BYTES):
            yield data


@contextmanager
def _started(task: str, file: IO[bytes]) -> Iterator[IO[bytes]]:
    """Start a worker, and return its output. It has ended when the block ends."""
    module = f"{__package__}.main"
    reading, writing = os.pipe2(os.O_CLOEXEC)
    with open(reading, "rb") as output, tempfile.TemporaryFile() as errors:
        try:
            # Opened again, so that the worker cannot write to it, and reads from its beginning.
            with open(f"/proc/self/fd/{file.fileno()}", "rb") as source:
                process = subprocess.Popen(  # noqa: S603
                    # Without the module `site`, it starts in half the time.
                    [sys.executable, "-S", "-m", module, task],
                    stdin=source,
                    stdout=writing,
                    stderr=errors,
                    start_new_session=True,
                    cwd="/",
                    env={"PYTHONPATH": os.pathsep.join(filter(None, sys.path))},
                )
        finally:
            os.close(writing)
        if stop := stop_of_thread.get(None):
            stop.watch(process)
        try:
            yield output
        except BaseException:
            process.kill()
            process.wait()
            raise
        if process.wait():
            errors.seek(0)
            raise _read_error(errors.read()[-_ERROR_BYTES_MAX:])


def _read_error(text: bytes) -> Exception:
    """Return why a worker has failed."""
    try:
        problem = json.loads(text)
        message = str(problem["message"])
    except (ValueError, LookupError, TypeError):
        # Empty if the kernel has killed it.
        logger.warning("a worker failed", extra={"output": text.decode(errors="replace")})
        return WorkerError("it takes too much time or memory")
    if "reason" not in problem:
        return WorkerError(message)
    return InvalidArgumentError(message, field=str(problem["field"]), reason=str(problem["reason"]))


class WorkerTurns:
    """Limits the workers, and those of each project. A worker can be busy for an hour.

    The code has threads of its own: if it waited in those of the agent, nothing else could run.
    """

    def __init__(self) -> None:
        self._slots = SharedSlots(_WORKERS_MAX)
        self._threads = ThreadPoolExecutor(_WORKERS_MAX, "image-worker")

    async def run(
        self,
        project: str,
        work: Callable[_Parameters, _Result],
        *arguments: _Parameters.args,
        **named: _Parameters.kwargs,
    ) -> _Result:
        """Run a function that blocks, and return its result.

        If this is cancelled, the worker is killed, and the function has ended before this call.

        Args:
            project: The project whose images are read.
            work: The function. It uses one worker at a time.
            arguments: Its arguments.
            named: More of them.
        """
        async with self._slots.turn(project):
            stop, context = Stop(), copy_context()
            context.run(stop_of_thread.set, stop)
            running = asyncio.get_running_loop().run_in_executor(
                self._threads, lambda: context.run(work, *arguments, **named)
            )
            return await join_thread(running, stop.set)
