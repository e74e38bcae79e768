import http.client
import socket
from collections.abc import Iterator

import pytest
from prometheus_client import CollectorRegistry, Counter

from prism_common.addresses import Address
from prism_daemon.metrics_server import MetricsServer


@pytest.fixture
def server() -> Iterator[MetricsServer]:
    registry = CollectorRegistry()
    Counter("demo_total", "Demo.", registry=registry).inc(3)
    made = MetricsServer(
        Address("127.0.0.1", 0), "--metrics", registry, lambda: (False, "no leader")
    )
    made.start()
    yield made
    made.stop()


def _get(server: MetricsServer, path: str, method: str = "GET") -> tuple[int, str]:
    connection = http.client.HTTPConnection("127.0.0.1", server.address.port, timeout=30)
    try:
        connection.request(method, path)
        answer = connection.getresponse()
        return answer.status, answer.read().decode()
    finally:
        connection.close()


def test_endpoints_return_metrics_health_and_readiness(server: MetricsServer) -> None:
    assert _get(server, "/healthz") == (200, "ok\n")
    assert _get(server, "/readyz?verbose") == (503, "no leader\n")
    assert _get(server, "/nothing")[0] == 404
    assert _get(server, "/metrics", "HEAD") == (200, "")
    assert _get(server, "/metrics", "POST")[0] == 501
    status, text = _get(server, "/metrics")
    assert (status, "demo_total 3" in text, "_created" in text) == (200, True, False)


def test_interrupted_requests_print_nothing(
    server: MetricsServer, capsys: pytest.CaptureFixture[str]
) -> None:
    for request in (b"GET /metrics HTTP/1.1\r\n\r\n", b"nonsense\r\n\r\n", b"\0"):
        with socket.create_connection(("127.0.0.1", server.address.port)) as connection:
            connection.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, b"\1\0\0\0\0\0\0\0")
            connection.sendall(request)
    assert _get(server, "/healthz")[0] == 200
    assert capsys.readouterr().err == ""
