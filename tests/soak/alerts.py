"""A real Prometheus with the rules of deploy/prometheus, whose times are shortened."""

import asyncio
import json
import re
import subprocess
import urllib.parse
import urllib.request
from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Any, Final

from tests.rigs.programs import ROOT
from tests.rigs.waiting import wait_for
from tests.soak import daemons
from tests.soak.journal import Journal, Span
from tests.soak.testbed import Testbed

RULES: Final = ROOT / "deploy/prometheus/alerts.yml"
_ADDRESS: Final = "127.0.0.1:9090"
#: The times in the rules are divided by this number.
_SPEED: Final = 20
#: The time between two scrapes, and between two evaluations of the rules.
_SCRAPE_S: Final = 3
_UNITS_S: Final = {"s": 1, "m": 60, "h": 3600}


def shorten(rules: str) -> str:
    """Return rules that wait, look back and look ahead for less time. Thresholds stay."""

    def divide(found: re.Match[str]) -> str:
        least_s = 4 * _SCRAPE_S if found[1] == "[" else _SCRAPE_S  # a rate needs several values
        return f"{found[1]}{max(least_s, int(found[2]) * _UNITS_S[found[3]] // _SPEED)}s"

    rules = re.sub(r"(for: |offset |\[)(\d+)([smh])\b", divide, rules)
    rules = rules.replace("* 3600", f"* {3600 // _SPEED}")
    return rules.replace("14 * 86400", str(daemons.CERTIFICATE_S // 2))


def _get(path: str, **query: str) -> Any:
    url = f"http://{_ADDRESS}/api/v1/{path}?{urllib.parse.urlencode(query)}"
    with urllib.request.urlopen(url, timeout=60) as answer:
        return json.load(answer)["data"]


class Alerts:
    """Follows the alerts. Until the first fault, each one is a failure."""

    def __init__(self, journal: Journal) -> None:
        self._journal = journal
        self.is_quiet = True
        #: By the name of the alert, and the address of its machine if it has one.
        self.firing: dict[tuple[str, str], Span] = {}
        #: The names of the alerts that faults had to fire.
        self.expected: set[str] = set()

    def find_stuck(self) -> list[str]:
        """Return the expected alerts that fire. One that never ends would pass for each fault."""
        return sorted(self.expected.intersection(name for name, _ in self.firing))

    def fires(self, name: str, address: str) -> bool:
        """Return whether an alert fires for a machine; with the address "", for any."""
        return any(name == it and address in ("", at) for it, at in self.firing)

    async def values(self, query: str) -> list[float]:
        found = await asyncio.to_thread(_get, "query", query=query)
        return [float(it["value"][1]) for it in found["result"]]

    async def watch(self) -> None:
        journal = self._journal
        while True:
            found = {
                (it["labels"]["alertname"], it["labels"].get("instance", "").split(":")[0]): it
                for it in (await asyncio.to_thread(_get, "alerts"))["alerts"]
                if it["state"] == "firing"
            }
            for key in self.firing.keys() - found.keys():
                self.firing.pop(key).end_s = journal.now_s
            for key in found.keys() - self.firing.keys():
                name = key[0]
                texts = found[key]["annotations"]
                self.firing[key] = Span(name, journal.now_s)
                journal.spans.append(self.firing[key])
                journal.note(f"alert: {name}: {texts['summary']}")
                if self.is_quiet:
                    journal.fail(f"{name} fires without a fault")
                if "runbook" not in texts:
                    journal.fail(f"{name} names no section on what to do")
            await asyncio.sleep(1)


@contextmanager
def run_prometheus(testbed: Testbed) -> Iterator[None]:
    """Run Prometheus for the block. Its database stays in the directory of the run."""
    directory = testbed.directory / "prometheus"
    directory.mkdir()
    jobs = {
        "prismd": [it.metrics for it in testbed.cluster.nodes],
        "prism-agent": [f"{it.host.address}:9421" for it in testbed.agents],
    }
    settings = {
        "global": {"scrape_interval": f"{_SCRAPE_S}s", "evaluation_interval": f"{_SCRAPE_S}s"},
        "rule_files": ["alerts.yml"],
        "scrape_configs": [
            {"job_name": job, "static_configs": [{"targets": it}]} for job, it in jobs.items()
        ],
    }
    (directory / "prometheus.yml").write_text(json.dumps(settings))
    (directory / "alerts.yml").write_text(shorten(RULES.read_text()))

    def sees_a_leader() -> bool:
        with suppress(OSError):  # PrismNoLeader can fire before the first scrape
            names = [it["labels"]["alertname"] for it in _get("alerts")["alerts"]]
            leaders = _get("query", query="prism_raft_is_leader == 1")["result"]
            return bool(leaders) and "PrismNoLeader" not in names
        return False

    argv = ("prometheus", "--config.file=prometheus.yml", "--storage.tsdb.path=data")
    with (
        (directory / "log").open("w") as log,
        subprocess.Popen(
            (*argv, f"--web.listen-address={_ADDRESS}"), cwd=directory, stderr=log
        ) as process,
    ):
        try:
            wait_for("Prometheus sees a leader", sees_a_leader)
            yield
        finally:
            process.terminate()
