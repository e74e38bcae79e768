"""A gRPC server with call guards, health checks and reflection."""

import contextlib
import os
import socket
from collections.abc import Callable, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any, cast

import grpc
from google.protobuf import descriptor_pool
from google.protobuf.descriptor import FileDescriptor
from grpc_health.v1 import health_pb2_grpc
from grpc_reflection.v1alpha import reflection, reflection_pb2_grpc
from grpc_reflection.v1alpha._async import ReflectionServicer

from prism_contract import limits
from prism_contract.addresses import Address
from prism_contract.errors import PrismError, StartupError
from prism_contract.rpc import tls
from prism_contract.rpc.tls import PeerRole
from prism_daemon_base.audit import AuditLog
from prism_daemon_base.grpc_server.call_guard import CallGuard, CallMetrics, Identify, Route
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.grpc_server.connection import Clients
from prism_daemon_base.grpc_server.health import HealthService
from prism_daemon_base.grpc_server.http2.connection import load_library
from prism_daemon_base.grpc_server.listener import Listener
from prism_daemon_base.grpc_server.relay.back_end import BackEnd
from prism_daemon_base.grpc_server.relay.frames import ToFrontEnd
from prism_daemon_base.grpc_server.relay.groups import CallGroups
from prism_daemon_base.listening import listen, server_context


class RpcServer:
    """One gRPC port with its services, the health service and reflection.

    Call `add` for each service, then `bind`, then `start`.

    Args:
        address: Address to listen on; with port 0 the system chooses the port.
        flag: Command-line flag that gave the address, for error messages.
        metrics: Counts the calls.
        message_bytes_max: Maximum size of one message, in both directions.
        limiter: Limits the calls in progress; by default a new `CallLimiter`.
        identify: Authenticates and authorizes each call; None means that all callers are equal.
        audit: Records the calls; None means that they are not recorded.
        route: Forwards calls that another server must serve; None means that nothing is forwarded.
        is_metered: Whether the calls of projects take turns on the event loop (`loop_turns`).

    Raises:
        StartupError: The HTTP/2 library is missing.
    """

    def __init__(
        self,
        address: Address,
        flag: str,
        metrics: CallMetrics,
        message_bytes_max: int = limits.MESSAGE_BYTES_MAX,
        limiter: CallLimiter | None = None,
        identify: Identify | None = None,
        audit: AuditLog | None = None,
        route: Route | None = None,
        *,
        is_metered: bool = False,
    ) -> None:
        self._route = route
        self.address = address
        self._flag = flag
        self._metrics = metrics
        self.limiter = limiter or CallLimiter()
        self._identify = identify
        self.audit = audit
        #: Guard and allowed callers of the service that `add` is registering.
        self._guard = CallGuard(metrics, self.limiter, identify, audit, route)
        self._callers: tuple[PeerRole, ...] = ()
        self._handlers: list[grpc.GenericRpcHandler] = []
        load_library()  # fail at startup, and not at the first connection
        self._clients = Clients(self._handlers, message_bytes_max)
        self._clients.is_metered = is_metered
        self._sockets: list[socket.socket] = []
        self._listeners: list[Listener] = []
        self.message_bytes_max = message_bytes_max
        #: Starts the calls that other processes have taken for this server.
        self.groups = CallGroups(self._clients, metrics, self.limiter, audit, route)
        #: See `Listener`. Set it before `start`. It never gets a client of the Unix socket.
        self.hand_over: Callable[[socket.socket, str], bool] | None = None
        self._health = HealthService()
        #: Full names of the services.
        self._names: list[str] = []

    def add(
        self,
        register: Callable[[Any, Any], None],
        servicer: object,
        *callers: PeerRole,
        limiter: CallLimiter | None = None,
        identify: Identify | None = None,
        route: Route | None = None,
    ) -> None:
        """Add a service to the server.

        Args:
            register: The generated function add_…Servicer_to_server.
            servicer: Implements the service.
            callers: Roles that may call the service if TLS is enabled. If there are none, every
                caller is allowed, even without a certificate.
            limiter: A separate limiter, for a service that must respond even if clients have
                reached the server's limits. None uses the server's limiter.
            identify: Replaces the server's check of callers for this service.
            route: Replaces the server's routing for this service.
        """
        self._callers = callers
        self._guard = CallGuard(
            self._metrics,
            limiter or self.limiter,
            identify or self._identify,
            self.audit,
            route or self._route,
        )
        register(servicer, self)

    def check_first_calls(self, check: Callable[[Mapping[str, str]], None]) -> None:
        """Keep clients that use TLS without a certificate from the C code, until they pass a check.

        `check` gets the headers of a connection's first call. If it raises a `PrismError`, the call
        fails with it, and the connection serves no other call.
        """

        def check_and_audit(peer: str, headers: Mapping[str, str]) -> None:
            try:
                check(headers)
            except PrismError as error:
                if self.audit is not None:
                    self.audit.refuse_first_call(headers.get(":path", ""), peer, error)
                raise

        self._clients.check_first_call = check_and_audit

    def add_generic_rpc_handlers(self, handlers: Sequence[grpc.GenericRpcHandler]) -> None:
        """Wrap and register the handlers of a service. The generated code calls this method."""
        callers = self._callers if tls.is_enabled() else ()
        self._handlers += [self._guard.wrap(each, callers) for each in handlers]

    def add_registered_method_handlers(self, service: str, handlers: dict[str, Any]) -> None:
        """Remember the full name of a service. The generated code calls this method."""
        self._names.append(service)

    def bind(self) -> Address:
        """Bind the port and return the address with the actual port number.

        Raises:
            StartupError: The address cannot be bound. The message names the flag.
        """
        self._sockets += listen(self.address, self._flag)
        self.address = Address(self.address.host, self._sockets[0].getsockname()[1])
        return self.address

    def bind_socket(self, path: Path) -> None:
        """Also listen on a Unix socket that only root and this process's user can open.

        Raises:
            StartupError: The socket cannot be created.
        """
        # The path of a socket is limited to 107 bytes. A path through /proc/self/fd is short,
        # wherever the data directory is.
        directory = os.open(path.parent, os.O_PATH | os.O_DIRECTORY | os.O_CLOEXEC)
        before = os.umask(0o177)
        listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
        try:
            path.unlink(missing_ok=True)
            listener.bind(f"/proc/self/fd/{directory}/{path.name}")
        except OSError as error:
            listener.close()
            raise StartupError(f"--data-dir: cannot listen on {path}: {error.strerror}") from None
        finally:
            os.umask(before)
            os.close(directory)
        self._sockets.append(listener)

    async def start(self) -> None:
        """Add the health and reflection services, and start to serve calls on the bound port."""
        self.add(health_pb2_grpc.add_HealthServicer_to_server, self._health, limiter=CallLimiter())
        self.add(
            reflection_pb2_grpc.add_ServerReflectionServicer_to_server,
            create_reflection(self._names),
        )
        encryption = server_context()
        for each in self._sockets:
            if each.family == socket.AF_UNIX:
                listener = Listener(each, self._clients, None)
            else:
                listener = Listener(each, self._clients, encryption, self.hand_over)
            listener.start()
            self._listeners.append(listener)
        self._clients.check_connections()

    def open_back_end(
        self, send: Callable[[ToFrontEnd], None], unsent_bytes: Callable[[], int]
    ) -> BackEnd:
        """Return what serves the calls that another process takes. It must be closed."""
        return BackEnd(self._clients, self.groups, send, unsent_bytes)

    async def set_serving(self, serving: bool) -> None:
        """Set the health status of the whole port (service name "") and of each service."""
        self._health.set_serving(("", *self._names), is_serving=serving)

    async def close_ports(self) -> None:
        """Accept no more connections, and tell health checks that the server stops."""
        self._health.stop()
        while self._listeners:
            await self._listeners.pop().stop()
        for bound in self._sockets:
            bound.close()

    async def stop(self, grace_s: float) -> None:
        """Refuse new calls, and cancel calls that are still in progress after `grace_s`."""
        await self.close_ports()
        await self._clients.stop(grace_s)


def create_reflection(names: Iterable[str]) -> ReflectionServicer:
    """Return the reflection service for the services with these full names."""
    pool = cast("descriptor_pool.DescriptorPool", _Symbols())
    return ReflectionServicer(service_names=[*names, reflection.SERVICE_NAME], pool=pool)


class _Symbols:
    """All protobuf descriptors of this process. Also finds the files of methods."""

    def __init__(self) -> None:
        self._pool = descriptor_pool.Default()

    def __getattr__(self, name: str) -> Any:
        return getattr(self._pool, name)

    def FindFileContainingSymbol(self, symbol: str) -> FileDescriptor:  # noqa: N802  # protobuf's
        """Return the file that defines a symbol.

        Raises:
            KeyError: No file defines the symbol.
        """
        with contextlib.suppress(KeyError):
            return self._pool.FindFileContainingSymbol(symbol)
        # protobuf finds messages, fields and services in this way, but not the methods of services.
        return self._pool.FindMethodByName(symbol).containing_service.file
