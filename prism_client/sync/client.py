"""A connection for code that calls the API itself and does not use asyncio, such as prismctl."""

from collections.abc import Callable, Coroutine
from typing import Any, Concatenate, ParamSpec, TypeVar

from prism.sandbox.v1 import sandbox_pb2

from prism_client.aio.connection import Connection
from prism_client.aio.operations.reference import SandboxRef
from prism_client.config import ClientConfig
from prism_client.sync.event_loop import run

Response = TypeVar("Response")
Arguments = ParamSpec("Arguments")
#: A function of `prism_client.aio.operations` that takes a connection.
Operation = Callable[Concatenate[Connection, Arguments], Coroutine[Any, Any, Response]]


class Client:
    """Runs operations with a `Connection` in the shared event loop, and waits for them.

    Args:
        config: The addresses and credentials of the cluster.

    Attributes:
        connection: For functions of `prism_client.aio`, which `run` and `iterate` of
            `prism_client.sync.event_loop` call.

    Raises:
        ClientError: A TLS file is missing or invalid.
    """

    def __init__(self, config: ClientConfig) -> None:
        self.connection = Connection(config)

    def __enter__(self) -> "Client":
        return self

    def __exit__(self, *_: object) -> None:
        run(self.connection.close())

    def run(
        self,
        operation: Operation[Arguments, Response],
        /,
        *arguments: Arguments.args,
        **named: Arguments.kwargs,
    ) -> Response:
        """Run an operation with this connection, and return its result."""
        return run(operation(self.connection, *arguments, **named))

    def sandbox(self, sandbox: sandbox_pb2.Sandbox | str) -> SandboxRef:
        """Return the reference for the operations on a sandbox."""
        return SandboxRef(self.connection, sandbox)
