"""Connections to registries go to the address that was checked, or through the operator's proxy."""

import errno
import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from typing import Any
from urllib.parse import urlsplit

import pytest

from prism_agent.data.images.errors import ImageDeniedError
from prism_agent.data.images.network.connector import Connector
from prism_agent.data.images.network.operator_proxy import find_proxy, open_tunnel
from prism_agent.data.images.registries import Registries, RegistrySettings


@pytest.fixture
def server() -> Iterator[socket.socket]:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        listener.settimeout(10)
        yield listener


def connector(*names: str) -> Connector:
    return Connector(Registries(registry={name: RegistrySettings() for name in names}))


def test_a_name_is_resolved_only_once(
    server: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Otherwise it could have another address after the check."""
    port = server.getsockname()[1]
    resolve = socket.getaddrinfo
    answers = ["127.0.0.1", "127.0.0.2"]

    def rebind(host: Any, *arguments: Any, **options: Any) -> Any:
        return resolve(answers.pop(0) if host == b"registry.test" else host, *arguments, **options)

    monkeypatch.setattr(socket, "getaddrinfo", rebind)
    made = connector(f"registry.test:{port}")
    with closing(made.connect("registry.test", port, plain_http=False)) as connection:
        assert connection.getpeername() == ("127.0.0.1", port)
    assert answers == ["127.0.0.2"]


def test_a_name_with_many_addresses_does_not_take_a_thread_for_long(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    addresses = [f"8.{high}.{low}.8" for high in range(16) for low in range(256)]
    tried: list[float] = []

    def connect(_: Any, timeout_s: float) -> None:
        tried.append(timeout_s)
        raise TimeoutError

    found = [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (each, 443)) for each in addresses]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(socket, "create_connection", connect)
    with pytest.raises(TimeoutError):
        connector().connect("hostile.test", 443, plain_http=False)
    assert sum(tried) < 30


@pytest.mark.parametrize("proxy", ["", "http://127.0.0.1:9"])
def test_no_form_of_an_address_opens_it(
    server: socket.socket, monkeypatch: pytest.MonkeyPatch, proxy: str
) -> None:
    monkeypatch.setenv("HTTPS_PROXY", proxy)
    for host in ("127.1", "0x7f000001", "2130706433", "localhost.", "::ffff:127.0.0.1", "0.0.0.0"):
        with pytest.raises(ImageDeniedError, match="--registries"):
            connector().connect(host, server.getsockname()[1], plain_http=False)
    server.setblocking(False)
    with pytest.raises(BlockingIOError):
        server.accept()


def test_connections_pass_the_proxy_of_the_operator(
    server: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The proxy resolves the name, which this node may not know."""
    requests = []

    def serve() -> None:
        client, _ = server.accept()
        with client:
            request = b""
            while not request.endswith(b"\r\n\r\n"):
                request += client.recv(1000)
            requests.append(request)
            client.sendall(b"HTTP/1.1 200 OK\r\n\r\n")
            client.sendall(client.recv(100))

    thread = threading.Thread(target=serve)
    thread.start()
    monkeypatch.setenv("HTTPS_PROXY", f"http://me:p%40ss@127.0.0.1:{server.getsockname()[1]}")
    monkeypatch.setenv("NO_PROXY", "")
    with closing(connector().connect("registry.invalid", 443, plain_http=False)) as connection:
        connection.sendall(b"hello")
        assert connection.recv(100) == b"hello"
    thread.join()
    assert requests[0].startswith(b"CONNECT registry.invalid:443 ")
    assert b"Proxy-Authorization: Basic bWU6cEBzcw==" in requests[0]


@pytest.mark.parametrize(
    ("excluded", "host", "uses_proxy"),
    [
        ("", "a.example.com", True),
        ("*", "a.example.com", False),
        ("example.com", "a.example.com", False),
        ("example.com", "example.com", False),
        (".example.com, other", "a.example.com", False),
        ("*.example.com", "a.example.com", False),
        ("example.com", "anexample.com", True),
        ("example.com:5000", "example.com", True),
        ("example.com:443", "example.com", False),
        ("10.0.0.0/8", "10.1.2.3", False),
        ("10.0.0.0/8", "11.1.2.3", True),
        ("10.1.2.3", "10.1.2.3", False),
        ("fd00::/8", "fd00::1", False),
    ],
)
def test_no_proxy_has_the_same_meaning_as_in_other_programs(
    excluded: str, host: str, *, uses_proxy: bool
) -> None:
    variables = {"https_proxy": "proxy.example.com:3128", "NO_PROXY": excluded}
    found = find_proxy(host, 443, variables)
    assert (found is not None) == uses_proxy
    assert find_proxy(host, 443, variables, plain_http=True) is None
    if found:
        assert found.hostname == "proxy.example.com"
        assert found.port == 3128


def test_a_slow_server_is_reached_although_its_last_address_has_no_route(
    server: socket.socket, monkeypatch: pytest.MonkeyPatch
) -> None:
    def connect(target: tuple[str, int], timeout_s: float) -> socket.socket:
        if ":" in target[0]:
            raise OSError(errno.ENETUNREACH, "Network is unreachable")
        if timeout_s < 2:
            raise TimeoutError
        return server

    found = [(0, 0, 0, "", (each, 443)) for each in ("8.8.8.8", "2001:4860::8")]
    monkeypatch.setenv("NO_PROXY", "*")
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: found)
    monkeypatch.setattr(socket, "create_connection", connect)
    assert connector().connect("registry.test", 443, plain_http=False) is server


def test_a_silent_proxy_is_asked_for_an_ipv6_address_in_brackets(server: socket.socket) -> None:
    proxy = urlsplit(f"http://127.0.0.1:{server.getsockname()[1]}")
    with pytest.raises(OSError, match="does not respond"):
        open_tunnel(proxy, "2001:db8::1", 443, 0.05)
    with server.accept()[0] as client:
        assert client.recv(100).startswith(b"CONNECT [2001:db8::1]:443 ")
