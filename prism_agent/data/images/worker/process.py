"""Starts the worker for a task, and returns its result.

`FairWorkerPool` shares the workers fairly among projects. All functions block.
"""

import fcntl
import json
import logging
import os
import select
import signal
import tempfile
import threading
from collections.abc import Callable, Generator, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager, suppress
from contextvars import ContextVar
from functools import partial
from typing import IO, Any, Final, ParamSpec, TypeVar

from prism_agent.data.images.worker.protocol import FRAME, SUCCESS
from prism_agent.data.workers.parent import Parent
from prism_agent.data.workers.stopping import on_stop, run_stoppable
from prism_agent.linux.project_processes import charged
from prism_contract.errors import InvalidArgumentError
from prism_contract.image_names import project_of_owner
from prism_contract.limits import MIB
from prism_contract.threads import start_in_thread
from prism_daemon_base.fairness import SharedSlots

logger = logging.getLogger(__name__)

#: Bounds what the agent reads from a worker, which a hostile image may control.
_RESULT_BYTES_MAX: Final = 8 * MIB
#: Only this much of the end of a failed worker's text is used.
_ERROR_BYTES_MAX: Final = 4096
#: The capacity that is requested for a worker's pipes. If the kernel refuses, its default stays.
_PART_BYTES: Final = 1 * MIB
#: Smaller parts of the input are sent together.
_FEED_BYTES: Final = 64 * 1024
_parent: Final = Parent(f"{__package__}.main")
_Parameters = ParamSpec("_Parameters")
_Result = TypeVar("_Result")


_owner: Final = ContextVar("owner", default="")


@contextmanager
def working_for(owner: str) -> Iterator[None]:
    """Charge the memory of the workers started in the block to an owner of images."""
    token = _owner.set(owner)
    try:
        yield
    finally:
        _owner.reset(token)


class WorkerError(Exception):
    """The worker cannot read what a user has sent. The message says why."""


def configure(base: str, changes: Sequence[str], settings: str) -> dict[str, Any]:
    """Return the configuration of an image with other settings.

    Args:
        base: The configuration, as JSON.
        changes: Instructions of a Dockerfile that change the settings.
        settings: If not empty, settings as JSON that replace the settings in `base`.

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
    # Reopen the file read-only, so that the worker cannot write to it and starts at offset 0.
    with open(f"/proc/self/fd/{file.fileno()}", "rb") as source, _started(task, source) as output:
        result = output.read(_RESULT_BYTES_MAX + 1)
        if len(result) > _RESULT_BYTES_MAX:
            raise WorkerError("its description is too large")
    return json.loads(result)


@contextmanager
def piped(task: str, parts: Generator[bytes, None, None]) -> Iterator[IO[bytes]]:
    """Run a task that reads its input while it arrives, and return its output.

    Args:
        task: Name of a function in `layers`.
        parts: The input. Another thread reads it. It is closed when the block ends. An error that
            `parts` raises is raised here, instead of the worker's error about truncated input.

    Raises:
        WorkerError: The input cannot be read, or takes too much memory or time.
    """
    failures: list[BaseException] = []
    reading, writing = _pipe()

    def feed() -> None:
        with suppress(BrokenPipeError), open(writing, "wb", _FEED_BYTES) as pipe:
            while True:
                try:
                    data = next(parts, None)
                except BaseException as error:  # noqa: BLE001 - raised in the other thread
                    failures.append(error)
                    return
                if data is None:
                    return
                pipe.write(data)

    feeder = threading.Thread(target=feed, name="image-input")
    try:
        feeder.start()
    except RuntimeError:  # the system cannot start another thread
        os.close(reading)
        os.close(writing)
        parts.close()
        raise
    try:
        with open(reading, "rb") as source, _started(task, source) as output:
            yield output
    except WorkerError:
        feeder.join()
        if not failures:
            raise
    finally:
        feeder.join()
        parts.close()
    if failures:
        raise failures[0]


def read_frames(output: IO[bytes], size_max: int) -> Iterator[bytes]:
    """Yield the frames of a worker up to an empty one.

    Raises:
        EOFError: The worker has failed. The `piped` context raises the reason when it exits.
    """
    while len(header := output.read(FRAME.size)) == FRAME.size:
        (size,) = FRAME.unpack(header)
        if not size:
            return
        if size > size_max:
            raise WorkerError("its description is too large")
        if len(data := output.read(size)) < size:
            break
        yield data
    raise EOFError


def _pipe() -> tuple[int, int]:
    """Return a pipe that holds several chunks, so that its ends seldom wait for each other."""
    reading, writing = os.pipe2(os.O_CLOEXEC)
    with suppress(OSError):  # the kernel limits large pipes for users without root
        fcntl.fcntl(writing, fcntl.F_SETPIPE_SZ, _PART_BYTES)
    return reading, writing


@contextmanager
def _started(task: str, source: IO[bytes]) -> Iterator[IO[bytes]]:
    """Start a worker, and return its output. The end of the block waits for the worker to exit.

    Args:
        task: Name of its function.
        source: Its input. It is closed here, so that a pipe ends with the worker.
    """
    reading, writing = _pipe()
    with (
        open(reading, "rb") as output,
        open(writing, "wb", buffering=0) as worker_output,
        tempfile.TemporaryFile() as errors,
    ):
        try:
            process = _parent.fork(task, [source.fileno(), writing, errors.fileno()])
        finally:
            worker_output.close()
            source.close()
        # `process` is a file object, so a late `kill` fails instead of using a reused descriptor.
        with process, charged("worker", project_of_owner(_owner.get()), process.fileno()) as charge:
            on_stop(partial(_kill, process))
            is_truncated = False
            try:
                yield output
            except EOFError:
                is_truncated = True
            except BaseException:
                _kill(process)
                raise
            finally:
                output.close()
                ended = select.poll()
                ended.register(process, select.POLLIN)
                ended.poll()
        errors.seek(0)
        if (text := errors.read()) != SUCCESS.encode() or is_truncated:
            if charge.is_killed:
                raise WorkerError("the node ran out of memory while it was read: try again")
            raise _read_error(text[-_ERROR_BYTES_MAX:])


def _kill(process: IO[bytes]) -> None:
    with suppress(ValueError, OSError):  # it has ended
        signal.pidfd_send_signal(process.fileno(), signal.SIGKILL)


def _read_error(text: bytes) -> Exception:
    """Return why a worker has failed."""
    try:
        problem = json.loads(text)
        message = str(problem["message"])
        if "reason" not in problem:
            return WorkerError(message)
        field = str(problem["field"])
    except (ValueError, LookupError, TypeError, RecursionError):
        # Empty if the kernel has killed it.
        logger.warning("a worker failed", extra={"output": text.decode(errors="replace")})
        return WorkerError("it takes too much time or memory")
    return InvalidArgumentError(message, field=field, reason=str(problem["reason"]))


class FairWorkerPool:
    """Limits concurrent workers, in total and per project. A worker can be busy for an hour.

    The pool has its own threads, so that it cannot exhaust the agent's default thread pool.

    Args:
        limit: Maximum number of concurrent workers. One project can have half of them.
        project_limit: A lower limit for each project; 0 means none.
    """

    def __init__(self, limit: int, project_limit: int = 0) -> None:
        self._slots = SharedSlots(limit, project_limit or limit)
        self._threads = ThreadPoolExecutor(limit, "image-worker")

    async def run(
        self,
        project: str,
        work: Callable[_Parameters, _Result],
        *arguments: _Parameters.args,
        **named: _Parameters.kwargs,
    ) -> _Result:
        """Run a function that blocks, and return its result.

        If this call is cancelled, it kills the worker and waits until the function has ended.

        Args:
            project: The project whose images are read.
            work: The function. It uses one worker at a time.
            arguments: The function's arguments.
            named: Its keyword arguments.
        """
        async with self._slots.turn(project):
            start = partial(start_in_thread, pool=self._threads)
            with working_for(project):
                return await run_stoppable(start, partial(work, *arguments, **named))
