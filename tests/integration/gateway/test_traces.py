"""Traces of requests through the gateway, a control node and an agent."""

import http.server
import threading
from collections.abc import AsyncIterator, Iterator
from pathlib import Path

import pytest
from opentelemetry.proto.collector.trace.v1.trace_service_pb2 import ExportTraceServiceRequest

from tests.rigs.cluster import Cluster
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.waiting import wait_for

TRACE = "4bf92f3577b34da6a3ce929d0e0e4736"
TRACE_OF_BATCH = "5bf92f3577b34da6a3ce929d0e0e4736"


class Collector(http.server.ThreadingHTTPServer):
    """Takes spans over HTTP, as an OpenTelemetry collector does."""

    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), _Handler)
        self.requests: list[ExportTraceServiceRequest] = []

    def spans(self, trace: str = TRACE) -> set[tuple[str, str]]:
        """Return the service and the name of each span of a trace."""
        return {
            (attribute.value.string_value, span.name)
            for request in self.requests
            for resource in request.resource_spans
            for attribute in resource.resource.attributes
            if attribute.key == "service.name"
            for scope in resource.scope_spans
            for span in scope.spans
            if span.trace_id.hex() == trace
        }


class _Handler(http.server.BaseHTTPRequestHandler):
    server: Collector

    def do_POST(self) -> None:
        assert self.path == "/v1/traces"
        data = self.rfile.read(int(self.headers["Content-Length"]))
        self.server.requests.append(ExportTraceServiceRequest.FromString(data))
        self.send_response(200)
        self.end_headers()

    def log_message(self, *_: object) -> None:
        pass


@pytest.fixture(scope="module")
def collector() -> Iterator[Collector]:
    with pytest.MonkeyPatch.context() as patch, Collector() as server:
        patch.setenv("OTEL_BSP_SCHEDULE_DELAY", "100")
        threading.Thread(target=server.serve_forever, daemon=True).start()
        yield server
        server.shutdown()


@pytest.fixture
async def gateway(collector: Collector, tmp_path: Path) -> AsyncIterator[GatewayClient]:
    """A gateway of a cluster in which all daemons send traces."""
    flag = f"--traces=http://127.0.0.1:{collector.server_port}"
    async with Cluster(tmp_path, 1, flag, agents=["one"], agent_flags=[flag]) as cluster:
        with run_gateway(cluster.api, flag) as client:
            yield client


def test_trace_follows_a_create_an_exec_and_a_batch_to_the_node(
    gateway: GatewayClient, collector: Collector
) -> None:
    parent = {"traceparent": f"00-{TRACE}-00f067aa0ba902b7-01"}
    request = {"name": "traced", "waitUntil": "WAIT_UNTIL_READY"}
    assert gateway.request("POST", "/v1/sandboxes", request, parent).status == 200
    answer = gateway.request("POST", "/v1/sandboxes/traced/execs", {"argv": ["true"]}, parent)
    assert answer.status == 200, answer.body
    wanted = {
        ("prism-gateway", "POST rest"),
        ("prismd", "SandboxService/CreateSandbox"),
        ("prismd", "commit"),
        ("prismd", "wait until ready"),
        ("prism-agent", "start sandbox"),
        ("prism-agent", "launch"),
        ("prismd", "SandboxService/Exec"),
        ("prism-agent", "AgentService/Exec"),
    }
    wait_for(f"{wanted}", lambda: wanted <= collector.spans())
    parent = {"traceparent": f"00-{TRACE_OF_BATCH}-00f067aa0ba902b7-01"}
    gateway.request("POST", "/v1/sandboxes:batchCreate", {"requests": [{}]}, parent)
    start = ("prism-agent", "start sandbox")
    wait_for("the batch", lambda: start in collector.spans(TRACE_OF_BATCH))
