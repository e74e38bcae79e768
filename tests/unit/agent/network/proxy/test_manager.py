"""The agent's side of the proxy for secrets. Whatever its process does, the agent goes on."""

import asyncio
import os
import resource
import socket
from unittest.mock import Mock

import pytest

from prism_agent.network.proxy import manager
from prism_agent.network.proxy.control_channel import (
    Channel,
    Connect,
    Connected,
    Forget,
    PutSecret,
    Serve,
)
from prism_agent.network.proxy.manager import ProxiedSandbox, SecretProxy
from prism_agent.secret_store import SecretStore


async def refuse(host: str) -> socket.socket:
    raise OSError(0, "there is no network")


def add(proxy: SecretProxy, sandbox_id: str) -> None:
    listener = socket.create_server(("127.0.0.1", 0))
    proxy.add(
        sandbox_id, ProxiedSandbox("", 0, listener, b"c" * 100_000, {"a.org": ["KEY"]}, refuse)
    )


class Processes:
    """Stands for the processes of the proxy: the tests read and write in their place."""

    def __init__(self) -> None:
        self.ends: asyncio.Queue[socket.socket] = asyncio.Queue()
        self._loop = asyncio.get_running_loop()

    def start(self, end: socket.socket, errors: int) -> Mock:
        self._loop.call_soon_threadsafe(self.ends.put_nowait, end.dup())
        return Mock(pid=os.getpid())


@pytest.fixture
async def processes(monkeypatch: pytest.MonkeyPatch) -> Processes:
    made = Processes()
    monkeypatch.setattr(manager, "_start", made.start)
    monkeypatch.setattr(manager, "_RESTART_DELAY_S", 0.0)
    return made


async def test_a_sandbox_can_end_while_the_process_is_busy(processes: Processes) -> None:
    proxy = SecretProxy(SecretStore())
    proxy.store.put("KEY", "value-of-key")
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(proxy.run())
        names = [f"sb-{number}" for number in range(30)]  # too many for the buffer of the channel
        for name in names:
            add(proxy, name)
        with await processes.ends.get() as end:
            channel = Channel(end)
            secrets = [(await channel.receive())[0]]
            for name in names:
                proxy.remove(name)
            forgotten = set()
            while len(forgotten) < len(names):
                message, file = await channel.receive()
                if isinstance(message, Serve):
                    assert file is not None
                    file.close()
                elif isinstance(message, Forget):
                    forgotten.add(message.sandbox_id)
                elif isinstance(message, PutSecret):
                    secrets.append(message)
        # The process must not keep a secret that no sandbox uses.
        assert secrets == [PutSecret("KEY", "value-of-key"), PutSecret("KEY", "")]
        running.cancel()


async def test_a_process_that_sends_garbage_is_replaced(processes: Processes) -> None:
    proxy = SecretProxy(SecretStore())
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(proxy.run())
        add(proxy, "sb-1")
        with await processes.ends.get() as end:
            end.send(b"garbage")
            (await processes.ends.get()).close()
        running.cancel()
        proxy.remove("sb-1")


def test_the_listeners_for_https_and_http_end_with_their_sandbox() -> None:
    proxy = SecretProxy(SecretStore())
    with socket.socket() as https, socket.socket() as http:
        proxy.add(
            "sb-1",
            ProxiedSandbox(
                project="",
                memory_bytes=0,
                listener=https,
                certificate=b"",
                hosts={},
                dial=refuse,
                downloads=Mock(listener=http),
            ),
        )
        proxy.remove("sb-1")
        assert https.fileno() == http.fileno() == -1


async def until_answer(channel: Channel) -> tuple[list[str], Connected]:
    """Return the values of the secrets that a process gets before an answer, and the answer."""
    values = []
    while True:
        message, file = await channel.receive()
        if file is not None:
            file.close()
        if isinstance(message, PutSecret):
            values.append(message.value)
        elif isinstance(message, Connected):
            return values, message


async def test_each_project_has_a_process_with_its_own_secrets_and_its_share_of_requests(
    processes: Processes, monkeypatch: pytest.MonkeyPatch
) -> None:
    async def hang(_host: str, _port: int) -> socket.socket:
        return await asyncio.Future[socket.socket]()

    monkeypatch.setattr(resource, "getrlimit", lambda _: (64, 64))
    monkeypatch.setattr(manager, "_IDLE_TIMEOUT_S", 0.0)
    proxy = SecretProxy(SecretStore())
    ends = []
    async with asyncio.timeout(30), asyncio.TaskGroup() as tasks:
        running = tasks.create_task(proxy.run())
        for name, share in (("first", 12), ("second", 3)):
            proxy.store.put(name, f"key-of-{name}")
            proxy.add(name, ProxiedSandbox(name, 0, socket.socket(), b"", {"a.org": [name]}, hang))
            ends.append(await processes.ends.get())
            channel = Channel(ends[-1])
            for number in range(share + 1):
                await channel.send(Connect(number, name, "a.org"))
            values, refusal = await until_answer(channel)
            assert values == [f"key-of-{name}"]
            assert refusal.number == share
        # A process without sandboxes ends, and the next sandbox gets a new one.
        for name, end in zip(("first", "second"), ends, strict=True):
            proxy.remove(name)
            with end, pytest.raises(EOFError):
                await until_answer(Channel(end))
        proxy.add("third", ProxiedSandbox("first", 0, socket.socket(), b"", {}, hang))
        with await processes.ends.get():
            running.cancel()
            await asyncio.wait([running])
        proxy.remove("third")
