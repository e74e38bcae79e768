"""Connections to a name that has several addresses."""

import asyncio
import socket
from collections.abc import AsyncIterator
from typing import Any

import pytest

from prism_client.aio.channels import why_unreachable
from prism_contract.rpc.trust import UntrustedError, fetch_certificates

SILENT = "127.0.0.2"


@pytest.fixture(autouse=True)
def two_addresses(monkeypatch: pytest.MonkeyPatch) -> None:
    look_up = socket.getaddrinfo

    def look_up_both(host: str, *args: Any, **options: Any) -> list[Any]:
        hosts = (SILENT, "127.0.0.1") if host == "control.test" else (host,)
        return [found for each in hosts for found in look_up(each, *args, **options)]

    monkeypatch.setattr(socket, "getaddrinfo", look_up_both)


@pytest.fixture
async def address() -> AsyncIterator[str]:
    """A name whose first address drops packets. At the second one is a server without TLS."""

    def greet(_: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        writer.write(b"this is not TLS\n")
        writer.close()

    async with await asyncio.start_server(greet, "127.0.0.1", 0) as server:
        port = server.sockets[0].getsockname()[1]
        # One client fills the queue of this listener, so the kernel answers no other one.
        with (
            socket.create_server((SILENT, port), backlog=0),
            socket.create_connection((SILENT, port)),
        ):
            yield f"control.test:{port}"


async def test_a_client_reaches_the_second_address_of_a_name(address: str) -> None:
    assert await why_unreachable(address, 5) is None


async def test_certificates_are_fetched_from_the_second_address_of_a_name(address: str) -> None:
    with pytest.raises(UntrustedError, match="does not use TLS"):
        await asyncio.wait_for(fetch_certificates(address), 5)


async def test_the_reason_is_reported_if_all_addresses_refuse() -> None:
    assert await why_unreachable("control.test:1", 5) == "connection refused"
