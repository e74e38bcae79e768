"""What a daemon tells its supervisor about its event loop."""

import os
import socket
from contextlib import closing
from pathlib import Path

import pytest

from prism_control.node.agent_heartbeats import AgentHeartbeats
from prism_daemon_base import watchdog
from prism_daemon_base.watchdog import Tick, Watchdog, is_starved
from tests.rigs.waiting import until


@pytest.mark.parametrize(
    ("last", "expected"),
    [
        pytest.param(Tick(3, 0.01, 3), True, id="spinning threads"),
        pytest.param(Tick(0.7, 0.001, 0.7), False, id="busy threads"),
        pytest.param(Tick(3, 2, 3), False, id="own work"),
        pytest.param(Tick(3, 0.1, 0.3), False, id="busy machine"),
        pytest.param(Tick(60, 0, 0.5), False, id="SIGSTOP"),
    ],
)
def test_only_a_loop_that_waits_for_other_threads_is_starved(last: Tick, expected: bool) -> None:
    assert is_starved([Tick(0, 0, 0), last]) == expected


async def test_a_starved_loop_stands_still_although_it_turns(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(watchdog, "_TICK_S", 0.005)
    monkeypatch.setattr(watchdog, "_STALL_S", 0.1)
    monkeypatch.setattr(watchdog, "is_starved", lambda _: True)
    dog = Watchdog()
    with dog.watching():
        await until(dog.problem)
    assert dog.problem() is None


async def test_the_short_timeout_applies_neither_to_the_start_nor_to_the_shutdown(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("NOTIFY_SOCKET", "notify")
    monkeypatch.setenv("WATCHDOG_USEC", "30")
    dog = Watchdog()
    assert "NOTIFY_SOCKET" not in os.environ
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as systemd:
        systemd.bind("notify")
        dog.notify_ready()
        with dog.watching():
            pass
        long = b"WATCHDOG_USEC=600000000"
        for message in (b"READY=1", long, b"WATCHDOG_USEC=30", b"WATCHDOG=1", long):
            assert systemd.recv(100) == message
    dog.notify_ready()  # nobody listens any more


async def test_prismd_counts_only_the_heartbeats_of_its_agent(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(AgentHeartbeats(tmp_path)) as heartbeats:
        for name, value in heartbeats.environment.items():
            monkeypatch.setenv(name, value)
        dog = Watchdog()
        dog.notify_ready()
        assert not heartbeats.is_overdue(os.getpid() + 1, 0)
        assert not heartbeats.is_overdue(os.getpid() + 1, 1000)
        with dog.watching():
            assert not heartbeats.is_overdue(os.getpid(), 29)
            assert heartbeats.is_overdue(os.getpid(), 2)
        assert not heartbeats.is_overdue(os.getpid(), 500)
    with closing(AgentHeartbeats(tmp_path)) as adopting:
        assert not adopting.is_overdue(os.getpid(), 500)
        assert adopting.is_overdue(os.getpid(), 500)
        with closing(AgentHeartbeats(tmp_path)) as unbound:
            assert not unbound.is_overdue(os.getpid(), 1000)
    with closing(AgentHeartbeats(tmp_path)) as adopting:
        assert not adopting.is_overdue(os.getppid(), 1000)  # it has never sent a message
