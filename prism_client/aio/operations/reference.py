"""The reference to a sandbox that all operations on one sandbox take."""

from collections.abc import Callable
from contextlib import AbstractContextManager
from typing import TYPE_CHECKING, TypeVar

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.links import Stubs
from prism_client.aio.recoveries import send_known_recoveries

if TYPE_CHECKING:
    from grpc.aio import UnaryUnaryMultiCallable

Request = TypeVar("Request")
Response = TypeVar("Response")


class SandboxRef:
    """A sandbox's region and id, and the recoveries of it that this program knows.

    Args:
        connection: The connection that has returned the record, or that knows the id or name.
        sandbox: With a record, this program is told of each later recovery that has lost anything.
            With only an id or a name, just the first caller after such a recovery is told. Use that
            for a single call, and for a call on behalf of a client of a gateway.

    Attributes:
        connection: The connection to the sandbox's region.
        id: The id of the sandbox, or the name if the caller has only that.
    """

    def __init__(self, connection: Connection, sandbox: pb.Sandbox | str) -> None:
        self._record = None if isinstance(sandbox, str) else sandbox
        self.connection = connection if self._record is None else connection.to(self._record)
        self.id = sandbox if isinstance(sandbox, str) else sandbox.id

    def checking_recoveries(self) -> AbstractContextManager[None]:
        """Let the calls in the block fail if a recovery that is unknown here has lost anything."""
        record = self._record
        known = None if record is None else self.connection.known_recoveries(record)
        return send_known_recoveries(known)

    def reporting_if_raised(self) -> AbstractContextManager[None]:
        """Count a recovery as reported only if its error leaves the block."""
        return self.connection.reporting_if_raised(self.id)

    async def use(
        self,
        method: "Callable[[Stubs], UnaryUnaryMultiCallable[Request, Response]]",
        request: Request,
        timeout_s: float | None = None,
    ) -> Response:
        """Make a call that reads or changes the sandbox's files, and so depends on recoveries."""
        with self.checking_recoveries():
            response = await self.connection.call(method, request, timeout_s)
        self.connection.note_durable_step(self.id, getattr(response, "durable_step", 0))
        return response
