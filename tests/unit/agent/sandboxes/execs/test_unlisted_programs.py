"""The programs of a sandbox that was frozen before the node could list them."""

import asyncio
import copy
from pathlib import Path
from unittest.mock import Mock, patch

import pytest
from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.guest.supervisor.protocol import State
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.handle import SandboxHandle
from prism_agent.sandboxes.history.programs import find_memory_files, find_programs
from prism_daemon_base.capabilities import Capability
from prism_daemon_base.programs import MORE
from tests.unit.agent.fakes import Supervisor, make_execs


@pytest.mark.parametrize("has_orphans", [False, True])
async def test_a_list_says_if_it_lacks_what_the_last_command_has_left(
    supervisor: Supervisor, tmp_path: Path, has_orphans: bool
) -> None:
    execs = make_execs(tmp_path)
    await execs.connect(supervisor.running, None)
    record = Mock(phase=Phase.PAUSED)
    handle = SandboxHandle(record, sandbox_pb2.SandboxSpec(), lambda _: execs, orphans=())
    exec_ = await handle.execs.start(sandbox_pb2.ExecStart(argv=["sh"]))
    assert exec_.header is not None
    exec_.header = replace(exec_.header, state=State.DRAINED, has_orphans=has_orphans)
    execs.settle(exec_)
    programs = await find_programs(handle)
    execs.detach()
    assert list(programs.orphans) == ([[MORE]] if has_orphans else [])


@pytest.mark.parametrize(("worker", "last"), [("worker", "server"), ("worker {}", MORE)])
async def test_many_workers_do_not_hide_another_program(worker: str, last: str) -> None:
    names = [*map(worker.format, range(100)), "server"]
    lines = (f"{pid} 1 {pid} {name.encode().hex()}\n" for pid, name in enumerate(names, 2))
    execs = Mock(variables=(), last_running=list)
    execs.start_lister.return_value.header = Mock(state=State.DRAINED, exit_code=0)
    execs.start_lister.return_value.running = False
    record = Mock(phase=Phase.READY, start_sessions=())
    handle = Mock(record=record, execs=execs, execs_or_none=execs, orphans=())
    handle.spec = sandbox_pb2.SandboxSpec()
    output = "".join(lines).encode(), True
    with patch("prism_agent.sandboxes.history.programs.read_output", return_value=output):
        programs = await find_programs(handle)
    assert programs.commands[-1] == [last]
    assert programs.orphans[-1] == [last]


@pytest.mark.parametrize(("ended_s", "expected"), [(1, ["cache"]), (3, ["cache", MORE])])
async def test_a_list_of_files_in_memory_says_if_it_is_older_than_the_last_command(
    ended_s: int, expected: list[str]
) -> None:
    spec = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESTORE)
    running = Mock()
    running.guest.open_files.side_effect = TimeoutError
    handle = SandboxHandle(Mock(phase=Phase.READY, runtime="a"), spec, Mock(), running=running)
    handle.memory_files = ("cache",)
    handle.memory_files_listed_s = 2
    assert await find_memory_files(handle, {"a": Mock(capabilities=())}, ended_s) == expected


async def test_a_frozen_kernel_is_not_asked_for_its_files_in_memory() -> None:
    spec = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESTORE)
    running = Mock()
    handle = SandboxHandle(Mock(phase=Phase.PAUSED, runtime="a"), spec, Mock(), running=running)
    runtime = Mock(capabilities={Capability.OWN_KERNEL})
    assert await find_memory_files(handle, {"a": runtime}, 1) == [MORE]
    running.guest.open_files.assert_not_called()


async def test_the_end_of_a_sandbox_ends_the_wait_for_the_rest_of_a_list(
    supervisor: Supervisor, tmp_path: Path
) -> None:
    execs = make_execs(tmp_path)
    await execs.connect(supervisor.running, None)
    spec = sandbox_pb2.SandboxSpec(on_node_loss=sandbox_pb2.ON_NODE_LOSS_RESTORE)
    record = Mock(phase=Phase.READY, runtime="a")
    handle = SandboxHandle(record, spec, lambda _: execs, running=Mock())
    lister = await handle.execs.start(sandbox_pb2.ExecStart(argv=["ls"]))
    assert lister.header is not None
    lister.header = replace(lister.header, state=State.EXITED)
    runtime = Mock(capabilities={Capability.PROGRAMS})
    with (
        patch.object(type(lister), "refresh", return_value=lister.header),
        patch.object(type(execs), "start_lister", return_value=lister),
    ):
        asyncio.get_running_loop().call_soon(execs.mark_ended)
        async with asyncio.timeout(10):  # the list has 30 s
            assert await find_memory_files(handle, {"a": runtime}, 1) == [MORE]
    execs.detach()


async def test_values_of_variables_are_kept_whole_or_count_as_unknown(
    supervisor: Supervisor, tmp_path: Path
) -> None:
    execs = make_execs(tmp_path)
    await execs.connect(supervisor.running, None)
    kept = []
    for letter in "ab":
        await execs.start(sandbox_pb2.ExecStart(argv=["sh"], env={"KEY": letter * 40_000}))
        kept.append(copy.copy(execs.variables))
    execs.detach()
    assert kept == [{"a" * 40_000}, None]
