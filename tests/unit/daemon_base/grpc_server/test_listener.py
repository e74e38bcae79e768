"""Listener: connections that are being opened."""

import asyncio
import contextlib
import logging
import resource
import socket
import ssl

import pytest
import uvloop

from prism_daemon_base.grpc_server.connection import Clients
from prism_daemon_base.grpc_server.listener import Listener
from tests.rigs.waiting import until


def test_clients_that_begin_no_tls_handshake_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("prism_daemon_base.grpc_server.listener._HANDSHAKE_TIMEOUT_S", 1000.0)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (200, 200))

    async def connect_many() -> None:
        clients = Clients([], 1024)
        bound = socket.create_server(("127.0.0.1", 0), backlog=400)
        listener = Listener(bound, clients, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        with contextlib.ExitStack() as stack:
            silent = [
                stack.enter_context(socket.create_connection(bound.getsockname()))
                for _ in range(300)
            ]
            listener.start()
            # The last one that makes room for the newest 100.
            silent[199].setblocking(False)
            async with asyncio.timeout(20):
                assert await asyncio.get_running_loop().sock_recv(silent[199], 1) == b""
            await listener.stop()
            await clients.stop(0)

    uvloop.run(connect_many())


def test_a_failed_tls_handshake_leaves_no_connection(caplog: pytest.LogCaptureFixture) -> None:
    caplog.set_level(logging.INFO)

    async def connect() -> None:
        clients = Clients([], 1024)
        bound = socket.create_server(("127.0.0.1", 0))
        listener = Listener(bound, clients, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
        listener.start()
        with socket.create_connection(bound.getsockname()) as plain:
            plain.sendall(b"GET / HTTP/1.1\r\n\r\n")
            await until(lambda: "the client does not use TLS" in caplog.text)
        left = {**clients.anonymous_clients, **clients.connections}
        await listener.stop()
        assert not left

    uvloop.run(connect())


@pytest.mark.parametrize("iterations", range(6))
async def test_a_stop_closes_a_connection_at_each_stage_of_its_opening(iterations: int) -> None:
    clients = Clients([], 1024)
    bound = socket.create_server(("127.0.0.1", 0))
    listener = Listener(bound, clients, ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER))
    listener.start()
    with socket.create_connection(bound.getsockname()) as client:
        for _ in range(iterations):
            await asyncio.sleep(0)
        await listener.stop()
        assert not clients.anonymous_clients
        with contextlib.suppress(ConnectionResetError):  # if it was never accepted
            assert client.recv(1, socket.MSG_DONTWAIT) == b""


@pytest.mark.parametrize("iterations", range(8))
def test_nothing_is_written_to_a_connection_whose_opening_a_stop_has_cancelled(iterations):
    async def stop_while_opening():
        errors = []
        asyncio.get_running_loop().set_exception_handler(lambda _, context: errors.append(context))
        clients = Clients([], 1024)
        bound = socket.create_server(("127.0.0.1", 0))
        listener = Listener(bound, clients, None)
        listener.start()

        async def keep_sending():
            while True:
                for connection in list(clients.connections):
                    connection._http2.ping()  # noqa: SLF001  (any output)
                    connection._schedule_flush()  # noqa: SLF001  (as a call does)
                await asyncio.sleep(0)

        async with asyncio.TaskGroup() as tasks:
            sender = tasks.create_task(keep_sending())
            with socket.create_connection(bound.getsockname()):
                for _ in range(iterations):
                    await asyncio.sleep(0)
                await listener.stop()
            sender.cancel()
        await clients.stop(0)
        return errors

    assert uvloop.run(stop_while_opening()) == []
