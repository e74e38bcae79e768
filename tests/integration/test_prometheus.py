"""A real Prometheus has data for each panel of the dashboard, and for each alert."""

import asyncio
import json
import os
import re
import subprocess
import urllib.parse
import urllib.request
from collections.abc import AsyncIterator, Iterator
from contextlib import contextmanager, suppress
from datetime import UTC, datetime
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import pytest_asyncio
import yaml

from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import OWN_TLS
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.monitoring import gauges_of_limits
from tests.rigs.ports import free_port
from tests.rigs.waiting import wait_for

DEPLOY = Path(__file__).parents[2] / "deploy"
#: What Grafana puts in place of a variable, for a scrape interval of two seconds.
RATE_INTERVAL = ("$__rate_interval", "20s")
#: A metric in a query, with its labels.
SELECTOR = re.compile(r"\b(?:up|prism_\w+|grpc_server_\w+)(?:\{[^}]*\})?")


class Prometheus:
    """A Prometheus server with the alerts of `deploy/prometheus`."""

    def __init__(self, address: str) -> None:
        self.address = address

    def get(self, path: str, **parameters: str) -> Any:
        """Return the data of an answer."""
        url = f"http://{self.address}{path}?{urllib.parse.urlencode(parameters)}"
        with urllib.request.urlopen(url, timeout=20) as reply:
            return json.load(reply)["data"]

    def query(self, text: str) -> list[dict[str, str]]:
        """Return the labels of each series that has a number now."""
        found = self.get("/api/v1/query", query=text.replace(*RATE_INTERVAL))["result"]
        return [each["metric"] for each in found if each["value"][1] != "NaN"]

    def is_ready(self) -> bool:
        try:
            self.query("up")
        except OSError:
            return False
        return True


@contextmanager
def run_prometheus(directory: Path, targets: dict[str, list[str]]) -> Iterator[Prometheus]:
    """Run a server that reads the metrics of daemons, by job."""
    jobs = [{"job_name": name, "static_configs": [{"targets": targets[name]}]} for name in targets]
    settings = {
        "global": {"scrape_interval": "2s", "evaluation_interval": "2s"},
        "rule_files": [str(DEPLOY / "prometheus/alerts.yml")],
        "scrape_configs": jobs,
    }
    (directory / "prometheus.yml").write_text(yaml.safe_dump(settings))
    address = f"127.0.0.1:{free_port()}"
    with (directory / "log").open("wb") as log:
        process = subprocess.Popen(
            [
                "prometheus",
                f"--config.file={directory}/prometheus.yml",
                f"--storage.tsdb.path={directory}/data",
                f"--web.listen-address={address}",
            ],
            stdout=log,
            stderr=log,
        )
    server = Prometheus(address)
    try:
        wait_for("Prometheus", server.is_ready)
        yield server
    finally:
        process.kill()
        process.wait()


def work(gateway: GatewayClient) -> None:
    """Use each part of the cluster once, also with a failure."""
    made = gateway.request("POST", "/v1/sandboxes", {"waitUntil": "WAIT_UNTIL_READY"})
    assert made.status == 200, made.body
    path = f"/v1/sandboxes/{made.json['id']}"
    assert gateway.request("POST", f"{path}/execs", {"argv": ["true"]}).status == 200
    assert gateway.request("DELETE", f"{path}?force=true").status == 200
    assert gateway.request("GET", path + "x").status == 404


@pytest_asyncio.fixture(loop_scope="module", scope="module")
async def prometheus(
    tmp_path_factory: pytest.TempPathFactory,
) -> AsyncIterator[tuple[Prometheus, GatewayClient]]:
    """A Prometheus that reads the metrics of a cluster with TLS, and a gateway of the cluster."""
    needs.programs("prometheus").check()
    needs.sandboxes.check()
    needs.cgroups.check()
    directory = tmp_path_factory.mktemp("prometheus")
    with (
        mock.patch.dict(os.environ, LOCAL_NODES_DIRECTORY=str(directory / "nodes")),
        Cluster(directory, 3, OWN_TLS) as cluster,
    ):
        api = cluster.api
        first = cluster.nodes[0]
        agent = cluster.create_agent("agent", "--on-exit=delete", *first.agent_flags)
        await agent.start()
        await asyncio.to_thread(first.wait_for_ready_nodes, agent.name)
        with run_gateway(api, token=first.token) as gateway:
            gateway.headers = {"Authorization": f"Bearer {first.token}"}
            quota = {"name": "evals", "quota": {"sandboxes": 10}}
            assert gateway.request("POST", "/v1/projects", quota).status == 200
            group = {"name": "cpu", "provider": "local", "nodesMax": 0}
            assert gateway.request("POST", "/v1/nodeGroups", {"group": group}).status == 200
            targets = {
                "prismd": [node.metrics for node in cluster.nodes],
                "prism-agent": re.findall(r"serving .*metrics=(\S+)", agent.log.read_text()),
                "prism-gateway": [gateway.address],
            }
            with run_prometheus(directory, targets) as server:
                yield server, gateway
        await agent.end()


def test_each_panel_and_alert_has_data(prometheus: tuple[Prometheus, GatewayClient]) -> None:
    server, gateway = prometheus
    panels = json.loads((DEPLOY / "grafana/prism.json").read_text())["panels"]
    targets = [target for panel in panels for target in panel.get("targets", ())]
    rules = yaml.safe_load((DEPLOY / "prometheus/alerts.yml").read_text())["groups"][0]["rules"]
    # An alert that does not fire has no data. What it looks at has.
    selectors = {each for rule in rules for each in SELECTOR.findall(rule["expr"])}
    missing = {target["expr"] for target in targets} | selectors
    assert len(missing) > 30

    def all_found() -> bool:
        work(gateway)
        missing.difference_update([each for each in missing if server.query(each)])
        return not missing

    try:
        wait_for("data for each query", all_found)
    except AssertionError:
        raise AssertionError(f"no data for {missing}") from None
    for target in targets:
        labels = re.findall(r"\{\{(\w+)\}\}", target["legendFormat"])
        assert all(label in series for series in server.query(target["expr"]) for label in labels)


def test_the_daemons_have_the_gauges_that_the_page_of_limits_names(
    prometheus: tuple[Prometheus, GatewayClient],
) -> None:
    server, _ = prometheus
    named = {it.strip("`") for it in gauges_of_limits() if re.match("`(?!prism_)", it)}

    def exported() -> set[str]:
        found = server.query("prism_limit_used / prism_limit_max")
        return {re.sub("^(quota|room)_.*", r"\1_*", it["limit"]) for it in found}

    with suppress(AssertionError):  # the comparison below has a better message
        wait_for("all gauges", lambda: exported() >= named)
    assert exported() == named


def test_no_alert_is_wrong_about_a_healthy_cluster(
    prometheus: tuple[Prometheus, GatewayClient],
) -> None:
    server, _ = prometheus

    wait_for("the first metrics", lambda: server.query("prism_raft_is_leader == 1"))
    began = datetime.now(UTC)

    def is_quiet() -> bool:
        """The machine can be slow or full, and other alerts can be pending for a moment."""
        (group,) = server.get("/api/v1/rules")["groups"]
        return all(
            datetime.fromisoformat(rule["lastEvaluation"]) > began
            and rule["health"] == "ok"
            and (not rule["alerts"] or re.search("Slow|Disk|LimitNear", rule["name"]))
            for rule in group["rules"]
        )

    wait_for("an evaluation without alerts", is_quiet)
