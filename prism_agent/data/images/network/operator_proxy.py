"""The proxy that the operator's environment names: HTTPS_PROXY, HTTP_PROXY and NO_PROXY."""

import socket
from base64 import b64encode
from collections.abc import Mapping
from http.client import HTTP_PORT, HTTPConnection, HTTPException
from ipaddress import ip_address, ip_network
from urllib.parse import SplitResult, unquote, urlsplit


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
    address = urlsplit(text if "://" in text else f"http://{text}")
    if address.scheme != "http" or not address.hostname:
        raise OSError(0, "the node's HTTPS_PROXY or HTTP_PROXY is not of the form http://HOST:PORT")
    return address


def _covers(entry: str, host: str, port: int) -> bool:
    """Return whether an entry of NO_PROXY matches a server, by the rules of Go programs."""
    entry = entry.lower()
    if entry == "*":
        return True
    name, colon, last = entry.rpartition(":")
    if colon and last.isdigit() and (":" not in name or name.endswith("]")):
        if int(last) != port:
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
    headers = {}
    if proxy.username is not None:
        login = f"{unquote(proxy.username)}:{unquote(proxy.password or '')}"
        headers["Proxy-Authorization"] = f"Basic {b64encode(login.encode()).decode()}"
    connection = HTTPConnection(proxy.hostname or "", proxy.port or HTTP_PORT, timeout=timeout_s)
    connection.set_tunnel(host, port, headers)
    try:
        connection.connect()
    except (OSError, HTTPException) as error:
        connection.close()
        if isinstance(error, OSError) and error.errno:
            raise
        raise ConnectionRefusedError(0, "the node's HTTP proxy refuses the connection") from None
    opened: socket.socket = connection.sock
    return opened
