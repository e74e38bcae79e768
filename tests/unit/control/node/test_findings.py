"""The answers to the person on call, and the measurements behind them."""

import math
import os
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest
from prism.agent.v1.agent_pb2 import Vitals
from prism.cluster.v1.cluster_pb2 import Finding

from prism_contract.limits import GIB, MIB
from prism_control.calls.leader_memory import LeaderMemory
from prism_control.dispatch.messages import read_vitals
from prism_control.metrics import ControlMetrics
from prism_control.node import findings, monitor
from prism_control.state.machine import Machine
from prism_daemon_base.disk_trend import DiskTrend, measure_disk
from prism_daemon_base.grpc_server.call_limiter import CallLimiter
from prism_daemon_base.limit_use import of_projects


def problems(found: Iterable[Finding]) -> str:
    return "; ".join(it.text for it in found if it.runbook)


def test_gaps_old_missing_replicas_and_silent_nodes_are_problems() -> None:
    def find(age_s: int, gaps: int, *silent: str) -> str:
        nodes = {"a": Vitals(work={"steps": 100, "step_gaps": gaps})}
        missing = findings.MissingReplicas(2, 1, age_s)
        return problems(findings.protection(Machine(), missing, nodes, silent))

    assert not find(5, 1)
    assert "2 minutes (snapshots and images: 2, logs of histories: 1)" in find(120, 1)
    assert "50 of the last minute's 100 steps have no files" in find(5, 50)
    assert "unknown for b (and 1 more)" in find(5, 1, "b", "c")


def test_one_slow_node_is_named_among_fast_ones() -> None:
    nodes = {"a": Vitals(work={"command_seconds": 9000, "cpu_wait_seconds": 100}), "b": Vitals()}
    assert not problems(findings.speed(nodes, 0))
    nodes["b"] = Vitals(work={"command_seconds": 200, "data_wait_seconds": 100})
    assert "on b wait for data" in problems(findings.speed(nodes, 0))
    nodes["b"] = Vitals(work={"segment_writes": 10, "segment_write_seconds": 30})
    assert "b needs 3.0 s to replicate" in problems(findings.speed(nodes, 0))


def test_the_fullest_disk_and_the_next_full_one_are_named() -> None:
    full = Vitals(disk_bytes=10 * GIB, disk_used_bytes=9 * GIB)
    filling = Vitals(disk_bytes=10 * GIB, disk_used_bytes=6 * GIB, disk_full_in_s=600)
    text = problems(findings.disks({"a": full, "b": filling}, 0))
    assert "a: 90% used, 1.0 GiB available" in text
    assert "b is full in 10 minutes" in text


def test_a_full_disk_is_not_said_to_last_for_hours() -> None:
    full = Vitals(disk_bytes=100, disk_used_bytes=98, disk_full_in_s=4 * 3600)
    assert not any("hours" in it.text for it in findings.disks({"a": full}, 0))


def test_the_own_cpu_limit_is_named_but_is_no_problem() -> None:
    nodes = {"a": Vitals(work={"command_seconds": 200, "cpu_limited_seconds": 190})}
    (found,) = (it for it in findings.speed(nodes, 0) if "--cpu" in it.text)
    assert found.text[:7] == "190.0 s"
    assert found.runbook == ""


def test_reserved_blocks_are_no_space(monkeypatch: pytest.MonkeyPatch) -> None:
    disk = Mock(f_frsize=GIB, f_blocks=252, f_bfree=222, f_bavail=72, f_files=0, f_ffree=0)
    monkeypatch.setattr(os, "statvfs", lambda _: disk)
    space, inodes = measure_disk(Path())
    assert space.used == 30 * GIB
    assert space.maximum == 102 * GIB
    assert inodes.ratio == 0


def test_only_steady_growth_is_a_trend() -> None:
    def predict(free_mib: Callable[[int], int]) -> list[int]:
        trend = DiskTrend()
        return [trend.add(now_s, free_mib(now_s) * MIB) for now_s in range(0, 1001, 5)]

    assert predict(lambda now_s: 3000 - now_s)[-1] == 2000
    assert not predict(lambda now_s: 3000 - min(now_s, 890))[-1]
    assert not any(predict(lambda now_s: 3000 if now_s < 300 else 100))


def test_a_limit_shows_who_is_nearest_to_it() -> None:
    assert of_projects("x", {"a": 54, "": 20}, 100) == ("x", 54, 60, "a")
    assert of_projects("x", dict.fromkeys("abc", 30), 100, 50) == ("x", 90, 100, "")
    assert of_projects("x", {"a": 2**41, "b": 2**40}, 2**40).ratio == 1
    near = Vitals(limit="volumes", limit_ratio=0.9)
    assert problems([findings.limits({"a": Vitals(), "b": near})]) == "volumes is at 90% on b"


@pytest.mark.parametrize(
    "lie",
    [
        {"limit": "\x1b[2J"},
        {"cpu_busy": math.nan},
        {"cpu_busy": 1e9},
        {"disk_used_bytes": 2**63},
        {"work": {"step_gaps": -5}},
    ],
)
def test_impossible_measurements_of_a_node_are_ignored(lie: dict[str, Any]) -> None:
    assert read_vitals(Vitals(limit="memory")) is not None
    assert read_vitals(Vitals(**{"limit": "memory", **lie})) is None


async def test_a_new_leader_promises_nothing_and_callers_share_the_findings(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(monitor, "time", clock := Mock())
    api = Mock(machine=Machine, memory=LeaderMemory())
    subject = monitor.Monitor(api, Path(), CallLimiter(), Mock(), ControlMetrics(), None)
    for now_s, term, is_known in (100, 1, False), (115, 1, True), (120, 3, False), (135, 3, True):
        clock.monotonic.return_value = now_s
        api.leader_term.return_value = term
        assert ("all their replicas" in str(subject.findings())) == is_known
        assert subject.findings() is subject.findings()
        vars(monitor.Monitor)["_sample"](subject)


def test_a_harmless_forecast_does_not_hide_a_disk_that_is_full_soon() -> None:
    harmless = Vitals(disk_bytes=100, disk_used_bytes=10, disk_full_in_s=300)
    filling = Vitals(disk_bytes=100, disk_used_bytes=80, disk_full_in_s=600)
    assert "b is full in 10 minutes" in problems(findings.disks({"a": harmless, "b": filling}, 0))
