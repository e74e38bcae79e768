"""Forwarding of local connections."""

import asyncio
import socket

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder
from prism_client.config import load_config
from tests.rigs.fakes.prism import FakePrism


async def test_stop_resets_a_connection_that_was_just_accepted(fake: FakePrism) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    forwarder = PortForwarder(
        Connection(load_config(fake.address)), pb.Sandbox(id="sb-web", name="web")
    )
    async with asyncio.TaskGroup() as group:
        group.create_task(forwarder.serve([(listener, 80)]))
        reader, writer = await asyncio.open_connection(*listener.getsockname())
        writer.write(b"x")
        forwarder.stop()
        with pytest.raises(ConnectionResetError):
            await reader.read()
        writer.close()
