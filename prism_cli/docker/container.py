"""The lifecycle of a container, from `create` to `rm`, as Docker's clients see it."""

import asyncio
import errno
import io
import math
import socket
import time
from collections import deque
from collections.abc import AsyncIterator, Callable, Coroutine, Mapping
from contextlib import asynccontextmanager, suppress
from dataclasses import dataclass, replace
from pathlib import PurePath
from typing import IO, Any, Final, TypeVar

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker import start_errors
from prism_cli.docker.anonymous import AnonymousVolume
from prism_cli.docker.box import Box
from prism_cli.docker.events import Events, Signal
from prism_cli.docker.hardening import relax_fixed_ulimits
from prism_cli.docker.health import Health
from prism_cli.docker.http import DockerError, refuse, status_of
from prism_cli.docker.networks import Network, Networks
from prism_cli.docker.output import STDERR, Output
from prism_cli.docker.settings import ContainerSettings, PublishedPort
from prism_cli.docker.values import SIGKILL, new_id
from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder
from prism_client.aio.options import to_duration
from prism_client.aio.streams.execs import ExecStream
from prism_contract.backoff import Backoff
from prism_contract.egress import HOSTNAMES_MAX, parse_hostname
from prism_contract.errors import (
    InvalidArgumentError,
    PrismError,
    SandboxGoneError,
    SandboxRestoredError,
)
from prism_contract.keep_alive import only_keeps_alive
from prism_contract.limits import MIB
from prism_contract.reasons import has_trait

_Result = TypeVar("_Result")

#: The exit status if the cluster ended a container before its program exited. Docker uses the same
#: status when its daemon loses a container.
EXIT_LOST: Final = 255
#: The exit status of a container whose last start has failed.
_EXIT_NOT_STARTED: Final = 128
#: The delay before the first restart, as in Docker.
_RESTART_MIN_S: Final = 0.1
#: The delay grows up to this while a container keeps exiting.
_RESTART_MAX_S: Final = 60.0
#: After a container has run for this long, the delay returns to its minimum.
_RESTART_RESET_S: Final = 10.0
#: SIGKILL is sent again after this time, because a recovery may have started the command again.
_KILL_AGAIN_S: Final = 1.0
#: The pause before another attempt to deliver a signal to a command that does not run now.
_SIGNAL_AGAIN_S: Final = 0.1
#: The attempts end after this time. A command starts again within seconds after its recovery.
_SIGNAL_TIMEOUT_S: Final = 30.0
#: The message for a container whose command runs a second time after a recovery.
_MOVED: Final = "Prism has moved the container to another node, and has started its command again"
#: Maximum number of execs per container that can still be inspected.
_EXECS_MAX: Final = 1000
#: Maximum total size of the archives that are buffered in memory until a container has a sandbox.
_POSTPONED_BYTES_MAX: Final = 16 * MIB


@dataclass(frozen=True, slots=True)
class Context:
    """The state and callbacks that all containers of an engine share.

    Attributes:
        template: The request for a sandbox without the settings of a container.
        containers: All containers, by their ids.
        spawn: Runs a coroutine as a task, which is cancelled when the engine closes.
        warn: Shows a warning to the user.
        forget: Deletes a removed container from the engine's tables.
    """

    connection: Connection
    template: pb.CreateSandboxRequest
    events: Events
    networks: Networks
    containers: Mapping[str, "Container"]
    spawn: Callable[[Coroutine[Any, Any, None]], "asyncio.Task[None]"]
    warn: Callable[..., None]
    forget: Callable[["Container"], None]


def window(size: list[Any]) -> pb.WindowSize:
    """Return the size of a new terminal from Docker's `ConsoleSize`."""
    rows, columns = size if len(size) == 2 and all(size) else (24, 80)
    if not all(type(each) is int and 0 < each < 2**16 for each in (rows, columns)):
        raise DockerError(400, f"invalid size of a terminal: {size}")
    return pb.WindowSize(rows=rows, columns=columns)


class Container:
    """A container. Its command is an exec in a sandbox, which is stopped when the command ends.

    Args:
        context: The state that all containers share.
        name: The container's name. If empty, a name is generated.
        settings: The settings that the client has requested.
        image: The reference, the id and the size of the container's image.

    Attributes:
        status: Docker's status: created, running, paused, restarting, exited, or removed.
        runs: The number of runs that have ended.
        networks: The container's aliases on each of its networks.
        volumes: The anonymous volumes, by mount path.
        box: The sandbox, or None until it is needed.
        stream: The exec stream of the running command, or None.
        ports: The published ports. Empty unless the container is running.
        changed: Notified at each change of `status`.
    """

    def __init__(
        self, context: Context, name: str, settings: ContainerSettings, image: tuple[str, str, int]
    ) -> None:
        self.id = new_id()
        self.name = name or f"prism_{self.id[:12]}"
        self.settings = settings
        self._context = context
        self._terminal = window(settings.terminal_size) if settings.config.get("Tty") else None
        self._reference, self.image_id, self.image_bytes = image
        self.status = "created"
        self.exit_code = self.runs = self.restarts = 0
        self.error = ""
        self.is_out_of_memory = False
        self.create_ns = time.time_ns()
        self.start_ns = 0
        self.end_ns = 0
        self.networks: dict[Network, list[str]] = {}
        self.volumes: dict[str, AnonymousVolume] = {}
        self.box: Box | None = None
        self.stream: ExecStream | None = None
        self.ports: list[PublishedPort] = []
        self.health: Health | None = None
        self.execs: deque[str] = deque(maxlen=_EXECS_MAX)
        self.output = Output()
        self.changed = Signal()
        #: Held while the sandbox is created, started, stopped or deleted.
        self._lock = asyncio.Lock()
        #: Whether a client has stopped the container. The restart policy then does not apply.
        self._is_stopped = False
        #: The last signal with which a client has tried to stop this run, or 0.
        self._stop_signal = 0
        #: Whether a restart or a removal by a client is in progress.
        self._is_restarting = self._is_removing = False
        #: Number of copies and commits in progress. The sandbox keeps running until they end.
        self._copies = 0
        #: The timeout of a pending wait for the sandbox. `remove` expires it to cancel the wait.
        self._wait_timeout: asyncio.Timeout | None = None
        self._restart_backoff = Backoff(_RESTART_MIN_S, _RESTART_MAX_S, jitter=0)
        #: The message for the next exec, if a recovery has ended or restarted the command.
        self._unreported_loss: str | None = None
        #: Archives to write once the sandbox exists, each with the owner for its files.
        self._postponed: deque[tuple[bytes, str]] = deque()

    @property
    def is_running(self) -> bool:
        """Whether Docker counts the container as running, which includes paused and restarting."""
        return self.status in ("running", "paused", "restarting")

    @property
    def is_starting(self) -> bool:
        """Whether the container waits for its sandbox, which takes long in a full cluster."""
        return self._wait_timeout is not None

    @property
    def start_error(self) -> str | None:
        """The error of the last start, or None if that start did not fail."""
        return self.error if self.exit_code == _EXIT_NOT_STARTED else None

    def emit_event(self, action: str, **attributes: str) -> None:
        """Record an event."""
        config = self.settings.config
        common = {**config["Labels"], "image": config["Image"], "name": self.name}
        self._context.events.add("container", action, self.id, common | attributes)

    def _emit_network_events(self, action: str) -> None:
        for each in self.networks:
            attributes = {"name": each.name, "type": each.driver, "container": self.id}
            self._context.events.add("network", action, each.id, attributes)

    def _set_status(self, status: str, action: str, **attributes: str) -> None:
        self.status = status
        self.emit_event(action, **attributes)
        self.changed.notify()

    async def wait_for(self, is_done: Callable[[], bool]) -> None:
        """Return when a condition about the status holds, or the container is removed."""
        while not is_done() and self.status != "removed":
            await self.changed.wait()

    @property
    def is_lost(self) -> bool:
        """Whether the cluster has ended the last run of the container."""
        return self.exit_code == EXIT_LOST and bool(self.error)

    def running_box(self) -> Box:
        """Return the sandbox. Raise DockerError if the container is not running or is paused."""
        if self.status == "paused":
            raise DockerError(409, f"container {self.id} is paused, unpause the container first")
        if self.status != "running" or self.box is None:
            loss = self._unreported_loss or (self.error if self.is_lost else "")
            why = f": {loss}" if loss else ""
            raise DockerError(409, f"container {self.id} is not running{why}")
        return self.box

    def raise_unreported_loss(self) -> None:
        """Raise SandboxRestoredError once after a recovery has ended or restarted the command.

        The node reports a loss only once, and usually to the stream of the container's command.
        """
        if (loss := self._unreported_loss) is not None:
            self._unreported_loss = None
            raise SandboxRestoredError(loss)

    # ── The sandbox ──────────────────────────────────────────────────────────────────────────────

    def join(self, network: Network, aliases: list[str]) -> None:
        """Put the container on a network, before its sandbox exists."""
        if self.box is not None or self.is_starting:
            why = "a sandbox keeps the network that it had at its first start"
            raise refuse("connecting a container that has started", why)
        self._context.networks.combine([*self.networks, network])
        self.networks[network] = aliases

    def _request(self) -> pb.CreateSandboxRequest:
        request = pb.CreateSandboxRequest()
        request.CopyFrom(self._context.template)
        # As in Docker, the host name is the beginning of the id.
        request.name = self.id[:12]
        spec = request.spec
        spec.image = self._reference
        spec.env["HOSTNAME"] = self.settings.config["Hostname"] or request.name
        spec.MergeFrom(self.settings.spec)
        relax_fixed_ulimits(spec, self.name)
        for mount in spec.mounts:
            mount.no_copy |= mount.path in self.volumes and self.volumes[mount.path].has_files
        if all(each.is_internal for each in self.networks):
            spec.ClearField("network")
        names = [self.name, *(alias for each in self.networks.values() for alias in each)]
        hostnames: dict[str, None] = {}
        for name in (*names, self.settings.config["Hostname"], request.name):
            # Skip names that are not valid host names, since DNS cannot resolve them.
            with suppress(InvalidArgumentError):
                hostnames[parse_hostname(name, "alias")] = None
        for network in self.networks:
            if network.private:
                network.is_used = True
                spec.network.private.name = network.private
                spec.network.private.segments.append(network.id[:12])
                spec.network.private.hostnames[:] = list(hostnames)[:HOSTNAMES_MAX]
        if spec.network.private.name and (rest := list(hostnames)[HOSTNAMES_MAX:]):
            self._context.warn(f"{self.name} has too many names: Prism ignores {', '.join(rest)}")
        return request

    async def _get_box(self) -> Box:
        if self.status == "removed":
            raise DockerError(404, f"No such container: {self.id}")
        if self.box is None:
            creation = Box.create(
                self._context.connection, self._request(), self.settings, self._fill_volumes
            )
            self.box = await self._unless_removed(creation)
            for path, volume in self.volumes.items():
                await volume.settle(self.id, self.box, path)
        while self._postponed:
            data, owner = self._postponed[0]
            await self.box.write_archive(io.BytesIO(data), "/", owner)
            self._postponed.popleft()
        return self.box

    async def renew_lease(self, lease_s: float) -> None:
        """Extend the ttl of the sandbox, also while it is queued or receives its mounts."""
        request = pb.UpdateSandboxRequest(sandbox=self.id[:12], ttl=to_duration(lease_s))
        with suppress(PrismError):  # the next attempt comes soon enough
            if self.box is not None:
                await self.box.call("UpdateSandbox", request)
            elif self.is_starting:
                await self._context.connection.call(lambda it: it.sandboxes.UpdateSandbox, request)

    def postpone(self, archive: IO[bytes], owner: str) -> bool:
        """Buffer an archive for `/` until the sandbox exists. Return False if it is not buffered.

        Compose copies secrets and configs into a new container while the old one still writes to
        their anonymous volumes. A sandbox that is created then would miss the later writes.
        """
        if self.box is not None or all(it.users <= {self.id} for it in self.volumes.values()):
            return False
        free_bytes = _POSTPONED_BYTES_MAX - sum(len(data) for data, _ in self._postponed)
        data = archive.read(free_bytes + 1)
        if fits := 0 < len(data) <= free_bytes:
            self._postponed.append((data, owner))
        return fits

    async def _fill_volumes(self, box: Box) -> None:
        for path, volume in self.volumes.items():
            if volume.has_files and volume.users != {self.id}:
                self._context.warn(
                    f"Prism gives {self.name} its own copy of the anonymous volume at {path}; to "
                    "share files, use a named volume"
                )
            await volume.copy_to(box, path)

    async def _unless_removed(self, work: Coroutine[Any, Any, _Result]) -> _Result:
        """Return the result of work that may wait long for capacity. A removal cancels it."""
        try:
            async with asyncio.timeout(0 if self._is_removing else None) as self._wait_timeout:
                return await work
        except TimeoutError:
            raise DockerError(
                409, "container is marked for removal and cannot be started"
            ) from None
        finally:
            self._wait_timeout = None

    @asynccontextmanager
    async def files(self, *, writes: bool = False) -> AsyncIterator[Box]:
        """Yield the sandbox in a state in which its files can be read, or written."""
        if self.box is not None and self.status in ("running", "paused"):
            self._copies += 1
            try:
                yield self.box
            finally:
                self._copies -= 1
                self.changed.notify()
            return
        async with self._lock:
            box = await self._get_box()
            wakes = writes and self.status in ("exited", "restarting")
            try:
                if wakes:
                    await self._unless_removed(box.wake())
                yield box
            finally:
                if wakes:
                    await box.stop()

    # ── Start and end ────────────────────────────────────────────────────────────────────────────

    async def start(self) -> None:
        """Start the command. If that fails, the container stays as it was, with the error."""
        async with self._lock:
            if self.status == "paused":
                raise DockerError(409, "cannot start a paused container, try unpause instead")
            if self.status == "running":
                raise DockerError(304, "container already started")
            self._is_stopped = False
            self._unreported_loss = None  # this client expects a new run
            self.restarts = 0
            self._restart_backoff.reset()
            try:
                await self._start()
            except (PrismError, OSError) as error:
                self.error = start_errors.explain_error(error)
                self.exit_code = _EXIT_NOT_STARTED
                self.output.end()
                if self.settings.is_auto_removed:
                    await self._remove(must_succeed=False)
                status = 500 if isinstance(error, OSError) else status_of(error)
                raise DockerError(status, self.error) from None

    async def _start(self) -> None:
        config = self.settings.config
        listeners = []
        # Parse the check first: if an image has an invalid one, the command must not start.
        health = Health.of(config)
        try:
            for each in self.settings.ports:
                listeners.append((_listen(each), each.port))
            await self._collect_shared_files()
            is_new = self.box is None
            box = await self._get_box()
            if not is_new:
                await self._unless_removed(box.wake())
                await box.push_mounts_before_command()
            is_detached = not self.output.has_readers
            start = pb.ExecStart(
                argv=self.settings.argv,
                cwd=config["WorkingDir"],
                user=config["User"],
                stdin=config["OpenStdin"] or config["Tty"],
                terminal=self._terminal,
                restarts=is_detached and only_keeps_alive(self.settings.argv),
            )
            self.stream = await box.start_exec(start)
            if is_detached:
                self.stream.discard_output = self._record_move
        except BaseException:
            for listener, _ in listeners:
                listener.close()
            raise
        bound = zip(self.settings.ports, listeners, strict=True)
        self.ports = [replace(each, host_port=it[0].getsockname()[1]) for each, it in bound]
        self.start_ns = time.time_ns()
        self.exit_code = 0
        self.error = ""
        self.is_out_of_memory = False
        self.health = health
        self._emit_network_events("connect")
        self._set_status("running", "start")
        self._context.spawn(self._run(box, start, self.stream, listeners))

    async def _collect_shared_files(self) -> None:
        """Copy to this machine what the containers on the same networks have written to its mounts.

        In a compose project, a service often reads what an earlier one has prepared. Containers
        without a common network are left out: harnesses run hundreds of them with one cache.
        """
        sources = [PurePath(it.source) for it in self.settings.mounts if it.kind == "bind"]
        networks = {each for each in self.networks if each.private}
        for other in list(self._context.containers.values()) if sources and networks else ():
            is_neighbour = other is not self and not networks.isdisjoint(other.networks)
            if is_neighbour and any(map(other.may_write_to, sources)):
                await self._unless_removed(other.pull_mounts())

    def may_write_to(self, path: PurePath) -> bool:
        """Return whether a writable bind mount contains a local path, or lies below it."""
        return any(
            path.is_relative_to(it.source) or PurePath(it.source).is_relative_to(path)
            for it in self.settings.mounts
            if it.kind == "bind" and not it.is_read_only
        )

    async def pull_mounts(self) -> None:
        """Copy back the changes of a running container. Its next exec or its end reports errors."""
        if self.box is not None and self.status in ("running", "paused"):
            try:
                self._context.warn(*await self.box.pull())
            except SandboxRestoredError as loss:
                self._unreported_loss = loss.message

    async def _run(
        self,
        box: Box,
        start: pb.ExecStart,
        stream: ExecStream,
        listeners: list[tuple[socket.socket, int]],
    ) -> None:
        """Supervise one run of the command, and handle its exit."""
        forwarder = PortForwarder(box.connection, box.sandbox)
        forwarding = self._context.spawn(_forward(forwarder, listeners))
        checking = self._context.spawn(self._check_health(box))
        try:
            while isinstance(received := await stream.receive(), pb.ExecOutput):
                await self.output.add(received.stream, received.data)
            self.exit_code = received.exit_code
            self.is_out_of_memory = received.reason == "OUT_OF_MEMORY"
            if received.reason in start_errors.REASONS:
                report = self.output.log[-1].data if self.output.log else b""
                self.error = start_errors.explain_exit(start, received.reason, report)
        except PrismError as error:
            if error.reason == SandboxRestoredError.reason:
                self._unreported_loss = f"Prism has ended the container: {error.message}"
            await self._record_lost(error.message)
        finally:
            stream.close()
            checking.cancel()
            forwarder.stop()
        await forwarding
        async with self._lock:
            for problem in await box.pull_mounts_at_exit():
                await self._record_lost_files(problem)
            if not self.settings.is_auto_removed and not self._is_removing:
                await box.measure()
            will_restart = self._end_run()
            await self.wait_for(lambda: not self._copies or self._is_removing)
            if self.settings.is_auto_removed and not self._is_restarting:
                await self._remove(must_succeed=False)
            elif not self._is_removing:
                await box.stop()
        if will_restart:
            await self._restart()

    def _record_move(self) -> None:
        """Handle a second start of the command, after a recovery. The log keeps both outputs."""
        if not only_keeps_alive(self.settings.argv):
            self._unreported_loss = _MOVED
        self._context.spawn(self.output.add(STDERR, f"{_MOVED}\n".encode()))
        self._context.spawn(self._repeat_stop_signal())
        if self.health is not None:
            self.health.begin_start_period()

    async def _repeat_stop_signal(self) -> None:
        if self._stop_signal:
            with suppress(PrismError):  # the command's stream reports a fault
                await self._send_signal(self._stop_signal)

    async def _record_lost(self, why: str) -> None:
        """Record that the cluster ended the command, so that clients do not blame the program."""
        self.exit_code = EXIT_LOST
        self.error = f"Prism has ended the container: {why}"
        self._context.warn(f"{self.name}: {self.error}")
        await self.output.add(STDERR, f"{self.error}\n".encode())

    async def _record_lost_files(self, problem: str) -> None:
        """Record that output files are missing, so that the run does not look successful."""
        self.exit_code = self.exit_code or EXIT_LOST
        self.error = self.error or f"Prism: {problem}"
        self._context.warn(problem)
        await self.output.add(STDERR, f"Prism: {problem}\n".encode())

    def _end_run(self) -> bool:
        """Tell the clients that the command has ended. Return whether it must be restarted."""
        policy, retries = self.settings.restart_policy
        has_retries = self.exit_code != 0 and not 0 < retries <= self.restarts
        is_wanted = has_retries if policy == "on-failure" else policy != "no"
        will_restart = is_wanted and not self._is_stopped
        self.stream = None
        self._stop_signal = 0
        self.ports = []
        self.end_ns = time.time_ns()
        self.runs += 1
        if self.health is not None:
            self.health.status = "unhealthy"  # as in Docker
        if self.is_out_of_memory:
            self.emit_event("oom")
        self._emit_network_events("disconnect")
        self._set_status(
            "restarting" if will_restart else "exited",
            "die",
            exitCode=str(self.exit_code),
            execDuration=str((self.end_ns - self.start_ns) // 10**9),
        )
        self.output.end()
        return will_restart

    async def _restart(self) -> None:
        if self.end_ns - self.start_ns > _RESTART_RESET_S * 1e9:
            self._restart_backoff.reset()
        await asyncio.sleep(self._restart_backoff.next_s())
        async with self._lock:
            if self.status != "restarting":
                return
            self.restarts += 1
            try:
                await self._start()
            except (PrismError, OSError) as error:
                self.error = str(error)
                self._stop_restarting()

    def _stop_restarting(self) -> None:
        self._set_status("exited", "stop")
        self.output.end()

    async def _check_health(self, box: Box) -> None:
        if self.health is not None:
            await self.health.watch(box, lambda status: self.emit_event(f"health_status: {status}"))

    async def kill(self, signal: int, *, may_defer: bool = False) -> None:
        """Send a signal to the command. After SIGKILL, wait for its end.

        Args:
            signal: The number of the signal.
            may_defer: Whether to return although the command has not got the signal yet. It then
                gets the signal if a recovery starts it again.

        Raises:
            DockerError: The container does not run, or its command did not get the signal.
        """
        if not self.is_running:
            raise DockerError(
                409, f"cannot kill container: {self.name}: container {self.id} is not running"
            )
        self._is_stopped |= signal in (SIGKILL, self.settings.stop_signal)
        runs = self.runs
        if self.status == "paused":
            await self.set_paused(False)
        self.emit_event("kill", signal=str(signal))
        if self.status == "restarting":
            async with self._lock:
                if self.status == "restarting":
                    self._stop_restarting()
                    return
        if signal != SIGKILL and not may_defer:
            await self._deliver_signal(signal, runs)
            return
        while self.stream is not None and self.runs == runs:
            if self._is_stopped:
                self._stop_signal = signal
            if signal == SIGKILL:
                self.output.disable_back_pressure()
            await self._send_signal(signal)
            if signal != SIGKILL:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(_KILL_AGAIN_S):
                    await self.wait_for(lambda: self.runs > runs)

    async def _deliver_signal(self, signal: int, runs: int) -> None:
        """Send a signal until the command has got it, or has exited by itself.

        After a recovery, the signal can reach the next node before the command does.
        """
        end_s = math.inf
        while self.runs == runs:
            refusal = await self._send_signal(signal)
            if refusal is None or refusal.reason == "EXEC_ENDED":
                if self._is_stopped and self.runs == runs:
                    self._stop_signal = signal
                return
            end_s = min(end_s, time.monotonic() + _SIGNAL_TIMEOUT_S)
            if time.monotonic() >= end_s:
                raise DockerError(500, f"{self.name} did not get the signal: {refusal.message}")
            await asyncio.sleep(_SIGNAL_AGAIN_S)
        raise DockerError(409, f"{self.name} did not get the signal: it is not running any more")

    async def _send_signal(self, signal: int) -> PrismError | None:
        """Send a signal once. Return the error if the command does not run now."""
        if self.box is None or self.stream is None:
            return None
        request = pb.KillExecRequest(exec_id=self.stream.exec_id, signal=signal)
        request.first_process_only = signal != SIGKILL
        try:
            await self.box.call("KillExec", request)
        except PrismError as error:
            # The stream of the command says why it does not run.
            is_lost = isinstance(error, SandboxGoneError | SandboxRestoredError)
            if not is_lost and not has_trait(error.reason, "not_running"):
                raise
            return error
        return None

    async def stop(self, timeout_s: float, signal: int) -> None:
        """Send a signal, and SIGKILL after `timeout_s`. A negative timeout waits forever."""
        self._is_stopped = True
        await self.kill(signal, may_defer=True)
        try:
            async with asyncio.timeout(timeout_s if timeout_s >= 0 else None):
                await self.wait_for(lambda: not self.is_running)
        except TimeoutError:
            if self.is_running:
                await self.kill(SIGKILL)
        self.emit_event("stop")

    async def restart(self, timeout_s: float, signal: int) -> None:
        """Stop the container if it runs, and start it. `--rm` does not remove it meanwhile."""
        self._is_restarting = True
        try:
            if self.is_running:
                await self.stop(timeout_s, signal)
            await self.start()
        finally:
            self._is_restarting = False
        self.emit_event("restart")

    async def set_paused(self, is_paused: bool) -> None:
        """Pause or resume the processes."""
        async with self._lock:
            if not is_paused and self.status != "paused":
                raise DockerError(409, f"Container {self.id} is not paused")
            if is_paused and self.status == "paused":
                raise DockerError(409, f"Container {self.id} is already paused")
            if is_paused:
                await self.running_box().handle.pause()
                self._set_status("paused", "pause")
            elif self.box is not None:
                await self.box.handle.resume()
                self._set_status("running", "unpause")

    async def remove(self, *, force: bool) -> None:
        """Remove the container with its sandbox."""
        if self.is_running and not force:
            raise DockerError(
                409,
                f'cannot remove container "/{self.name}": container is running: stop the container '
                "before removing or force remove",
            )
        self._is_removing = True
        if self._wait_timeout is not None and not self._wait_timeout.expired():
            self._wait_timeout.reschedule(0)
        self.changed.notify()
        try:
            while self.status != "removed":
                if self.is_running:
                    await self.kill(SIGKILL)
                async with self._lock:
                    # A concurrent start may have taken the lock first.
                    if not self.is_running:
                        await self._remove()
        finally:
            self._is_removing = False

    async def _remove(self, *, must_succeed: bool = True) -> None:
        if self.status == "removed":
            return
        try:
            if self.box is not None:
                if any(each.users != {self.id} for each in self.volumes.values()):
                    await self.box.stop()  # so that nothing writes during the copy
                for volume in self.volumes.values():
                    await volume.save(self.id)
                await self.box.delete()
        except PrismError as error:
            if must_succeed:
                raise
            # With --rm nobody tries again, and a client waits for the removal.
            self._context.warn(
                f"the sandbox of {self.name} stays until its ttl has passed: {error}"
            )
        self._context.forget(self)
        self._set_status("removed", "destroy")
        self.output.end()


def _listen(port: PublishedPort) -> socket.socket:
    family = socket.AF_INET6 if ":" in port.host else socket.AF_INET
    try:
        return socket.create_server((port.host, port.host_port), family=family)
    except OSError as error:
        place = f"{port.host}:{port.host_port}"
        why = "port is already allocated" if error.errno == errno.EADDRINUSE else error.strerror
        raise DockerError(500, f"Bind for {place} failed: {why}") from None


async def _forward(forwarder: PortForwarder, listeners: list[tuple[socket.socket, int]]) -> None:
    # If the sandbox is gone, the stream of its command reports the error.
    with suppress(PrismError):
        await forwarder.serve(listeners)
