"""The alerts and the dashboard use metrics that the daemons have, and the alerts fire."""

import json
import re
import subprocess
from pathlib import Path
from unittest.mock import MagicMock

import pytest
from prometheus_client import CollectorRegistry

from prism_agent.linux.cgroups import CgroupUsage
from prism_agent.metrics import AgentMetrics, DataMetrics, UsageMetrics
from prism_contract.addresses import Address
from prism_contract.rpc import tls
from prism_control.metrics import ControlMetrics
from prism_control.node.gauges import Gauges
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.metrics_server import MetricsServer
from prism_gateway.metrics import GatewayMetrics
from tests.installed import need

ROOT = Path(__file__).parents[2]
ALERTS = ROOT / "deploy/prometheus/alerts.yml"
DASHBOARD = ROOT / "deploy/grafana/prism.json"
#: Endings of the series that a metric of each type has.
ENDINGS = {"counter": ("_total",), "histogram": ("_bucket", "_sum", "_count"), "gauge": ("",)}


def queries_of_dashboard() -> list[str]:
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel.get("targets", ())]


@pytest.fixture
def series(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of all series that the daemons have."""
    control = ControlMetrics()
    control.registry.register(Gauges(MagicMock(), MagicMock(), MagicMock(), MagicMock()))
    agent = CollectorRegistry()
    AgentMetrics(agent)
    CallMetrics(agent)
    DataMetrics(agent, (MagicMock(), MagicMock(received_bytes={})))
    UsageMetrics(agent, lambda: CgroupUsage(memory_bytes=1, oom_kills=0, cpu_ns=1))
    monkeypatch.setattr(tls, "is_enabled", lambda: True)
    server = MetricsServer(Address("127.0.0.1", 0), "--metrics", agent, lambda: (True, ""))
    server.start()
    server.stop()
    return {
        family.name + ending
        for registry in (control.registry, agent, GatewayMetrics().registry)
        for family in registry.collect()
        for ending in ENDINGS[family.type]
    }


def test_alerts_and_dashboard_use_metrics_that_exist(series: set[str]) -> None:
    queries = [*queries_of_dashboard(), ALERTS.read_text()]
    used = {name for text in queries for name in re.findall(r"\b(?:prism_|grpc_server_)\w+", text)}
    assert len(used) > 20
    assert used <= series


def test_each_alert_is_explained() -> None:
    text = (ROOT / "docs/operations/monitoring.md").read_text()
    alerts = re.findall(r"alert: (\w+)", ALERTS.read_text())
    assert alerts == re.findall(r"^\| `(Prism\w+)` \|", text, re.M)


def test_alerts_fire_when_they_should(tmp_path: Path) -> None:
    need("promtool")
    run = [["test", "rules", str(ALERTS.with_name("alerts_test.yml"))]]
    # The queries of the dashboard are valid, too.
    rules = [
        {"record": f"query:{number}", "expr": query.replace("$__rate_interval", "5m")}
        for number, query in enumerate(queries_of_dashboard())
    ]
    checked = tmp_path / "dashboard.yml"
    checked.write_text(json.dumps({"groups": [{"name": "dashboard", "rules": rules}]}))
    run.append(["check", "rules", str(checked)])
    for arguments in run:
        result = subprocess.run(
            ["promtool", *arguments], capture_output=True, text=True, timeout=60, check=False
        )
        assert result.returncode == 0, result.stdout + result.stderr
