"""A TCP connection to a program in a sandbox: directly to its node, or via a control node."""

import asyncio
from dataclasses import replace
from typing import Any, Final

import grpc
from prism.direct.v1.direct_pb2 import CreateGrantRequest, Grant
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.streams.requests import RequestStream
from prism_client.failures import Deadline
from prism_contract.errors import (
    DeadlineError,
    NotFoundError,
    PermissionDeniedError,
    PrismError,
    SandboxGoneError,
    UnauthenticatedError,
    WrongStateError,
)
from prism_contract.rpc.status import RemoteError
from prism_gateway.cluster import check_id, get_sandbox
from prism_gateway.hosts import SandboxPort
from prism_gateway.ports.direct import DirectStream, Permission, Permissions, direct_attempts
from prism_gateway.responses import RefusedError

#: Time to connect to a control node, and again to get a grant from it.
_CONNECT_TIMEOUT_S: Final = 10.0
#: Data that goes through a control node is split into messages of this size.
_PART_BYTES: Final = 256 * 1024
_REFUSALS: Final = (UnauthenticatedError, PermissionDeniedError)


class Tunnel:
    """A connection to a port of a sandbox.

    There is no other way from the gateway to a program: a request cannot make it connect to any
    other address.

    Args:
        connection: The gateway's connection to the project of the sandbox.
        target: The port.
        secret: The client's token or ticket, whose permissions apply. Empty: the gateway's own
            permissions apply.
        permissions: Allow direct connections; None means that the data pass a control node.
        idle_timeout_s: Time without data in either direction after which `read` fails; None means
            no limit.
    """

    def __init__(
        self,
        connection: Connection,
        target: SandboxPort,
        secret: str = "",
        permissions: Permissions | None = None,
        idle_timeout_s: float | None = None,
    ) -> None:
        self._connection = connection
        self._target = target
        self._options: dict[str, Any] = {}
        if secret:
            own = replace(connection.config, token=secret)
            self._options["metadata"] = own.metadata
        self._permissions = permissions
        #: Equal for tunnels to the same port with the same permissions.
        self.key = (connection, target, secret)
        #: The connection to the agent; None means that the data pass a control node.
        self.direct: DirectStream | None = None
        self._stream: RequestStream | None = None
        #: Keeps the parts of one write together: a pong must not get into a WebSocket frame.
        self._writing = asyncio.Lock()
        self._idle_timeout_s = idle_timeout_s
        #: The timeout of `read`.
        self._read_timeout: asyncio.Timeout | None = None
        #: The task that reads ahead.
        self._read_ahead_task: asyncio.Task[bytes] | None = None

    async def open(self) -> None:
        """Open the connection.

        Raises:
            RemoteError: No program listens on the port (PORT_CLOSED), or the sandbox does not run.
            NotFoundError: There is no such sandbox.
            DeadlineError: The node does not answer.
        """
        check_id(self._target.sandbox)
        permissions = self._permissions
        if permissions is not None and permissions.can_reach(self._target.sandbox):
            async with direct_attempts():
                await self._open_directly(permissions)
        if self.direct is None:
            # A control node also reports why the port cannot be opened.
            await self._call()
        if permissions is not None:
            permissions.ways.labels("control" if self.direct is None else "direct").inc()

    async def _open_directly(self, permissions: Permissions) -> None:
        """Open a connection to the agent if that is possible."""
        self.direct = await permissions.connect(self.key)
        if self.direct is not None:
            return
        async with permissions.asking(self.key):
            self.direct = await permissions.connect(self.key)
            if self.direct is not None:
                return
            try:
                permission = await self._ask_for_grant()
            except RemoteError as error:
                if isinstance(error, _REFUSALS):
                    raise
            else:
                self.direct = await permissions.connect_first(
                    self.key, self._target.sandbox, permission, self._is_withdrawn
                )

    async def _ask_for_grant(self) -> Permission:
        link = await self._connection.connect(Deadline(_CONNECT_TIMEOUT_S))
        request = CreateGrantRequest(sandbox=self._target.sandbox, port=self._target.port)
        try:
            grant = await link.stubs.grants.CreateGrant(
                request, timeout=_CONNECT_TIMEOUT_S, **self._options
            )
        except grpc.RpcError as rpc_error:
            if rpc_error.code() is grpc.StatusCode.UNAVAILABLE:
                self._connection.discard_link(link)
            raise self._connection.to_error(rpc_error, link) from None
        return Permission(grant, link.authorities.context if link.authorities else None)

    async def _is_withdrawn(self, grant: Grant) -> bool:
        """Return whether a control node says that the node must not serve this client any more."""
        try:
            return (await self._ask_for_grant()).port.node_id != grant.node_id
        except PrismError as error:
            is_gone = isinstance(error, NotFoundError | SandboxGoneError | WrongStateError)
            has_programs = error.metadata.get("state") in ("PAUSED", "STOPPING")
            return isinstance(error, _REFUSALS) or (is_gone and not has_programs)

    async def _call(self) -> None:
        """Open a connection over a control node."""
        link = await self._connection.connect(Deadline(_CONNECT_TIMEOUT_S))
        stream = RequestStream(
            self._connection, link, link.stubs.sandboxes.ForwardPort(**self._options)
        )
        target = self._target
        start = pb.ForwardPortStart(sandbox=target.sandbox, port=target.port)
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                await stream.write(pb.ForwardPortRequest(start=start))
                await stream.read()
        except TimeoutError:
            stream.cancel()
            raise DeadlineError(f"port {target.port} of the sandbox does not answer") from None
        except BaseException:
            stream.cancel()
            raise
        self._stream = stream

    def close(self) -> None:
        """Close the connection in both directions."""
        if self._read_ahead_task is not None:
            self._read_ahead_task.cancel()
        if self.direct is not None:
            self.direct.close()
        if self._stream is not None:
            self._stream.cancel()

    @property
    def _opened(self) -> RequestStream:
        if self._stream is None:
            raise RuntimeError("the tunnel is not open")
        return self._stream

    def read_ahead(self) -> None:
        """Read the next data in the background, so that `is_readable` notices the end."""
        # A direct stream always reads ahead.
        if self.direct is not None:
            return
        self._read_ahead_task = asyncio.get_running_loop().create_task(self._read())
        # An error that nobody reads does not need to be logged.
        self._read_ahead_task.add_done_callback(lambda done: done.cancelled() or done.exception())

    @property
    def is_readable(self) -> bool:
        """Whether data, the end or an error has arrived since `read_ahead`."""
        if self.direct is not None:
            return self.direct.is_readable
        return self._read_ahead_task is not None and self._read_ahead_task.done()

    async def read(self) -> bytes:
        """Return the next data; empty after the last.

        Raises:
            DeadlineError: No data arrived within the idle timeout.
            RemoteError: The connection broke, or the sandbox ended.
        """
        if self._read_ahead_task is None:
            return await self._read()
        ahead = self._read_ahead_task
        self._read_ahead_task = None
        return await ahead

    async def _read(self) -> bytes:
        try:
            async with asyncio.timeout(self._idle_timeout_s) as self._read_timeout:
                if self.direct is not None:
                    return await self.direct.read()
                response = await self._opened.read()
        except TimeoutError:
            raise DeadlineError("the connection was idle for too long") from None
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if task is None or task.cancelling():
                raise
            # gRPC raises this too, after `close`.
            raise RefusedError(502, "the connection to the sandbox was closed") from None
        finally:
            self._read_timeout = None
        return b"" if response is None else response.data

    async def is_running(self) -> bool:
        """Return whether the sandbox runs. While it is paused, its connections stay open."""
        sandbox = await get_sandbox(self._connection, self._target.sandbox)
        return sandbox.state == pb.SANDBOX_STATE_READY

    async def write(self, data: bytes) -> None:
        """Send data. Data for a program that has closed the connection are dropped."""
        if self.direct is not None:
            await self.direct.write(data)
        else:
            async with self._writing:
                for begin in range(0, len(data), _PART_BYTES):
                    part = data[begin : begin + _PART_BYTES]
                    await self._opened.write(pb.ForwardPortRequest(data=part))
        if (
            self._read_timeout is not None
            and self._idle_timeout_s
            and not self._read_timeout.expired()
        ):
            self._read_timeout.reschedule(asyncio.get_running_loop().time() + self._idle_timeout_s)
