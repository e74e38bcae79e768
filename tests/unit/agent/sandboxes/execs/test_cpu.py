"""Only the load of the node counts as a wait for a CPU, and can excuse a timeout."""

import threading
import time
from pathlib import Path
from unittest.mock import Mock, patch

import pytest

from prism_agent.guest.supervisor.protocol import Reason, State
from prism_agent.linux.cpu_load import IdleTime, is_any_runnable
from prism_agent.sandboxes.execs import cpu
from prism_agent.sandboxes.execs.exec import ExecUsage
from prism_client.aio.results import (
    ExecTimeoutError,
    Result,
    check_cluster_faults,
    check_time_limits,
)
from prism_contract.errors import NotServedError
from tests.unit.agent.sandboxes.execs.fakes import limited_exec


@pytest.mark.parametrize(
    ("limit", "used", "idle", "runnable", "wait_s"),
    [
        pytest.param(1, [0.1], 0, True, 9, id="starved"),
        pytest.param(0.5, [0.1], 0, True, 8, id="starved below its quota"),
        pytest.param(1, [0], 0, False, 0, id="sleeps"),
        pytest.param(4, [1], 0, True, 0, id="many threads on one core"),
        pytest.param(0.1, [0.1], 0, True, 0, id="small quota"),
        pytest.param(1, [4, 0, 0, 0], 0, True, 0, id="many threads use the quota at once"),
        pytest.param(1, [0], 1, True, 0, id="looks runnable while a core is idle"),
    ],
)
def test_the_wait_in_ten_seconds(
    limit: float, used: list[float], idle: float, runnable: bool, wait_s: float
) -> None:
    wait = cpu.CpuWait(IdleTime(0, 0), 0)
    footprint = Mock(cpu_limit_cores=lambda: limit)
    for step in range(1, 101):
        footprint.cpu_ns.return_value = wait.cpu_ns + int(used[step % len(used)] * 1e8)
        wait.add(IdleTime(idle * step / 10, step / 10), footprint, lambda: runnable)
    assert wait.total_s == pytest.approx(wait_s, abs=0.1)


@pytest.mark.parametrize(
    ("used_s", "ended", "reason", "origin"),
    [
        (5, Reason.TIMEOUT, "NODE_OVERLOADED", "cluster"),
        (8, Reason.TIMEOUT, "COMMAND_TIMEOUT", "sandbox"),
        (10, Reason.TIMEOUT, "CPU_TIME_EXCEEDED", "sandbox"),
        (10, Reason.NONE, "CPU_TIME_EXCEEDED", "sandbox"),
    ],
)
async def test_the_verdict_on_a_busy_node(
    tmp_path: Path, used_s: int, ended: Reason, reason: str, origin: str
) -> None:
    exec_ = limited_exec(tmp_path)
    watcher = cpu.CpuWatcher(Mock())
    watcher.footprint = footprint = Mock(cpu_limit_cores=lambda: 1, cpu_ns=lambda: 10**9)
    code = 137 if ended is Reason.TIMEOUT else 0
    exec_.header = Mock(
        state=State.EXITED, reason=ended, start_s=1, exit_s=10, exit_code=code, signal=0
    )
    with patch.object(cpu, "read_idle_time", side_effect=[IdleTime(0, 0), IdleTime(0, 10)]):
        watcher.begin(exec_)
        footprint.cpu_ns = lambda: (1 + used_s) * 10**9
        watcher.end(exec_, exec_.header)
    status = exec_.exit()
    assert status is not None
    assert status.exit_code == 137
    assert status.usage.cpu_wait.seconds == 10 - used_s
    assert status.usage.run_time.seconds == 9
    check = check_cluster_faults if origin == "cluster" else check_time_limits
    with pytest.raises(ExecTimeoutError) as raised:
        check(Result(status.exit_code, reason=status.reason), 10)
    assert raised.value.reason == reason
    assert raised.value.origin == origin


@pytest.mark.parametrize("absence", ["restart", "standstill"])
@pytest.mark.parametrize(
    ("run_s", "used_s", "reason"),
    [
        pytest.param(0.5, 20, "", id="too short to exceed the limit"),
        pytest.param(60, 8, "", id="the whole sandbox is below the limit"),
        pytest.param(60, 50, "CPU_TIME_EXCEEDED", id="more than fits after the exit"),
        pytest.param(60, 20, "NODE_OVERLOADED", id="before or after the exit"),
    ],
)
def test_cpu_time_after_an_exit_that_the_agent_has_missed_is_not_charged(
    tmp_path: Path, absence: str, run_s: float, used_s: int, reason: str
) -> None:
    exec_ = limited_exec(tmp_path)
    exit_s = time.time() - 30
    exec_.record.start_time_s = start_s = exit_s - run_s
    exec_.record.cpu_start_ns = 0
    exec_.header = header = Mock(
        state=State.EXITED,
        reason=Reason.NONE,
        start_s=start_s,
        exit_s=exit_s,
        exit_code=0,
        signal=0,
    )
    watcher = cpu.CpuWatcher(kill := Mock())
    watcher.footprint = Mock(cpu_limit_cores=lambda: 1, cpu_ns=lambda: used_s * 10**9)
    loop = Mock(time=lambda: 30)
    loop.call_later.return_value.when.return_value = 0
    with (
        patch("asyncio.get_running_loop", return_value=loop),
        patch.object(type(exec_), "refresh", return_value=header),
    ):
        if absence == "standstill":
            watcher.watch(exec_)
            _, check, *arguments = loop.call_later.call_args.args
            check(*arguments)
        watcher.end(exec_, header)
    kill.assert_not_called()
    assert (status := exec_.exit()) is not None
    assert status.reason == reason


@pytest.mark.parametrize(
    ("is_long", "limit", "wait_s"), [(True, 1, 9), (True, 0.1, 0), (False, 1, 0)]
)
def test_a_long_exec_without_a_time_limit_is_measured_for_the_operator(
    tmp_path: Path, is_long: bool, limit: float, wait_s: float
) -> None:
    exec_ = limited_exec(tmp_path)
    watcher = cpu.CpuWatcher(Mock())
    loop = Mock()
    exec_.record.timeout_s = exec_.record.cpu_time_ns = 0
    exec_.record.usage = usage = ExecUsage(10**9, 0, 0, 0, False)
    watcher.footprint = Mock(cpu_limit_cores=lambda: limit, cpu_ns=Mock(side_effect=[0, 10**9]))
    with (
        patch("asyncio.get_running_loop", return_value=loop),
        patch.object(cpu, "read_idle_time", side_effect=[IdleTime(0, 0), IdleTime(0, 10)]),
    ):
        watcher.begin(exec_)
        if is_long:
            _, on_timer, argument = loop.call_later.call_args.args
            on_timer(argument)
        assert watcher.end(exec_, Mock(reason=Reason.NONE, exit_s=10)) == wait_s
    assert loop.call_later.return_value.cancel.call_count == loop.call_later.call_count
    assert watcher.was_at_limit(exec_, 10) == (limit < 1)
    assert usage.cpu_wait_ns is None


def test_the_threads_of_an_ended_exec_do_not_delay_the_first_sample_of_the_next(
    tmp_path: Path,
) -> None:
    exec_ = limited_exec(tmp_path)
    watcher = cpu.CpuWatcher(Mock())
    loop = Mock()
    exec_.record.cpu_time_ns = 0
    watcher.footprint = Mock(
        cpu_limit_cores=lambda: 1, cpu_ns=lambda: 1, threads=lambda: [0] * cpu.THREADS_MAX
    )
    with (
        patch("asyncio.get_running_loop", return_value=loop),
        patch("time.time", return_value=exec_.record.start_time_s),
        patch.object(cpu, "read_idle_time", side_effect=[IdleTime(0, it) for it in range(3)]),
    ):
        watcher.begin(exec_)
        _, sample, footprint = loop.call_later.call_args.args
        sample(footprint)
        assert loop.call_later.call_args.args[0] > 0.1
        watcher.forget(exec_)
        watcher.begin(exec_)
        assert loop.call_later.call_args.args[0] < 0.1


def test_a_sandbox_that_is_not_measured_refuses_the_limit(tmp_path: Path) -> None:
    with pytest.raises(NotServedError, match="cpu_time"):
        cpu.CpuWatcher(Mock()).begin(limited_exec(tmp_path))


def test_a_running_thread_is_found_among_ended_ones() -> None:
    assert not is_any_runnable([0])
    assert is_any_runnable([0, threading.get_native_id()])
