"""The methods of `AsyncSandbox` that open its ports and its network."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.forwarding import create_url, forward_port
from prism_client.aio.models import ConnectionLog
from prism_client.aio.operations import sandboxes
from prism_client.aio.reverse_forwarding import ReverseForwarder
from prism_client.aio.sandbox_base import AsyncSandboxBase
from prism_client.arguments import to_seconds
from prism_client.ports import to_target
from prism_client.spec_texts import parse_rules


class AsyncSandboxNetwork(AsyncSandboxBase):
    """Forwards the ports of a sandbox, and allows and lists its connections."""

    async def connections(self, *, only_refused: bool = False) -> ConnectionLog:
        """Return the allowed and refused connections of the sandbox, also if it is stopped.

        Args:
            only_refused: Return only the refused connections.
        """
        answer = await sandboxes.list_connections(self._reference, only_refused=only_refused)
        return ConnectionLog.from_proto(answer)

    @asynccontextmanager
    async def forward(
        self, port: int, *, local_port: int = 0, wait: float | str = 10
    ) -> AsyncIterator[str]:
        """Forward a local port to a port of the sandbox, until the end of the block.

        Args:
            port: Port in the sandbox, on any of its addresses.
            local_port: Port on the loopback address of this machine. 0 takes a free one.
            wait: Time to wait until a program listens on the port, in seconds or such as "1m". If
                none does, connections are reset until one listens.

        Yields:
            The local address, such as "127.0.0.1:41234".
        """
        wait_s = to_seconds("wait", wait)
        async with forward_port(
            self._connection, self._sandbox, port, local_port, wait_s
        ) as address:
            yield address

    @asynccontextmanager
    async def reverse_forward(
        self, port: int, *, to: int | str | None = None
    ) -> AsyncIterator[str]:
        """Let programs in the sandbox reach one server outside, until the end of the block.

        The sandbox needs no network. The forward follows it when it is restored, also to another
        node. Forks do not inherit the forward.

        Args:
            port: Port of 127.0.0.1 in the sandbox.
            to: The server: a port of this machine, or an address that this machine reaches, such
                as "gpu-7:8000". Default: `port`.

        Yields:
            The address in the sandbox, such as "127.0.0.1:8000".
        """
        target = to_target(port if to is None else to)
        async with ReverseForwarder(self._connection, self._sandbox, port, target):
            yield f"127.0.0.1:{port}"

    async def url(self, port: int, *, ttl: float | str = 3600, public: bool | None = None) -> str:
        """Return a URL of the gateway that opens a port of the sandbox, also in browsers.

        Args:
            port: Port in the sandbox.
            ttl: How long the URL is valid, in seconds or such as "12h": up to 30 days.
            public: True makes the port public: its URL does not expire, and `ttl` is ignored.
                False makes the port private again.
        """
        ttl_s = to_seconds("ttl", ttl)
        return await create_url(self._connection, self._sandbox, port, ttl_s, public)

    async def allow(self, *rules: str) -> None:
        """Let the sandbox connect to more names or addresses, also if it has no network yet.

        Its other rules and its open connections stay. The rules are in force when the call returns.

        Args:
            rules: Names or addresses, such as "pypi.org:443", "*.example.org" or
                "10.1.2.3:5432/tcp".

        Raises:
            InvalidArgumentError: A rule is invalid, or the sandbox would have too many.
            WrongStateError: The sandbox has no network and cannot get one: its node offers none, or
                its runtime needs a restart to add a network.
        """
        added = parse_rules(rules)
        request = pb.UpdateSandboxRequest(add_allow=added.allow, add_allow_dns=added.allow_dns)
        await self._wait_for_start()
        await sandboxes.update(self._reference, request)
