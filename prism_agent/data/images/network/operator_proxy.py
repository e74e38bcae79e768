"""The proxy that the operator's environment names: HTTPS_PROXY, HTTP_PROXY and NO_PROXY."""

import asyncio
import contextlib
import re
import socket
from base64 import b64encode
from collections.abc import Mapping
from http.client import HTTP_PORT, HTTPConnection, HTTPException
from ipaddress import ip_address, ip_network
from typing import Final
from urllib.parse import SplitResult, unquote, urlsplit

from prism_contract.egress import Address
from prism_contract.numerals import is_integer, parse_integer

#: Maximum size of a proxy's response to CONNECT. Most have one line.
_RESPONSE_BYTES_MAX: Final = 8192


def find_proxy(
    host: str, port: int, environment: Mapping[str, str], *, plain_http: bool = False
) -> SplitResult | None:
    """Return the address of the proxy for a server; if None, connect without one.

    Args:
        host: Name or address of the server.
        port: The server's port.
        environment: The variables of the agent.
        plain_http: Whether the connection will have no TLS.

    Raises:
        OSError: This kind of proxy is not supported.
    """

    def read(name: str) -> str:
        return environment.get(name) or environment.get(name.lower(), "")

    text = read("HTTP_PROXY" if plain_http else "HTTPS_PROXY")
    if not text or any(_covers(entry.strip(), host, port) for entry in read("NO_PROXY").split(",")):
        return None
    with contextlib.suppress(ValueError):
        address = urlsplit(text if "://" in text else f"http://{text}")
        if address.scheme == "http" and address.hostname and address.port != 0:
            return address
    raise OSError(0, "the node's HTTPS_PROXY or HTTP_PROXY is not of the form http://HOST:PORT")


def _covers(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of NO_PROXY matches a server, by the rules of Go programs."""
    entry = entry.lower()
    if entry == "*":
        return True
    name, colon, last = entry.rpartition(":")
    if colon and is_integer(last) and (":" not in name or name.endswith("]")):
        if parse_integer(last) != port:
            return False
        entry = name
    try:
        return ip_address(host) in ip_network(entry.strip("[]"), strict=False)
    except ValueError:
        entry = entry.removeprefix("*")
        return bool(entry) and (host == entry or host.endswith(f".{entry.removeprefix('.')}"))


def open_tunnel(proxy: SplitResult, host: str, port: int, timeout_s: float) -> socket.socket:
    """Return a connection to a server through a proxy.

    Raises:
        OSError: The proxy cannot be reached, or refuses.
    """
    connection = HTTPConnection(proxy.hostname or "", proxy.port or HTTP_PORT, timeout=timeout_s)
    connection.set_tunnel(f"[{host}]" if ":" in host else host, port, _login_headers(proxy))
    try:
        connection.connect()
    except (OSError, HTTPException) as error:
        connection.close()
        if isinstance(error, OSError) and error.errno:
            raise
        if isinstance(error, TimeoutError):
            raise TimeoutError(0, "the node's HTTP proxy does not respond") from None
        raise ConnectionRefusedError(0, "the node's HTTP proxy refuses the connection") from None
    opened: socket.socket = connection.sock
    return opened


async def request_tunnel(
    connection: socket.socket, proxy: SplitResult, address: Address, port: int
) -> None:
    """Turn a connection to a proxy into one to a server. Raises an OSError if the proxy refuses."""
    target = f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"
    headers = {"Host": target, **_login_headers(proxy)}
    lines = f"CONNECT {target} HTTP/1.1", *map(": ".join, headers.items()), "", ""
    loop = asyncio.get_running_loop()
    response = b""
    await loop.sock_sendall(connection, "\r\n".join(lines).encode())
    while not response.endswith((b"\n\r\n", b"\n\n")):
        # Read single bytes, because the data after the response is that of the server.
        if len(response) > _RESPONSE_BYTES_MAX or not (byte := await loop.sock_recv(connection, 1)):
            raise OSError(0, "the node's HTTP proxy sends no valid response")
        response += byte
    status = parse_integer(found[1]) if (found := re.match(rb"HTTP/\S+ (\d{3})", response)) else 0
    if status // 100 != 2:
        raise OSError(0, f"the node's HTTP proxy refuses CONNECT {target} with status {status}")


def _login_headers(proxy: SplitResult) -> dict[str, str]:
    if proxy.username is None:
        return {}
    login = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
    return {"Proxy-Authorization": f"Basic {b64encode(login.encode()).decode()}"}
