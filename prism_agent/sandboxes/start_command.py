"""Starts and replaces the start command of a sandbox, and creates the files that it needs."""

import asyncio
import contextlib
import logging
import os
import posixpath
import re
import shlex
import signal
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent import limits
from prism_agent.errors import StartError
from prism_agent.guest.files.base import FileAccess, Files
from prism_agent.guest.files.certificates import write_certificates
from prism_agent.guest.supervisor.protocol import ProtocolError
from prism_agent.network.proxy.trust import CERTIFICATES, has_proxy
from prism_agent.sandboxes.execs.context import RunningSandbox
from prism_agent.sandboxes.execs.exec import Exec
from prism_agent.sandboxes.execs.start_command import MAIN_ID, stop_signal
from prism_agent.sandboxes.handle import ReadyWait, SandboxHandle
from prism_agent.sandboxes.history.programs import find_session
from prism_agent.secret_store import download_mode
from prism_contract.errors import NotFoundError, NotServedError, PrismError, SandboxGoneError
from prism_contract.image_names import SNAPSHOT, without_owner
from prism_contract.limits import GRACE_S_DEFAULT
from prism_contract.names import shorten
from prism_contract.threads import run_in_thread

logger = logging.getLogger(__name__)

#: The timeout of `ldconfig`, which normally takes less than a second. The start waits for this
#: program, and it comes from the user's image.
_LDCONFIG_S: Final = 10
#: Time between two lists of the processes that a replaced start command has left.
_END_POLL_S: Final = 0.05
#: The end of the line in which the supervisor says why a program cannot be executed.
_CAUSE: Final = re.compile(rb": [A-Z][\w /]{1,60}( \([ -~]{1,400}\))\r?\n\Z")


class CannotRunError(StartError):
    """The sandbox cannot execute its start command."""


async def start(handle: SandboxHandle, directory: Path) -> None:
    """Create the image's directories, and run the start command if the spec has one.

    A command that cannot run fails only the first start from an image. Otherwise the sandbox's
    programs may have broken it, and a failed sandbox would lose the files that show how.

    Args:
        handle: The sandbox.
        directory: Its directory on this node.

    Raises:
        StartError: The command cannot run. The text says what to do.
        SandboxGoneError: The sandbox has ended.
    """
    handle.orphans = ()
    handle.orphans_listed_s = time.monotonic()
    handle.memory_objects = ()
    handle.memory_files = ()
    handle.memory_files_listed_s = time.monotonic()
    await _make_directories(handle)
    await _write_certificates(handle, directory)
    await _link_libraries(handle)
    record = handle.record
    spec = handle.spec
    record.must_replace_main = False
    record.has_late_main &= record.is_first_start
    record.start_sessions = ()
    record.start_problem = None
    if not spec.HasField("start_command"):
        record.awaits_ready = False
        record.awaits_demand = False
        return
    is_copy = spec.image.startswith(SNAPSHOT)
    # The start after a reboot of the node has the same epoch as the start before it.
    is_first_run = record.is_first_start and not record.has_late_main and _find_main(handle) is None
    is_new = is_first_run and not is_copy
    record.awaits_demand = spec.start_command.on_demand and is_first_run
    try:
        if not record.awaits_demand:
            await run(handle)
    except StartError as error:
        if is_new or (is_first_run and not isinstance(error, CannotRunError)):
            raise
        record.start_problem = str(error)
        logger.warning(
            "a command of an image does not run",
            extra={"sandbox": record.sandbox_id, "error": record.start_problem},
        )
    record.awaits_ready = spec.start_command.HasField("ready_check") or record.awaits_demand
    record.awaits_ready |= is_copy and record.start_problem is not None
    record.awaits_ready |= record.must_replace_main  # an update has arrived meanwhile
    handle.ready_wait = ReadyWait(is_new and not (spec.volumes or spec.mounts))


def of(spec: sandbox_pb2.SandboxSpec) -> sandbox_pb2.StartCommand | None:
    """Return the start command of a spec. An empty message means the image's own command."""
    return spec.start_command if spec.HasField("start_command") else None


def mark_changed(handle: SandboxHandle) -> None:
    """Hold the next commands until the start command is replaced, and the new one is ready."""
    record = handle.record
    record.must_replace_main = True
    record.has_late_main = True
    record.awaits_ready = True
    # The lock stays, so that only one task at a time replaces the command.
    handle.ready_wait = ReadyWait(lock=(handle.ready_wait or ReadyWait()).lock)


async def end(handle: SandboxHandle) -> None:
    """End the start command with the other processes of its session, so that its ports are free."""
    execs = handle.execs
    running = handle.running
    main = _find_main(handle)
    # The process id of a command from an earlier start means nothing now.
    if not running or not main or not (main.running or main.pid in handle.record.start_sessions):
        return

    async def find_left() -> list[int]:
        """Return the processes that the command has left, after it has ended itself."""
        pids = await find_session(execs, main.pid) if handle.running is running else []
        # If a process has its id again, the session is that of another command.
        return [] if main.pid in pids or handle.running is not running else pids

    async def send(number: int) -> None:
        if main.running:
            execs.signal(main, number)
        elif pids := await find_left():
            # The supervisor sends signals only to an exec whose first process runs.
            argv = ["/bin/sh", "-c", f'kill -{number:d} "$@"', "sh", *map(str, pids)]
            await execs.start(sandbox_pb2.ExecStart(argv=argv, user="0", detach=True, helper=True))

    async def has_ended(timeout_s: float) -> bool:
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await main.wait()
                while await find_left():  # noqa: ASYNC110
                    await asyncio.sleep(_END_POLL_S)
                return True
        return False

    has_own_grace = handle.spec.HasField("stop_grace_period")
    own_grace_s = handle.spec.stop_grace_period.ToMilliseconds() / 1000
    # A shell or npm does not pass the signal on to the server, so all processes get it.
    await send(stop_signal(running.config))
    if await has_ended(own_grace_s if has_own_grace else GRACE_S_DEFAULT):
        return
    await send(signal.SIGKILL)
    await has_ended(limits.SUPERVISOR_TIMEOUT_S)


async def run_changed(handle: SandboxHandle) -> None:
    """Run the start command after `end`. If it cannot run, the next command learns of that."""
    record = handle.record
    running = handle.running
    wait = handle.ready_wait
    record.awaits_demand = False
    record.start_sessions = ()
    record.start_problem = None
    problem = None
    if handle.spec.HasField("start_command"):
        try:
            await run(handle)
        except StartError as error:
            problem = str(error)
    # A newer command needs another replacement.
    if handle.running is running and handle.ready_wait is wait:
        record.start_problem = problem
        record.must_replace_main = False


async def run(handle: SandboxHandle) -> None:
    """Run the start command. Raises the same errors as `start`."""
    record = handle.record
    # A cancelled call or an earlier agent process may have started it.
    main = _find_main(handle) if record.awaits_demand else None
    try:
        main = main or await handle.execs.start_main()
        header = main.header
        record.start_sessions = (main.pid,)
        if header is not None and header.error:
            # Wait for the process to exit. If the sandbox ended first, the exit status would be
            # lost.
            with contextlib.suppress(TimeoutError):
                async with asyncio.timeout(limits.SUPERVISOR_TIMEOUT_S):
                    await main.wait()
            raise CannotRunError(
                f"image {without_owner(handle.spec.image)} cannot run "
                f"{shorten(shlex.join(main.record.argv))}: {os.strerror(header.error)}"
                f"{_read_cause(main)}; choose another command with prismctl create … -- COMMAND"
            )
    except SandboxGoneError:
        raise
    except PrismError as error:
        if (record.awaits_demand or record.must_replace_main) and error.origin == "cluster":
            raise
        raise CannotRunError(error.message) from None


def _read_cause(main: Exec) -> str:
    """Return the cause that the supervisor has added to an errno, as ` (…)`; empty if none."""
    with contextlib.suppress(OSError, ProtocolError):
        if ring := main.open_ring():
            with contextlib.closing(ring):
                outputs, _ = ring.read(0)
            if found := _CAUSE.search(b"".join(each.data for each in outputs)):
                return found[1].decode()
    return ""


def _find_main(handle: SandboxHandle) -> Exec | None:
    try:
        return handle.execs.get(MAIN_ID)
    except NotFoundError:
        return None


async def resume(handle: SandboxHandle, directory: Path) -> None:
    """Set up a resumed sandbox. Its command still runs, but in a copy it may not be ready yet."""
    handle.execs.has_orphans = True  # a copy does not know the execs that may have left some
    if not handle.record.wanted.resumes:
        handle.record.awaits_ready = handle.spec.start_command.HasField("ready_check")
        handle.record.awaits_ready |= handle.record.must_replace_main
    await _write_certificates(handle, directory)


@contextlib.contextmanager
def _open_files(handle: SandboxHandle, running: RunningSandbox) -> Iterator[Files]:
    """Run a file call as the sandbox's root user, with / as the working directory."""
    files = running.guest.open_files(FileAccess())
    try:
        with handle.execs.activity.in_use():
            yield files
    finally:
        files.end()


async def _make_directories(handle: SandboxHandle) -> None:
    """Create the working directory and the volumes of the image, as Docker does.

    A failure is only logged. An exec reports the error when it cannot start in that directory.
    """
    running = handle.running
    if running is None:
        return
    missing = {running.config.working_directory, *running.config.volumes} - {"", "/", "/workspace"}
    if not missing:
        return
    with _open_files(handle, running) as files:
        for path in sorted(missing):
            try:
                await files.make_directory(path, True, 0)
            except NotServedError:
                raise
            except PrismError as error:
                logger.warning(
                    "cannot create a directory of an image",
                    extra={"sandbox": handle.record.sandbox_id, "error": error.message},
                )


async def _link_libraries(handle: SandboxHandle) -> None:
    """Let programs find the libraries that came with the devices of the sandbox.

    Other container runtimes run the vendor's hooks on the host for this. Prism runs the image's own
    `ldconfig` inside the sandbox, so a malicious image can affect only itself.
    """
    running = handle.running
    if running is None or not (running.devices.links or running.devices.library_directories):
        return
    problem = None
    with _open_files(handle, running) as files:
        for path, target in running.devices.links.items():
            try:
                await files.make_directory(posixpath.dirname(path), True, 0)
                await files.make_link(path, target)
            except NotServedError:
                raise
            except PrismError as error:
                problem = error.message
    command = ["/sbin/ldconfig", *running.devices.library_directories]
    request = sandbox_pb2.ExecStart(argv=command, user="0", detach=True, helper=True)
    request.timeout.FromSeconds(_LDCONFIG_S)
    ldconfig = await handle.execs.start(request)
    await ldconfig.wait()
    if (status := ldconfig.exit()) is None or status.exit_code:
        # Images with the C library musl have no such program, and do not need it.
        problem = "ldconfig did not succeed in the sandbox"
    if problem:
        logger.info(
            "programs may not find the libraries of a device",
            extra={"sandbox": handle.record.sandbox_id, "why": problem},
        )


async def _write_certificates(handle: SandboxHandle, directory: Path) -> None:
    """Let programs in the sandbox trust the proxy for secrets and downloads.

    Raises:
        StartError: The file cannot be written at the first start. At later starts this is only
            logged: the old file exists, and the owner may have filled the disk.
    """
    running = handle.running
    if running is None or not has_proxy(handle.spec):
        return
    # Imported here, because most agents never need it.
    from prism_agent.network.proxy.authority import read_certificate

    certificate = await run_in_thread(read_certificate, directory)
    image_cert_file = running.config.environment.get("SSL_CERT_FILE", "")
    with _open_files(handle, running) as files:
        try:
            await write_certificates(
                files, certificate, image_cert_file, download_mode(handle.spec)
            )
        except SandboxGoneError:
            raise
        except PrismError as error:
            message = f"cannot write {CERTIFICATES} in the sandbox: {error.message}"
            if handle.record.is_first_start:
                raise StartError(message) from None
            logger.warning(message, extra={"sandbox": handle.record.sandbox_id})
