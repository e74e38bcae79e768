"""The lifecycle of a container, from `create` to `rm`, as Docker's clients see it."""

import asyncio
import socket
import time
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager, suppress
from dataclasses import replace
from typing import IO, Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker import start_errors
from prism_cli.docker.box import Box
from prism_cli.docker.health import Health
from prism_cli.docker.http import DockerError, refuse, status_of
from prism_cli.docker.networks import Network
from prism_cli.docker.output import STDERR
from prism_cli.docker.ports import forward, listen
from prism_cli.docker.provisioning import Provisioner
from prism_cli.docker.settings import ContainerSettings
from prism_cli.docker.signals import SignalSender
from prism_cli.docker.state import EXIT_NOT_STARTED, ContainerState, Context
from prism_cli.docker.values import SIGKILL
from prism_client.aio.forwarding import PortForwarder
from prism_client.aio.operations import commands, sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.streams.execs import ExecStream
from prism_client.arguments import to_duration
from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError, SandboxRestoredError
from prism_contract.keep_alive import only_keeps_alive

#: The delay before the first restart, as in Docker.
_RESTART_MIN_S: Final = 0.1
#: The delay grows up to this while a container keeps exiting.
_RESTART_MAX_S: Final = 60.0
#: After a container has run for this long, the delay returns to its minimum.
_RESTART_RESET_S: Final = 10.0
#: SIGKILL is sent again after this time, because a recovery may have started the command again.
_KILL_AGAIN_S: Final = 1.0
#: The message for a container whose command runs a second time after a recovery.
_MOVED: Final = "Prism has moved the container to another node, and has started its command again"


def window(size: list[Any]) -> tuple[int, int]:
    """Return the rows and columns of a new terminal from Docker's `ConsoleSize`."""
    rows, columns = size if len(size) == 2 and all(size) else (24, 80)
    if not all(type(each) is int and 0 < each < 2**16 for each in (rows, columns)):
        raise DockerError(400, f"invalid size of a terminal: {size}")
    return rows, columns


class Container(ContainerState):
    """A container. Its command is an exec in a sandbox, which is stopped when the command ends.

    Args:
        context: The state that all containers share.
        name: The container's name. If empty, a name is generated.
        settings: The settings that the client has requested.
        image: The reference, the id and the size of the container's image.
    """

    def __init__(
        self, context: Context, name: str, settings: ContainerSettings, image: tuple[str, str, int]
    ) -> None:
        super().__init__(context, name, settings, image)
        self._terminal = window(settings.terminal_size) if settings.config.get("Tty") else None
        self._provisioner = Provisioner(self)
        self._signals = SignalSender(self)
        #: Held while the sandbox is created, started, stopped or deleted.
        self._lock = asyncio.Lock()
        #: Whether a restart by a client is in progress.
        self._is_restarting = False
        #: Number of copies and commits in progress. The sandbox keeps running until they end.
        self._copies = 0
        self._restart_backoff = Backoff(_RESTART_MIN_S, _RESTART_MAX_S, jitter=0)

    @property
    def is_starting(self) -> bool:
        """Whether the container waits for its sandbox, which takes long in a full cluster."""
        return self._provisioner.is_waiting

    # ── The sandbox ──────────────────────────────────────────────────────────────────────────────

    def join(self, network: Network, aliases: list[str]) -> None:
        """Put the container on a network, before its sandbox exists."""
        if self.box is not None or self.is_starting:
            why = "a sandbox keeps the network that it had at its first start"
            raise refuse("connecting a container that has started", why)
        self.context.networks.combine([*self.networks, network])
        self.networks[network] = aliases

    async def renew_lease(self, lease_s: float) -> None:
        """Extend the ttl of the sandbox, also while it is queued or receives its mounts."""
        request = pb.UpdateSandboxRequest(ttl=to_duration(lease_s))
        with suppress(PrismError):  # the next attempt comes soon enough
            if self.box is not None:
                await sandboxes.update(self.box.reference, request)
            elif self.is_starting:
                await sandboxes.update(SandboxRef(self.context.connection, self.id[:12]), request)

    def postpone(self, archive: IO[bytes], owner: str) -> bool:
        """Buffer an archive for `/` until the sandbox exists; see `Provisioner.postpone`."""
        return self._provisioner.postpone(archive, owner)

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
            box = await self._provisioner.get_box()
            wakes = writes and self.status in ("exited", "restarting")
            try:
                if wakes:
                    await self._provisioner.unless_removed(box.wake())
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
            self.is_stopped = False
            self.unreported_loss = None  # this client expects a new run
            self.restarts = 0
            self._restart_backoff.reset()
            try:
                await self._start()
            except (PrismError, OSError) as error:
                self.error = start_errors.explain_error(error)
                self.exit_code = EXIT_NOT_STARTED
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
                listeners.append((listen(each), each.port))
            await self._provisioner.collect_shared_files()
            is_new = self.box is None
            box = await self._provisioner.get_box()
            if not is_new:
                await self._provisioner.unless_removed(box.wake())
                await box.push_mounts_before_command()
            is_detached = not self.output.has_readers
            start = commands.describe(
                self.settings.argv,
                cwd=config["WorkingDir"],
                user=config["User"],
                stdin=config["OpenStdin"],
                terminal=self._terminal,
            )
            start.restarts = is_detached and only_keeps_alive(self.settings.argv)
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
        self.emit_network_events("connect")
        self.set_status("running", "start")
        self.context.spawn(self._run(box, start, self.stream, listeners))

    async def _run(
        self,
        box: Box,
        start: pb.ExecStart,
        stream: ExecStream,
        listeners: list[tuple[socket.socket, int]],
    ) -> None:
        """Supervise one run of the command, and handle its exit."""
        forwarder = PortForwarder(box.connection, box.sandbox)
        forwarding = self.context.spawn(forward(forwarder, listeners))
        checking = self.context.spawn(self._check_health(box))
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
                self.unreported_loss = f"Prism has ended the container: {error.message}"
            await self.record_lost(error.message)
        finally:
            stream.close()
            checking.cancel()
            forwarder.stop()
        await forwarding
        async with self._lock:
            for problem in await box.pull_mounts_at_exit():
                await self.record_lost_files(problem)
            if not self.settings.is_auto_removed and not self.is_removing:
                await box.measure()
            will_restart = self._end_run()
            await self.wait_for(lambda: not self._copies or self.is_removing)
            if self.settings.is_auto_removed and not self._is_restarting:
                await self._remove(must_succeed=False)
            elif not self.is_removing:
                await box.stop()
        if will_restart:
            await self._restart()

    def _record_move(self) -> None:
        """Handle a second start of the command, after a recovery. The log keeps both outputs."""
        if not only_keeps_alive(self.settings.argv):
            self.unreported_loss = _MOVED
        self.context.spawn(self.output.add(STDERR, f"{_MOVED}\n".encode()))
        self.context.spawn(self._signals.repeat_stop_signal())
        if self.health is not None:
            self.health.begin_start_period()

    def _end_run(self) -> bool:
        """Tell the clients that the command has ended. Return whether it must be restarted."""
        is_wanted = self.settings.restart_policy.applies(self.exit_code, self.restarts)
        will_restart = is_wanted and not self.is_stopped
        self.stream = None
        self._signals.stop_signal = 0
        self.ports = []
        self.end_ns = time.time_ns()
        self.runs += 1
        if self.health is not None:
            self.health.status = "unhealthy"  # as in Docker
        if self.is_out_of_memory:
            self.emit_event("oom")
        self.emit_network_events("disconnect")
        self.set_status(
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
        self.set_status("exited", "stop")
        self.output.end()

    async def _check_health(self, box: Box) -> None:
        if self.health is not None:
            await self.health.watch(box, lambda status: self.emit_event(f"health_status: {status}"))

    async def kill(self, signal: int, *, may_defer: bool = False) -> None:
        """Send a signal to the command. After SIGKILL, wait for its end.

        With `may_defer`, return although the command has not got the signal yet. It then gets the
        signal if a recovery starts it again.

        Raises:
            DockerError: The container does not run, or its command did not get the signal.
        """
        if not self.is_running:
            raise DockerError(
                409, f"cannot kill container: {self.name}: container {self.id} is not running"
            )
        self.is_stopped |= signal in (SIGKILL, self.settings.stop_signal)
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
            await self._signals.deliver(signal, runs)
            return
        while self.stream is not None and self.runs == runs:
            if self.is_stopped:
                self._signals.stop_signal = signal
            if signal == SIGKILL:
                self.output.disable_back_pressure()
            await self._signals.send(signal)
            if signal != SIGKILL:
                return
            with suppress(TimeoutError):
                async with asyncio.timeout(_KILL_AGAIN_S):
                    await self.wait_for(lambda: self.runs > runs)

    async def stop(self, timeout_s: float, signal: int) -> None:
        """Send a signal, and SIGKILL after `timeout_s`. A negative timeout waits forever."""
        self.is_stopped = True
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
                self.set_status("paused", "pause")
            elif self.box is not None:
                await self.box.handle.resume()
                self.set_status("running", "unpause")

    async def remove(self, *, force: bool) -> None:
        """Remove the container with its sandbox."""
        if self.is_running and not force:
            raise DockerError(
                409,
                f'cannot remove container "/{self.name}": container is running: stop the container '
                "before removing or force remove",
            )
        self.is_removing = True
        self._provisioner.cancel_wait()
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
            self.is_removing = False

    async def _remove(self, *, must_succeed: bool = True) -> None:
        if self.status == "removed":
            return
        try:
            await self._provisioner.delete_box()
        except PrismError as error:
            if must_succeed:
                raise
            # With --rm nobody tries again, and a client waits for the removal.
            self.context.warn(f"the sandbox of {self.name} stays until its ttl has passed: {error}")
        self.context.forget(self)
        self.set_status("removed", "destroy")
        self.output.end()
