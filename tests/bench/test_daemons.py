"""The CPU time and the memory that `prismctl bench episodes` reports for daemons."""

from unittest.mock import Mock

import psutil
import pytest

from prism_cli.bench import daemons


def process(cpu_s: float, *children: Mock) -> Mock:
    return Mock(
        cpu_times=lambda: Mock(user=cpu_s, system=0),
        memory_info=lambda: Mock(rss=1e6),
        children=lambda: [*children],
    )


def test_a_control_node_includes_its_workers_and_an_agent_not_its_sandboxes(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    ended = Mock(cpu_times=Mock(side_effect=psutil.NoSuchProcess(3)))
    processes = {1: process(1, ended, process(2)), 2: process(4, process(8))}
    monkeypatch.setattr(psutil, "Process", processes.get)
    monkeypatch.setattr(daemons, "_listening_pids", lambda: {("a", "1"): 1, ("a", "2"): 2})
    meter = daemons.DaemonMeter({"prismd/c": "a:1", "prism-agent/n": "a:2"})
    assert meter.take_usage() == {"prismd/c": (3, 2), "prism-agent/n": (4, 1)}
    assert meter.take_usage() == {"prismd/c": (0, 2), "prism-agent/n": (0, 1)}
