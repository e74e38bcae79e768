"""The gateway finds out which sandbox a request is for, and refuses what is not clear."""

from unittest.mock import AsyncMock, MagicMock, Mock

import pytest

from prism_contract.errors import InvalidArgumentError
from prism_gateway import app
from prism_gateway.hosts import Headers, SandboxPort, find_sandbox_port

ID = "sb-0123456789abcdef0123"


def find(**headers: str) -> SandboxPort | None:
    raw = [(name.replace("_", "-").encode(), value.encode()) for name, value in headers.items()]
    return find_sandbox_port(Headers(raw), "prism.example.org")


def test_a_host_name_or_headers_select_a_port() -> None:
    assert find(host=f"3000-{ID}.PRISM.example.org.:8080") == SandboxPort(ID, 3000)
    assert find(host="gateway", e2b_sandbox_id=ID) == SandboxPort(ID, 49983)
    for host in (f"3000-{ID}.evil.org", f"a.3000-{ID}.prism.example.org", "[::1]:8080", ""):
        assert find(host=host) is None


@pytest.mark.parametrize(
    "headers",
    [
        {"host": f"70000-{ID}.prism.example.org"},
        {"host": "49983-sb-other.prism.example.org", "e2b_sandbox_id": ID},
        {"e2b_sandbox_id": "../x"},
        {"e2b_sandbox_id": ID, "e2b_sandbox_port": "0"},
        {"e2b_sandbox_id": ID, "e2b_sandbox_port": "80 81"},
    ],
)
def test_a_malformed_or_ambiguous_name_is_refused(headers: dict[str, str]) -> None:
    with pytest.raises(InvalidArgumentError):
        find(**headers)


def test_a_header_that_comes_twice_is_refused() -> None:
    headers = Headers([(b"e2b-sandbox-id", ID.encode()), (b"e2b-sandbox-id", b"sb-other")])
    with pytest.raises(InvalidArgumentError, match="2 times"):
        find_sandbox_port(headers, "prism.example.org")


async def test_proxies_may_repeat_their_headers(monkeypatch: pytest.MonkeyPatch) -> None:
    for slow in ("ConsolePages", "RestApi", "SandboxApi"):
        monkeypatch.setattr(app, slow, lambda *_: Mock(serves=lambda _: False))
    monkeypatch.setattr(app, "GatewayMetrics", MagicMock)
    gateway = app.GatewayApp(Mock(), "localhost", MagicMock(), 1, 2, Mock())
    headers = [(b"x-forwarded-for", b"10.0.0.1"), (b"x-request-id", b"a")] * 2
    send = AsyncMock()
    await gateway(
        {"type": "http", "method": "GET", "path": "/healthz", "headers": headers}, AsyncMock(), send
    )
    assert send.call_args_list[0].args[0]["status"] == 200
