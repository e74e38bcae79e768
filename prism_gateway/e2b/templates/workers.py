"""Starts a process for each build of a template, and ends it when it reaches a limit.

A build reads images and archives that clients have made. Even if they crash or exploit the build
process, the gateway keeps running. The process has only the client's permissions (`worker.py`).
"""

import asyncio
import os
import signal
import sys
from collections.abc import Callable
from dataclasses import replace
from tempfile import TemporaryDirectory
from typing import Any, Final

import msgspec

from prism_client.config import ClientConfig
from prism_contract.errors import PrismError
from prism_contract.limits import MIB
from prism_contract.threads import run_in_thread
from prism_daemon_base.children import Child
from prism_daemon_base.fairness import SharedSlots
from prism_daemon_base.helper_log import HelperLog
from prism_daemon_base.process import NOBODY
from prism_gateway.e2b.templates.recipes import Recipe

#: Memory limit of a worker. Ordinary builds need 50 to 80 MiB, and a file of `xz -9` 65 MiB more.
MEMORY_BYTES: Final = 256 * MIB
#: CPU time limit of a worker. It mainly waits for sandboxes. To send 1 GiB of files takes 10 s.
CPU_S: Final = 600
#: Timeout for a whole build. Other builds may be waiting for its slot.
TIME_S: Final = 4 * 3600.0
#: Size limit for one message: a line of output, in which each character can take 12 bytes.
_MESSAGE_BYTES_MAX: Final = 256 * 1024
#: Size limit for all messages of a build, which the gateway keeps. Only an exploited worker reaches
#: it: others send up to 1 Mi characters, each of which takes up to 6 bytes.
_OUTPUT_BYTES_MAX: Final = 8 * MIB
PROGRAM: Final = "prism_gateway.e2b.templates.worker"
#: Stacks of threads count as memory, and gRPC starts more threads on a machine with more CPUs.
_START: Final = 'ulimit -Ss 2048 && exec "$0" "$@"'
#: The variables of the gateway's environment that a worker gets. The others can contain secrets.
_VARIABLES: Final = ("LANG", "LC_ALL", "TZ")
#: The variables with lists of directories that a worker gets too.
_PATH_VARIABLES: Final = ("LD_LIBRARY_PATH", "PATH", "PYTHONPATH")
_OUT_OF_MEMORY: Final = f"it needed more than {MEMORY_BYTES // MIB} MiB of memory in the gateway"
#: Why a signal has ended a worker. Python and gRPC abort it if they get no more memory.
_REASONS_BY_SIGNAL: Final[dict[int, str]] = {
    signal.SIGXCPU: f"it needed more than {CPU_S // 60} minutes of CPU time in the gateway",
    signal.SIGKILL: "the gateway's machine had no memory left for it",
    signal.SIGABRT: _OUT_OF_MEMORY,
    signal.SIGSEGV: _OUT_OF_MEMORY,
}


class Setup(msgspec.Struct, frozen=True):
    """The settings that a worker gets before it drops its privileges.

    Attributes:
        cluster: Where the cluster is, and the client's token.
        gateway: Process id of the gateway.
    """

    cluster: ClientConfig
    gateway: int


class BuildJob(msgspec.Struct, frozen=True):
    """The build that a worker runs.

    Attributes:
        build: Id of the build.
        template: Name of the template.
        images: References of the new image.
        recipe: How to build it.
        options: The options of the build's sandboxes.
    """

    build: str
    template: str
    images: tuple[str, ...]
    recipe: Recipe
    options: dict[str, Any]


class Message(msgspec.Struct, frozen=True, omit_defaults=True):
    """A message from a worker to the gateway.

    Attributes:
        line: A line of output.
        failure: Why the build has failed.
        step: The step that has failed; 0 means the base image.
        is_ready: Whether the image is stored. This is the last message.
    """

    line: str = ""
    failure: str = ""
    step: int = 0
    is_ready: bool = False


class Workers:
    """Runs the worker processes. It limits their number, so that they fit into memory.

    Args:
        count_max: How many run at the same time. Further builds wait.
    """

    def __init__(self, count_max: int) -> None:
        self._slots = SharedSlots(count_max)
        self._log = HelperLog("a builder of templates")

    async def run(
        self, project: str, cluster: ClientConfig, job: BuildJob, report: Callable[[Message], None]
    ) -> None:
        """Build a template.

        Args:
            project: The project of the client.
            cluster: Where the cluster is, and the client's token.
            job: What to build.
            report: Called with each message of the process.

        Raises:
            PrismError: The process has ended before the build, for example at a limit.
        """
        async with self._slots.turn(project):
            # The gateway owns the directory, because a killed process could not remove it.
            directory = TemporaryDirectory(prefix="prism-build-", ignore_cleanup_errors=True)
            try:
                async with asyncio.timeout(TIME_S):
                    with self._log.pipe() as errors:
                        await _run(directory.name, cluster, job, report, errors)
            except TimeoutError:
                raise _failed(f"it took longer than {TIME_S / 3600:g} hours") from None
            finally:
                await run_in_thread(directory.cleanup)


async def _run(
    directory: str,
    cluster: ClientConfig,
    job: BuildJob,
    report: Callable[[Message], None],
    errors: int,
) -> None:
    if os.geteuid() == 0:
        os.chown(directory, NOBODY, NOBODY)
    environment = {name: os.environ[name] for name in _VARIABLES if name in os.environ}
    for name in filter(os.environ.get, _PATH_VARIABLES):
        environment[name] = ":".join(map(_for_worker, os.environ[name].split(":")))
    if cluster.tls_ca:
        cluster = replace(cluster, tls_ca=_for_worker(cluster.tls_ca))
    process = Child(
        ("/bin/sh", "-c", _START, sys.executable, "-P", "-m", PROGRAM),
        errors=errors,
        environment={**environment, "MALLOC_ARENA_MAX": "2"},
        directory=directory,
        line_bytes_max=_MESSAGE_BYTES_MAX,
    )
    try:
        for part in (Setup(cluster, os.getpid()), job):
            process.stdin.write(msgspec.json.encode(part) + b"\n")
        process.stdin.write_eof()
        message = Message()
        output_bytes = 0
        # A process that was killed can leave an incomplete line.
        while (line := await process.stdout.readline()).endswith(b"\n"):
            output_bytes += len(line)
            if output_bytes > _OUTPUT_BYTES_MAX:
                raise _failed("its process sent too much output")
            message = msgspec.json.decode(line, type=Message)
            report(message)
        status = await process.wait()
    except ValueError as error:
        raise _failed(f"its process sent a wrong message: {error}") from None
    finally:
        process.kill()
        process.close()
        await process.wait()
    if not message.is_ready and not message.failure:
        unknown = f"its process ended with status {status}; see the log of the gateway"
        raise _failed(_REASONS_BY_SIGNAL.get(-status, unknown))


def _for_worker(path: str) -> str:
    """Return an absolute path. A worker has its own working directory, with the client's files."""
    return os.path.abspath(path)


def _failed(reason: str) -> PrismError:
    return PrismError(f"the build was ended: {reason}")
