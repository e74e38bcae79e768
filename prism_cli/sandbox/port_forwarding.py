"""Listens on local ports, prints the addresses, and forwards connections until a signal."""

import asyncio
import contextlib
import errno
import os
import signal
import socket
import sys
from collections.abc import Callable, Iterator, Sequence
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.settings import Format, Settings
from prism_cli.signals import ENDING_SIGNALS
from prism_cli.terminal.errors import CliError, SignalExitError, print_message
from prism_cli.terminal.hints import hint_of_state
from prism_cli.terminal.output import write_each
from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.waking import may_wake
from prism_client.aio.reverse_forwarding import ReverseForwarder
from prism_client.enums import state_name
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.addresses import Address
from prism_contract.errors import InvalidArgumentError, PrismError

#: The listen backlog. A browser opens a few connections at a time, but a load test opens many.
_BACKLOG: Final = 256


def forward_ports(
    settings: Settings,
    name: str,
    ports: Sequence[tuple[int, int]],
    address: str,
    reverse: Sequence[tuple[int, Address]],
) -> None:
    """Forward local ports to a sandbox until a signal arrives.

    Args:
        settings: The global options of prismctl.
        name: The sandbox's exact name or id.
        ports: Pairs of a local port and a port of the sandbox. Local port 0: any free port.
        address: The local address to listen on; empty means 127.0.0.1 and, if there is IPv6, ::1.
        reverse: Ports of the sandbox, each with the address that it leads to.

    Raises:
        CliError: The sandbox is not READY and does not wake, or a local port is not available.
        ClientError: The sandbox is gone.
        KeyboardInterrupt: SIGINT arrived.
        SignalExitError: SIGTERM or SIGHUP arrived.
    """
    with Client(settings.client_config()) as client:
        sandbox = _get_ready_sandbox(client, name)
        name = client.connection.name_of(sandbox)

    def on_error(port: int, error: PrismError) -> None:
        print_message(f"{sandbox.name}:{port}: {error.message or error.reason}")

    with contextlib.ExitStack() as stack:
        listeners = [
            (
                stack.enter_context(_listen(address or "127.0.0.1", local, name, remote)),
                remote,
            )
            for local, remote in ports
        ]
        # Programs may connect to "localhost" over IPv6.
        others = [] if address else _listen_on_ipv6_loopback(listeners, stack)

        async def serve() -> int:
            connection = Connection(settings.client_config())
            forwarder = PortForwarder(connection, sandbox, on_error)
            backwards = [
                ReverseForwarder(connection, sandbox, *it, print_message) for it in reverse
            ]
            async with contextlib.AsyncExitStack() as opened:
                opened.push_async_callback(connection.close)
                for each in backwards:
                    await opened.enter_async_context(each)
                    each.ended.add_done_callback(lambda _: forwarder.stop())
                received = opened.enter_context(_call_on_signal(forwarder.stop))
                # The sockets listen already, so a program that reads the addresses can connect.
                _write_addresses(settings.format, sandbox.name, listeners, reverse)
                await forwarder.serve([*listeners, *others])
                if not received:
                    raise next(each.ended.result() for each in backwards if each.ended.done())
            return received[0]

        signal_number = asyncio.run(serve())
    if signal_number == signal.SIGINT:
        raise KeyboardInterrupt
    raise SignalExitError(signal_number)


def _get_ready_sandbox(client: Client, name: str) -> pb.Sandbox:
    sandbox = run(sandboxes.get(client.sandbox(name)))
    if name not in (sandbox.name, sandbox.id):
        raise CliError(f"there is no sandbox {name!r}; did you mean {sandbox.name}?")
    if sandbox.state != pb.SANDBOX_STATE_READY and not may_wake(sandbox):
        state = state_name(sandbox.state)
        message = f"sandbox {name} is {state}; its ports can be reached when it is READY"
        hint = hint_of_state(state, client.connection.name_of(sandbox))
        raise CliError(f"{message}; {hint}" if hint else message)
    return sandbox


def _listen(address: str, port: int, name: str, remote: int) -> socket.socket:
    """Return a socket that listens on a local port.

    Raises:
        InvalidArgumentError: This machine does not have the address.
        CliError: The port is not available.
    """
    problem = f"--address: {address!r} is not an address of this machine"
    if not address.isascii():
        raise InvalidArgumentError(problem)
    try:
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        return socket.create_server((address, port), family=family, backlog=_BACKLOG)
    except OSError as error:
        # An error of the name resolution has a negative number.
        if error.errno == errno.EADDRNOTAVAIL or (error.errno or 0) < 0:
            raise InvalidArgumentError(problem) from None
        hint = ""
        if error.errno in (errno.EADDRINUSE, errno.EACCES):
            hint = f"; use any free port: prismctl sandbox forward {name} 0:{remote}"
        why = os.strerror(error.errno).lower() if error.errno else str(error)
        raise CliError(f"{address}:{port}: {why}{hint}") from None


def _listen_on_ipv6_loopback(
    listeners: Sequence[tuple[socket.socket, int]], stack: contextlib.ExitStack
) -> list[tuple[socket.socket, int]]:
    """Listen on the same ports of ::1, except those that another program uses."""
    ipv6_listeners = []
    for listener, remote in listeners:
        with contextlib.suppress(OSError):
            address = ("::1", listener.getsockname()[1])
            other = socket.create_server(address, family=socket.AF_INET6, backlog=_BACKLOG)
            ipv6_listeners.append((stack.enter_context(other), remote))
    return ipv6_listeners


@contextlib.contextmanager
def _call_on_signal(callback: Callable[[], None]) -> Iterator[list[int]]:
    """Call a function when SIGINT, SIGTERM or SIGHUP arrives; yield the list of arrived signals.

    Signals that this process ignores stay ignored, so that nohup works.
    """
    loop = asyncio.get_running_loop()
    received: list[int] = []
    old_handlers = {
        number: handler
        for number in (signal.SIGINT, *ENDING_SIGNALS)
        if (handler := signal.getsignal(number)) is not signal.SIG_IGN
    }

    def on_signal(number: int) -> None:
        received.append(number)
        callback()

    for number in old_handlers:
        if sys.platform == "win32":  # Its event loop has no handlers, but a signal wakes it.
            signal.signal(number, lambda it, _: loop.call_soon_threadsafe(on_signal, it))
        else:
            loop.add_signal_handler(number, on_signal, number)
    try:
        yield received
    finally:
        for number, handler in old_handlers.items():
            if sys.platform != "win32":
                loop.remove_signal_handler(number)
            signal.signal(number, handler)


def _write_addresses(
    output: Format,
    name: str,
    listeners: Sequence[tuple[socket.socket, int]],
    reverse: Sequence[tuple[int, Address]],
) -> None:
    """Write the local address of each forwarded port."""
    addresses = []
    for listener, remote in listeners:
        host, port = listener.getsockname()[:2]
        addresses.append((f"[{host}]:{port}" if ":" in host else f"{host}:{port}", remote))
    items = [{"address": address, "sandbox": name, "port": remote} for address, remote in addresses]
    is_table = output is Format.TABLE
    lines = [
        f"{address} -> {name}:{remote}" if is_table else address for address, remote in addresses
    ]
    for port, target in reverse:
        items.append({"address": str(target), "sandbox": name, "port": port, "reverse": True})
        lines.append(f"{target} <- {name}:{port}" if is_table else str(target))
    write_each(output, items, lines)
    sys.stdout.flush()  # a program may read the addresses from a pipe
