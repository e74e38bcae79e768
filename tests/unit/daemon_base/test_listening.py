"""The ports on which daemons listen."""

import errno
import os
import socket

import pytest

from prism_contract.addresses import Address
from prism_contract.errors import StartupError
from prism_daemon_base.listening import listen


@pytest.fixture(autouse=True)
def _kernel_without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    real = socket.socket

    def create(family: int, kind: int, protocol: int) -> socket.socket:
        if family == socket.AF_INET6:
            raise OSError(errno.EAFNOSUPPORT, os.strerror(errno.EAFNOSUPPORT))
        return real(family, kind, protocol)

    monkeypatch.setattr("prism_daemon_base.listening.socket.socket", create)


def test_localhost_works_without_ipv6(monkeypatch: pytest.MonkeyPatch) -> None:
    hosts = "127.0.0.1", "::1"  # the resolver sorts unusable addresses last
    infos = [socket.getaddrinfo(it, 0, type=socket.SOCK_STREAM)[0] for it in hosts]
    monkeypatch.setattr(socket, "getaddrinfo", lambda *_, **__: infos)
    (listener,) = listen(Address("localhost", 0), "--listen")
    with listener:
        assert listener.getsockname()[0] == "127.0.0.1"


def test_an_ipv6_address_without_ipv6_is_an_error_of_its_flag() -> None:
    with pytest.raises(StartupError, match=r"--listen: cannot listen on \[::1\]:0: Address family"):
        listen(Address("::1", 0), "--listen")
