"""The alerts and the dashboard use metrics that the daemons have, and the alerts fire."""

import json
import re
from collections import Counter
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path
from unittest.mock import MagicMock

import pytest
import yaml
from prometheus_client import CollectorRegistry, Gauge

from prism_agent.linux.cgroups import CgroupUsage
from prism_agent.metrics import AgentMetrics, DataMetrics, UsageMetrics
from prism_agent.node.vitals import Vitals
from prism_contract.addresses import Address
from prism_contract.rpc import tls
from prism_control.metrics import ControlMetrics
from prism_control.node.gauges import Gauges
from prism_daemon_base.grpc_server.call_guard import CallMetrics
from prism_daemon_base.metrics_server import MetricsServer
from prism_gateway.metrics import GatewayMetrics
from tests import needs
from tests.rigs.monitoring import ROOT, gauges_of_limits
from tests.rigs.programs import run_program

ALERTS = ROOT / "deploy/prometheus/alerts.yml"
DASHBOARD = ROOT / "deploy/grafana/prism.json"
RUNBOOK = "docs/operations/monitoring.md"
#: Endings of the series that a metric of each type has.
ENDINGS = {"counter": ("_total",), "histogram": ("_bucket", "_sum", "_count"), "gauge": ("",)}


def queries_of_dashboard() -> list[str]:
    panels = json.loads(DASHBOARD.read_text())["panels"]
    return [target["expr"] for panel in panels for target in panel.get("targets", ())]


@pytest.fixture
def series(monkeypatch: pytest.MonkeyPatch) -> set[str]:
    """The names of all series that the daemons have."""
    control = ControlMetrics()
    status = MagicMock(count_voters=lambda: (3, 3))
    control.registry.register(Gauges(MagicMock(), status, MagicMock(), MagicMock()))
    agent = CollectorRegistry()
    AgentMetrics(agent)
    CallMetrics(agent)
    Vitals(agent, ROOT, Counter, list)
    DataMetrics(agent, MagicMock(), MagicMock(received_bytes={}))
    UsageMetrics(agent, lambda: CgroupUsage(memory_bytes=1, oom_kills=0, cpu_ns=1))
    monkeypatch.setattr(tls, "is_enabled", lambda: True)
    server = MetricsServer(
        Address("127.0.0.1", 0), "--metrics", agent, lambda: (True, ""), lambda: None
    )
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


def test_a_scrape_that_fails_is_answered_and_logged(caplog: pytest.LogCaptureFixture) -> None:
    registry = CollectorRegistry()
    Gauge("broken", "Fails.", registry=registry).set_function(lambda: 1 / 0)
    address = Address("127.0.0.1", 0)
    server = MetricsServer(address, "--metrics", registry, lambda: (True, ""), lambda: None)
    server.start()
    try:
        with closing(HTTPConnection(address.host, server.address.port, timeout=30)) as client:
            client.request("GET", "/metrics")
            assert client.getresponse().status == 500
    finally:
        server.stop()
    assert "ZeroDivisionError" in caplog.text


def test_each_alert_names_its_section_and_has_a_test() -> None:
    rules = yaml.safe_load(ALERTS.read_text())["groups"][0]["rules"]
    sections = re.findall(r"^### (Prism\w+)", (ROOT / RUNBOOK).read_text(), re.M)
    assert [rule["alert"] for rule in rules] == sections
    for rule in rules:
        assert rule["annotations"]["runbook"] == f"{RUNBOOK}#{rule['alert'].lower()}"
        assert rule["annotations"]["runbook"] in ALERTS.with_name("alerts_test.yml").read_text()
    findings = (ROOT / "prism_control/node/findings.py").read_text()
    assert set(re.findall(r'"(Prism\w+)"', findings)) <= set(sections)


def test_each_limit_has_an_alert_and_a_remedy_or_says_why_not() -> None:
    """tests/integration/test_prometheus.py compares the names with those of a real cluster."""
    for entry in set(gauges_of_limits()) - {"own", "waits", "evicts", "rare"}:
        assert re.fullmatch(r"`[a-z_*]+`", entry), "a row of docs/limits.md lacks its gauge"
        if entry.startswith(("`prism_", "`quota_", "`room_", "`disk`")):
            assert entry.strip("`*") in ALERTS.read_text()
        else:
            assert entry in (ROOT / RUNBOOK).read_text()


def test_alerts_fire_when_they_should(tmp_path: Path) -> None:
    needs.programs("promtool").check()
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
        run_program("promtool", *arguments, timeout_s=60)
