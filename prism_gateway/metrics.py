"""Prometheus metrics of the gateway."""

from typing import Final

from prometheus_client import CollectorRegistry, Counter, Gauge, Histogram

_BUCKETS_S: Final = (0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0, 10.0)


class GatewayMetrics:
    """Counts and measures the requests, by the name of the service that answers them."""

    def __init__(self) -> None:
        self.registry = CollectorRegistry()
        self.requests = Counter(
            "prism_gateway_requests",
            "Requests that were answered, by service and HTTP status.",
            ("service", "status"),
            registry=self.registry,
        )
        self.open_requests = Gauge(
            "prism_gateway_open_requests",
            "Requests and WebSockets that are in progress.",
            ("service",),
            registry=self.registry,
        )
        self.port_connections = Counter(
            "prism_gateway_port_connections",
            "Connections to ports of sandboxes, by route: direct, or via a control node.",
            ("way",),
            registry=self.registry,
        )
        self.first_byte = Histogram(
            "prism_gateway_first_byte_seconds",
            "Time until the answer began.",
            ("service",),
            registry=self.registry,
            buckets=_BUCKETS_S,
        )
