"""Starts the proxies for secrets and downloads, and connects them with sandboxes and hosts."""

import asyncio
import contextlib
import logging
import os
import resource
import socket
import subprocess
import sys
from collections import deque
from collections.abc import Awaitable, Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final, NamedTuple, Protocol, TypeAlias

from prism_agent.linux.project_processes import charged
from prism_agent.network.proxy.control_channel import (
    Admit,
    Channel,
    Connect,
    Connected,
    Forget,
    Limit,
    Note,
    OpenLink,
    PutSecret,
    Serve,
    Turn,
)
from prism_agent.network.proxy.headers import HTTP_PORT, HTTPS_PORT
from prism_agent.paths import python_environment
from prism_agent.secret_store import SecretStore
from prism_contract.downloads import Mode
from prism_contract.errors import PrismError
from prism_contract.limits import MIB, project_limit
from prism_contract.model_urls import ModelUrl
from prism_contract.threads import run_in_thread
from prism_daemon_base.cancellation import raise_if_cancelled
from prism_daemon_base.helper_log import HelperLog

logger = logging.getLogger(__name__)

#: Opens a connection from the network of a sandbox to a host and a port.
Dial: TypeAlias = Callable[[str, int], Awaitable[socket.socket]]
#: Takes the id of a sandbox, and the method and the path of a request. Raises a PrismError.
BeginTurn: TypeAlias = Callable[[str, str, str], Awaitable[None]]

#: Pause before a proxy is started again, unless it has ended because it was idle.
_RESTART_DELAY_S: Final = 1.0
#: The process of a project ends after this time without sandboxes.
_IDLE_TIMEOUT_S: Final = 60.0
#: An estimate of the agent's memory for a request of a proxy, with the buffers of its link.
_REQUEST_BYTES: Final = 1 * MIB
#: Each request needs a file descriptor. All requests together may use this fraction of the agent's
#: limit.
_FILES_FRACTION: Final = 0.25
#: A proxy with more open requests is restarted. Each connection of a sandbox has at most a few.
_UNANSWERED_MAX: Final = 100_000
#: Environment variables that the proxy gets. Others could contain secrets of the node.
_VARIABLES: Final = ("PATH", "SSL_CERT_FILE", "SSL_CERT_DIR")


class Downloads(Protocol):
    """The downloads of one sandbox. Each method takes a host and a port."""

    mode: Mode
    #: A listening socket for HTTP in the sandbox's network. The proxy owns it.
    listener: socket.socket

    async def admit(self, host: str, port: int) -> bytes | None:
        """Return key and certificate for a host; None if the sandbox may not reach it."""

    async def serve(self, host: str, port: int, end: socket.socket) -> None:
        """Serve a `Link` on a socket, and close it."""

    def note(self, note: Note) -> None:
        """Log a note of the proxy: a request was not recorded, or a program rejected TLS."""


class ProxiedModel(NamedTuple):
    """The model of one sandbox.

    Attributes:
        listener: A listening socket in the sandbox's network. The proxy owns it.
        dial: Opens a connection to the model from that network.
    """

    url: ModelUrl
    listener: socket.socket
    dial: Callable[[], Awaitable[socket.socket]]


@dataclass(slots=True)
class ProxiedSandbox:
    """A sandbox that has secrets for hosts or a model, or shares downloads.

    Attributes:
        project: Its project; empty means the default one.
        memory_bytes: Its memory limit.
        listener: A listening socket for HTTPS in its network. It belongs to the proxy.
        certificate: Key and certificate for all hosts with secrets, and for the model.
        hosts: Names of secrets by the names of the hosts that get them.
        dial: Opens a connection from its network to a host, if its rules allow that.
        downloads: Serves its downloads. If None, only requests to hosts with secrets use the proxy.
    """

    project: str
    memory_bytes: int
    listener: socket.socket
    certificate: bytes
    hosts: Mapping[str, Sequence[str]]
    dial: Dial
    downloads: Downloads | None = None
    model: ProxiedModel | None = None


class SecretProxy:
    """The proxies of this node: a process for each project whose sandboxes need one.

    Args:
        store: The secrets of all sandboxes.
    """

    def __init__(self, store: SecretStore) -> None:
        self.store = store
        store.on_change = self._put_secret
        self._by_project: dict[str, _ProjectProxy] = {}
        self._by_sandbox: dict[str, _ProjectProxy] = {}
        self._to_start = asyncio.Queue[str]()
        #: Awaited with the id of a sandbox before it gets a connection that is not a download.
        self.before_sending: Callable[[str], Awaitable[None]] = lambda _: asyncio.sleep(0)
        #: Awaited before a request goes to the model of a sandbox.
        self.begin_turn: BeginTurn = lambda *_: asyncio.sleep(0)

    def add(self, sandbox_id: str, served: ProxiedSandbox) -> None:
        """Serve the requests of a sandbox."""
        self.remove(sandbox_id)
        project = served.project
        if project not in self._by_project:
            self._by_project[project] = _ProjectProxy(
                project, self.store, self._has_room, self._before_sending, self._begin_turn
            )
            self._to_start.put_nowait(project)
        proxy = self._by_sandbox[sandbox_id] = self._by_project[project]
        proxy.add(sandbox_id, served)

    def reset(self, sandbox_id: str) -> None:
        """End the connections of a sandbox, and let its proxy forget which hosts it may reach."""
        if proxy := self._by_sandbox.get(sandbox_id):
            proxy.reset(sandbox_id)

    def resize(self, sandbox_id: str, memory_bytes: int) -> None:
        """Apply a new memory limit to the next connections of a sandbox, if it has a proxy."""
        if proxy := self._by_sandbox.get(sandbox_id):
            proxy.resize(sandbox_id, memory_bytes)

    def remove(self, sandbox_id: str) -> None:
        """End all connections of a sandbox, if it has any."""
        if proxy := self._by_sandbox.pop(sandbox_id, None):
            proxy.remove(sandbox_id)

    async def _before_sending(self, sandbox_id: str) -> None:
        await self.before_sending(sandbox_id)

    async def _begin_turn(self, sandbox_id: str, method: str, path: str) -> None:
        await self.begin_turn(sandbox_id, method, path)

    def _put_secret(self, name: str) -> None:
        for proxy in self._by_project.values():
            proxy.put_secret(name)

    def _has_room(self, own: int) -> bool:
        """Return whether a proxy with `own` requests in progress may start another one."""
        total = int(_FILES_FRACTION * resource.getrlimit(resource.RLIMIT_NOFILE)[0])
        used = sum(len(each.requests) for each in self._by_project.values())
        return own < project_limit(total, used - own)

    async def run(self) -> None:
        """Run the processes when they are needed, until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            while True:
                tasks.create_task(self._run_project(await self._to_start.get()))

    async def _run_project(self, project: str) -> None:
        await self._by_project[project].run()
        del self._by_project[project]


class _IdleError(Exception):
    """A proxy has had no sandbox for a while."""


class _ProjectProxy:
    """The proxy of one project. `SecretProxy` describes the methods for sandboxes.

    The listening sockets stay open if the process ends, so programs just wait for its restart.
    """

    def __init__(
        self,
        project: str,
        store: SecretStore,
        has_room: Callable[[int], bool],
        before_sending: Callable[[str], Awaitable[None]],
        begin_turn: BeginTurn,
    ) -> None:
        self._project = project
        self._store = store
        self._has_room = has_room
        self._before_sending = before_sending
        self._begin_turn = begin_turn
        self._served: dict[str, ProxiedSandbox] = {}
        #: The tasks in which the agent serves requests of the process.
        self.requests: set[asyncio.Task[None]] = set()
        #: Changes that were not sent to the process yet.
        self._new_secrets: set[str] = set()
        self._new_limits: set[str] = set()
        self._new_sandboxes: set[str] = set()
        self._answers: deque[tuple[Connected, socket.socket | None]] = deque()
        self._wake = asyncio.Event()

    def add(self, sandbox_id: str, served: ProxiedSandbox) -> None:
        self._served[sandbox_id] = served
        self._new_secrets.update(*served.hosts.values())
        self._new_limits.add(sandbox_id)
        self.reset(sandbox_id)

    def reset(self, sandbox_id: str) -> None:
        self._new_sandboxes.add(sandbox_id)
        self._wake.set()

    def resize(self, sandbox_id: str, memory_bytes: int) -> None:
        self._served[sandbox_id].memory_bytes = memory_bytes
        self._new_limits.add(sandbox_id)
        self._wake.set()

    def remove(self, sandbox_id: str) -> None:
        served = self._served.pop(sandbox_id)
        served.listener.close()
        if served.downloads is not None:
            served.downloads.listener.close()
        if served.model is not None:
            served.model.listener.close()
        self._new_secrets.update(*served.hosts.values())
        self._new_limits.discard(sandbox_id)
        self.reset(sandbox_id)

    def put_secret(self, name: str) -> None:
        if self._is_used(name):
            self._new_secrets.add(name)
            self._wake.set()

    async def run(self) -> None:
        """Keep a process running. Return when the project has no sandbox that needs it."""
        log = HelperLog("a proxy", project=self._project)
        while self._served:
            is_idle = False
            try:
                with log.pipe() as errors:
                    await self._run_process(errors)
            except* _IdleError:
                is_idle = True
            except* (EOFError, ConnectionError):
                logger.error("a proxy has ended", extra={"project": self._project})
            except* Exception:
                # The process parses hostile input. No failure of it may end the agent.
                logger.exception("the connection with a proxy has failed")
            raise_if_cancelled()
            if not is_idle:
                await asyncio.sleep(_RESTART_DELAY_S)

    async def _run_process(self, errors: int) -> None:
        """Run one process until it ends. `errors` becomes its standard error."""
        own, child = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
        with own:
            with child:
                process = await run_in_thread(_start, child, errors)
            try:
                with (
                    os.fdopen(os.pidfd_open(process.pid), "rb", buffering=0) as pidfd,
                    charged("proxy", self._project, pidfd.fileno(), self._requests_bytes),
                ):
                    await self._serve_process(Channel(own, sockets_max=0))
            finally:
                process.kill()
                while self._answers:
                    if connection := self._answers.pop()[1]:
                        connection.close()
                await run_in_thread(process.wait)

    def _requests_bytes(self) -> int:
        return len(self.requests) * _REQUEST_BYTES

    async def _serve_process(self, channel: Channel) -> None:
        """Send the state of all sandboxes to a new process, and serve its requests."""
        for sandbox_id, served in self._served.items():
            self.add(sandbox_id, served)
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._send(channel))
            while True:
                await asyncio.sleep(0)  # a flood of messages must not stop the event loop
                message, _ = await channel.receive()
                if len(self.requests) + len(self._answers) > _UNANSWERED_MAX:
                    raise ConnectionError("the proxy does not read its answers")
                match message:
                    case Connect() | OpenLink() | Turn() if not self._has_room(len(self.requests)):
                        error = "the project has too many requests on this node: try again"
                        self._answer(Connected(message.number, error))
                        continue
                    case Connect():
                        request = tasks.create_task(self._connect(message))
                    case Turn():
                        request = tasks.create_task(self._serve_turn(message))
                    case Admit() | OpenLink() | Note():
                        request = tasks.create_task(self._serve_downloads(message))
                    case _:
                        continue
                self.requests.add(request)
                request.add_done_callback(self.requests.discard)

    async def _send(self, channel: Channel) -> None:
        """Send changes to the process. Secrets are sent before the sandboxes that need them."""
        while True:
            if self._new_secrets:
                name = self._new_secrets.pop()
                # The process only has the secrets that a sandbox uses now.
                secret = self._store.header_secret(name) if self._is_used(name) else ("", "")
                await channel.send(PutSecret(name, *secret))
            elif self._new_limits:
                sandbox_id = self._new_limits.pop()
                await channel.send(Limit(sandbox_id, self._served[sandbox_id].memory_bytes))
            elif self._new_sandboxes:
                sandbox_id = self._new_sandboxes.pop()
                served = self._served.get(sandbox_id)
                if served is None:
                    await channel.send(Forget(sandbox_id))
                else:
                    await _send_listeners(channel, sandbox_id, served)
            elif self._answers:
                answer, connection = self._answers.popleft()
                with connection or contextlib.nullcontext():
                    await channel.send(answer, connection)
            else:
                self._wake.clear()
                try:
                    async with asyncio.timeout(None if self._served else _IDLE_TIMEOUT_S):
                        await self._wake.wait()
                except TimeoutError:
                    raise _IdleError from None

    def _is_used(self, name: str) -> bool:
        return any(name in names for each in self._served.values() for names in each.hosts.values())

    async def _connect(self, request: Connect) -> None:
        connection = None
        error: str | None = "the sandbox has ended"
        served = self._served.get(request.sandbox_id)
        if served is not None:
            try:
                if request.to_model and served.model is not None:
                    connection = await served.model.dial()
                else:
                    if not request.only_downloads:
                        await self._before_sending(request.sandbox_id)
                    connection = await served.dial(request.host, request.port)
                error = None
            except PrismError as failure:
                error = failure.message
            except (OSError, RuntimeError) as failure:  # also: no new thread can start
                reason = getattr(failure, "strerror", "") or "it does not answer"
                error = f"cannot connect to {request.host}: {reason}"
        self._answer(Connected(request.number, error), connection)

    async def _serve_turn(self, request: Turn) -> None:
        error: str | None = "the sandbox has ended"
        served = self._served.get(request.sandbox_id)
        if served is not None and served.model is not None:
            try:
                await self._begin_turn(request.sandbox_id, request.method, request.path)
                error = None
            except PrismError as failure:
                error = failure.message
        self._answer(Connected(request.number, error))

    async def _serve_downloads(self, request: Admit | OpenLink | Note) -> None:
        served = self._served.get(request.sandbox_id)
        downloads = None if served is None else served.downloads
        if isinstance(request, Note):
            if downloads is not None:
                downloads.note(request)
        elif downloads is None:
            self._answer(Connected(request.number, "the sandbox has ended"))
        elif isinstance(request, Admit):
            certificate = await downloads.admit(request.host, request.port)
            error = "its rules do not allow the host" if certificate is None else None
            self._answer(Connected(request.number, error, certificate or b""))
        else:
            try:
                own, other = socket.socketpair()
            except OSError as failure:
                self._answer(Connected(request.number, f"the node fails: {failure.strerror}"))
                return
            self._answer(Connected(request.number), other)
            await downloads.serve(request.host, request.port, own)

    def _answer(self, message: Connected, file: socket.socket | None = None) -> None:
        self._answers.append((message, file))
        self._wake.set()


async def _send_listeners(channel: Channel, sandbox_id: str, served: ProxiedSandbox) -> None:
    hosts = {host: list(names) for host, names in served.hosts.items()}
    mode = Mode.DIRECT
    listeners = {HTTPS_PORT: served.listener}
    if served.downloads is not None:
        mode = served.downloads.mode
        listeners[HTTP_PORT] = served.downloads.listener
    messages = [Serve(sandbox_id, served.certificate, hosts, mode, port) for port in listeners]
    sockets = [*listeners.values()]
    if served.model is not None:
        url = served.model.url
        certificate = served.certificate if url.is_tls else b""
        own = {url.host: hosts.get(url.host, [])}
        messages.append(Serve(sandbox_id, certificate, own, port=url.port, model=url.host))
        sockets.append(served.model.listener)
    with contextlib.ExitStack() as stack:
        # Duplicate the sockets, because the sandbox can end before the process reads the messages.
        copies = [stack.enter_context(each.dup()) for each in sockets]
        for message, listener in zip(messages, copies, strict=True):
            await channel.send(message, listener)


def _start(end: socket.socket, errors: int) -> subprocess.Popen[bytes]:
    return subprocess.Popen(  # noqa: S603
        [sys.executable, "-m", "prism_agent.network.proxy.process", str(end.fileno())],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.DEVNULL,
        stderr=errors,
        pass_fds=[end.fileno()],
        start_new_session=True,
        cwd="/",
        env={
            **{name: os.environ[name] for name in _VARIABLES if name in os.environ},
            **python_environment(),
        },
    )
