"""The lease keeper extends only a lease without a gap, and only while the agent is late."""

import asyncio
import os
import socket
import subprocess
import threading
import time
from collections.abc import Iterator
from contextlib import closing, suppress
from pathlib import Path
from unittest.mock import Mock

import pytest
from prism.sandbox.v1.sandbox_pb2 import SandboxSpec

from prism_agent import limits
from prism_agent.cluster import keeper_calls
from prism_agent.cluster.keeper import LeaseKeeper
from prism_agent.cluster.keeper_process import Contact, Keeper, SharedTimes
from prism_agent.cluster.lease import NodeLease
from prism_agent.guest.supervisor import protocol
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.expiry import ExpiryTimer
from prism_agent.sandboxes.fence import Fence
from prism_agent.sandboxes.leases import Leases
from prism_agent.storage.directory import DataDirectory
from tests.rigs.waiting import until, wait_for

_CONTACT = Contact("nd-1", "i1", [], [], 1000)


@pytest.fixture
def times(tmp_path: Path) -> SharedTimes:
    with (tmp_path / "times").open("w+b") as file:
        file.truncate(SharedTimes.SIZE_BYTES)
        shared = SharedTimes(file.fileno())
    shared.renewed_until_s = time.monotonic() + 500
    return shared


@pytest.fixture
def leader(monkeypatch: pytest.MonkeyPatch) -> Mock:
    answer = Mock(return_value=time.monotonic() + 1000)
    monkeypatch.setattr(keeper_calls, "hold_lease", answer)
    return answer


@pytest.fixture
def connected(times: SharedTimes) -> Iterator[tuple[Keeper, socket.socket]]:
    """Yield a keeper, and the supervisor's end of a connection that the keeper gets."""
    keeper = Keeper(times)
    agent, from_agent = socket.socketpair(type=socket.SOCK_SEQPACKET)
    link, supervisor = socket.socketpair(type=socket.SOCK_SEQPACKET)
    thread = threading.Thread(target=keeper.receive, args=(from_agent,))
    thread.start()
    with from_agent, supervisor:
        with agent:
            with link:
                name = os.readlink(f"/proc/self/fd/{link.fileno()}")
                socket.send_fds(agent, [b"\0"], [link.fileno()])
                supervisor.setblocking(False)
                yield keeper, supervisor
                link.shutdown(socket.SHUT_RDWR)
            wait_for("the keeper closes its copy", lambda: not _is_open(name))
        thread.join()


def _is_open(name: str) -> bool:
    for each in os.listdir("/proc/self/fd"):
        with suppress(FileNotFoundError):
            if os.readlink(f"/proc/self/fd/{each}") == name:
                return True
    return False


def _requests(supervisor: socket.socket) -> list[bytes]:
    packets = []
    with suppress(BlockingIOError):
        while True:
            packets.append(supervisor.recv(1000))
    return packets


def test_a_supervisor_gets_the_lease_but_a_paused_one_gets_no_backlog(
    connected: tuple[Keeper, socket.socket], times: SharedTimes, leader: Mock
) -> None:
    keeper, supervisor = connected

    def hold_three_times() -> list[bytes]:
        for _ in range(3):
            keeper.hold(_CONTACT)
        return _requests(supervisor)

    wait_for("the keeper has the connection", hold_three_times)
    (packet,) = hold_three_times()
    assert 500 < protocol.decode_message(packet).a / 1e9 <= 1000 + limits.LEASE_GRACE_S
    assert times.held_until_s == leader.return_value


def test_an_answer_after_the_end_of_the_lease_extends_nothing(
    times: SharedTimes, leader: Mock, monkeypatch: pytest.MonkeyPatch
) -> None:
    clock = Mock(monotonic=lambda: times.renewed_until_s - 1 + leader.call_count)
    monkeypatch.setattr("prism_agent.cluster.keeper_process.time", clock)
    Keeper(times).hold(_CONTACT)
    Keeper(times).hold(_CONTACT)
    assert leader.call_count == 1
    assert times.held_until_s == 0


def test_an_agent_that_continues_within_a_held_lease_freezes_nothing() -> None:
    keeper = Mock(held_until_s=time.monotonic() + 1000)
    leases = Leases({})
    leases.keeper = keeper
    sandboxes = Mock(renew_lease=leases.renew)
    lease = NodeLease(Mock(), sandboxes, keeper)
    lease.begin(15, time.monotonic() - 16)
    lease.confirm()
    assert not sandboxes.lease_expired.called
    assert not leases.has_expired(Mock())
    assert lease.needs_registration  # its leader may have been replaced meanwhile
    keeper.held_until_s = 0
    lease.update()
    assert sandboxes.lease_expired.called
    assert leases.has_expired(Mock())


@pytest.mark.parametrize(("text", "until_s"), [("2000.5", 2000.5), ("500.0", 1000), ("", 1000)])
def test_the_next_agent_takes_the_longer_lease(tmp_path: Path, text: str, until_s: float) -> None:
    with closing(DataDirectory(tmp_path)) as data:
        data.state.lease_until_s = 1000
        data.save(durable=False)
        data.held_lease.write_text(text)
    with closing(DataDirectory(tmp_path)) as data:
        assert data.state.lease_until_s == until_s


async def test_a_held_lease_is_an_outage_for_commands_and_idle_timeouts() -> None:
    leases = Leases({})
    leases.keeper = keeper = Mock(held_until_s=time.monotonic() + 1000)
    assert Fence(Mock(fenced=False), leases).since_outage_s() == 0
    handle = Mock(spec=["spec", "record", "execs", "running"])
    handle.spec = SandboxSpec(idle_timeout={"nanos": 1})
    handle.record.phase = Phase.READY
    handle.record.wanted.expire_time_s = 0
    handle.execs.idle_s.return_value = 100
    expire = Mock()
    timer = ExpiryTimer({handle.record.sandbox_id: handle}, expire, leases.since_stall_s)
    timer.open()
    timer.update(handle)
    await until(lambda: expire.called or handle.execs.idle_s.call_count > 3)
    assert not expire.called
    # Rare stalls must not keep a sandbox with a long timeout for ever.
    handle.spec.idle_timeout.seconds = 7200
    handle.execs.idle_s.return_value = 8000
    keeper.held_until_s = time.monotonic() - 3600
    await until(lambda: expire.called)


async def test_the_keeper_inherits_the_path_of_libraries_but_no_secret(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    start = Mock(side_effect=OSError)
    monkeypatch.setattr(subprocess, "Popen", start)
    monkeypatch.setenv("LD_LIBRARY_PATH", "/opt/python/lib")
    monkeypatch.setenv("PRISM_TOKEN", "secret")
    async with asyncio.TaskGroup() as group:
        running = group.create_task(LeaseKeeper(tmp_path / "lease").run())
        await asyncio.sleep(0)
        running.cancel()
    assert start.call_args.kwargs["env"]["LD_LIBRARY_PATH"] == "/opt/python/lib"
    assert "PRISM_TOKEN" not in start.call_args.kwargs["env"]
