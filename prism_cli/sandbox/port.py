"""`prismctl sandbox forward` and `url`."""

import asyncio
import re
import sys
from typing import Annotated, Final

import typer
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.command import command
from prism_cli.option_kinds import time_option
from prism_cli.sandbox.options import Name
from prism_cli.sandbox.port_forwarding import forward_ports
from prism_cli.settings import Settings
from prism_cli.terminal.errors import format_error, print_message
from prism_cli.terminal.output import write_change
from prism_client.aio.connection import Connection
from prism_client.aio.forwarding import PortForwarder, create_url
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.aio.operations.waking import is_asleep, may_wake
from prism_client.ports import to_target
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.addresses import Address
from prism_contract.errors import PrismError, WrongStateError
from prism_contract.names import shorten
from prism_contract.numerals import parse_integer
from prism_contract.regions import tag_of_region, tag_of_sandbox

#: Port numbers have 16 bits. A larger number is refused.
_PORT_MAX: Final = 65_535
#: One command forwards at most this many ports of a sandbox. More are a usage error.
_PORTS_MAX: Final = 64
#: Timeout for checking whether a program listens on a port. The check normally takes milliseconds.
_CHECK_TIMEOUT_S: Final = 1.0
#: How long a signed URL is valid without --ttl.
_TTL_S_DEFAULT: Final = 3600.0


def parse_ports(text: str) -> tuple[int, int]:
    """Return the local port and the sandbox's port; local port 0 means any free port."""
    match = re.fullmatch(r"(?:(\d{1,5}):)?(\d{1,5})", text, re.ASCII)
    remote = parse_integer(match[2]) if match else 0
    local = parse_integer(match[1]) if match and match[1] is not None else remote
    if not 1 <= remote <= _PORT_MAX or local > _PORT_MAX:
        raise typer.BadParameter(
            f"{shorten(text)} is not [LOCAL:]REMOTE with ports from 1 to {_PORT_MAX}; write 8000, "
            "8080:8000, or 0:8000 for any free local port"
        )
    return local, remote


def _parse_reverse(text: str) -> tuple[int, Address]:
    port, colon, target = text.partition(":")
    try:
        return to_target(port).port, to_target(target if colon else port)
    except PrismError:
        raise typer.BadParameter(
            f"-R: {shorten(text)} is not PORT[:[HOST:]PORT]; write 8000, 80:8000 or 80:gpu-7:8000"
        ) from None


@command(
    "forward",
    examples=[
        "prismctl sandbox forward web 8000",
        "prismctl sandbox forward web 8080:80 5432",
        "prismctl sandbox forward web 0:8000 -o name",
        "prismctl sandbox forward web 8000 --address 192.0.2.1",
        "prismctl sandbox forward agent -R 8000",
    ],
)
def forward(
    settings: Settings,
    name: Name,
    ports: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[LOCAL:]REMOTE...",
            help="Local port and port of the sandbox. Without LOCAL both are the same; 0 means any "
            "free port.",
        ),
    ] = None,
    reverse: Annotated[
        list[str] | None,
        typer.Option(
            "--reverse",
            "-R",
            metavar="PORT[:[HOST:]PORT]",
            help="Forward a port of 127.0.0.1 in the sandbox to a port of this machine, or of a "
            "host that it reaches. Can be repeated.",
        ),
    ] = None,
    address: Annotated[
        str,
        typer.Option(
            "--address",
            metavar="IP",
            help="Local address to listen on. With another address than the default, other "
            "machines may be able to connect.  [default: 127.0.0.1 and ::1]",
        ),
    ] = "",
) -> None:
    """Forward local ports to ports of a sandbox, or the reverse, until Ctrl-C.

    The command prints its local addresses. Each connection goes to 127.0.0.1 in the sandbox, or to
    ::1 if nothing listens there. The sandbox needs no network for this. While a connection is open,
    the sandbox does not count as idle.
    """
    if not (ports or reverse):
        raise typer.BadParameter("name a port, such as 8000 or -R 8000")
    wanted = list(dict.fromkeys(parse_ports(each) for each in ports or ()))
    if len(wanted) > _PORTS_MAX:
        raise typer.BadParameter(f"{len(wanted)} ports are too many; the limit is {_PORTS_MAX}")
    forward_ports(settings, name, wanted, address, [*map(_parse_reverse, reverse or ())])


@command(
    "url",
    examples=[
        "prismctl sandbox url web 8000",
        "prismctl sandbox url web 8000 --ttl 8h",
        "prismctl sandbox url web 8000 --public",
        "prismctl sandbox url web 8000 --private",
    ],
)
def url(
    settings: Settings,
    name: Name,
    port: Annotated[
        int, typer.Argument(metavar="PORT", min=1, max=_PORT_MAX, help="Port of the sandbox.")
    ],
    ttl: Annotated[
        float | None, time_option("--ttl", "How long the URL is valid, up to 30d.  [default: 1h]")
    ] = None,
    public: Annotated[
        bool | None,
        typer.Option(
            "--public/--private",
            help="Make the port public, so that it needs no signed URL, or private again.",
        ),
    ] = None,
) -> None:
    """Print a URL that opens a port of a sandbox in a browser.

    The URL goes through the gateway (PRISM_GATEWAY). Whoever has it can use the port, until the URL
    expires or your token is revoked. Programs can also send a token in the header Prism-Token.

    If no program listens on the port yet, a message on standard error says so.
    """
    if public and ttl is not None:
        raise typer.BadParameter(
            "a public port does not expire; it is public until you use --private",
            param_hint="'--ttl'",
        )
    with Client(settings.client_config()) as client:
        connection, sandbox = client.run(find_sandbox, name)
        port_url = run(create_url(connection, sandbox, port, ttl or _TTL_S_DEFAULT, public))
        write_change(
            settings.format, {"url": port_url, "sandbox": sandbox.name, "port": port}, port_url
        )
        sys.stdout.flush()
        if problem := run(_find_problem(connection, sandbox, port, settings.request_timeout)):
            print_message(problem)


async def _find_problem(
    connection: Connection, sandbox: pb.Sandbox, port: int, timeout_s: float | None
) -> str | None:
    """Return why a port's URL does not work yet, with advice, or None if no problem is known.

    The check is only advisory, so without `timeout_s` it does not wait long for a busy node.
    """
    region = connection.region
    if region and tag_of_sandbox(sandbox.id) != tag_of_region(region):
        return (
            f"the sandbox was created before its cluster became the region {region}, so only a "
            "gateway in that region can open the URL: set PRISM_GATEWAY"
        )
    if is_asleep(sandbox):  # the check would wake it
        return None
    try:
        async with asyncio.timeout(timeout_s or _CHECK_TIMEOUT_S):
            if await PortForwarder(connection, sandbox).is_open(port):
                return None
    except WrongStateError as error:
        if may_wake(sandbox):
            return None
        return f"the URL does not work yet: {format_error(error)}"
    except (PrismError, TimeoutError):
        return None
    name = connection.name_of(sandbox)
    return (
        f"the URL does not work yet: nothing listens on port {port} of {sandbox.name}; start a "
        f"server, such as: prismctl exec -d {name} python3 -m http.server {port}"
    )
