"""Each process of a busy node has a row in docs/security-details.md, and the rights there."""

import asyncio
import contextlib
import os
import re
from pathlib import Path
from typing import NamedTuple

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_control.archive.index import Index
from prism_control.archive.protocol import Update
from prism_daemon_base.confinement.rights import FIRST_USER, Capability
from tests import needs
from tests.rigs.agent.process import running
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import PUBLIC, FakeInternet, InternetAgent
from tests.rigs.waiting import until

pytestmark = [needs.root, needs.sandboxes]

#: All work on files runs in workers, and processes that detach themselves stay below the agent.
_PRELUDE = """
from prism_agent.data.workers import allowance
from prism_daemon_base.process import prctl
allowance.SMALL_BYTES = 0
PR_SET_CHILD_SUBREAPER = 36
prctl(PR_SET_CHILD_SUBREAPER, 1)
"""
#: The agent starts these as root: those that fork helpers, the lease keeper, and the launcher of
#: the next sandbox.
_STARTERS = re.compile(
    r"(worker.main|workers.serving|parsers.main)$|keeper_process |prism-supervisor wait "
)
_LOOKUPS = "while :; do getent hosts api.example.org; sleep 1; done"


class _Row(NamedTuple):
    name: str
    program: str
    capabilities: int


def _table() -> list[_Row]:
    text = (Path(__file__).parents[2] / "docs/security-details.md").read_text()
    return [
        _Row(name, program, sum(1 << Capability[it] for it in re.findall(r"CAP_(\w+)", rest)))
        for name, program, rest in re.findall(r"^\| ([\w ]+) \(`(.+?)`\) \|(.*)", text, re.M)
    ]


def _row_of(process: psutil.Process, secret: Path) -> str:
    """Return the name of the row that gives a process its rights, or else what it is."""
    # A connector differs from its relay only by its name.
    command = " ".join([process.name(), *process.cmdline()[1:]])
    status = Path(f"/proc/{process.pid}/status").read_text()
    # The chunk server has the user of its watchdog, and a relay that of its connector.
    has_own_user = {*process.uids()} <= {FIRST_USER + process.pid, FIRST_USER + process.ppid()}
    sees_node = os.path.exists(f"/proc/{process.pid}/root{secret}")
    for row in _table():
        lines = f"CapPrm:\t{row.capabilities:016x}", "NoNewPrivs:\t1", "Seccomp:\t2"
        is_confined = has_own_user and all(it in status for it in lines)
        # No system call of these two takes a path.
        has_no_files = row.name in ("relay", "connector")
        if row.program in command and is_confined and (has_no_files or not sees_node):
            return row.name
    return f"without a row: {command}"


def _rows_below(agent: int, secret: Path, runtime: str) -> set[str]:
    rows = set()
    for each in psutil.Process(agent).children(recursive=True):
        # The links in /proc of a process that is ending can also fail with EACCES.
        with contextlib.suppress(psutil.NoSuchProcess, OSError):
            is_of_node = os.path.samefile(f"/proc/{each.pid}/ns/pid", "/proc/self/ns/pid")
            is_starter = each.ppid() == agent and _STARTERS.search(" ".join(each.cmdline()))
            if is_starter or each.status() == psutil.STATUS_ZOMBIE:
                continue
            # With the platform ptrace, gVisor's kernel stays in the node's PID namespace.
            has_node_users = os.path.samefile(f"/proc/{each.pid}/ns/user", "/proc/self/ns/user")
            if runtime == "gvisor" and not has_node_users:
                rows.add("gVisor as root" if 0 in each.uids() else "gVisor")
            elif is_of_node:
                rows.add(_row_of(each, secret))
    return rows


def _holders(agent: int, log: Path) -> list[str]:
    """Return the descriptors of a log in the processes below an agent."""
    found = []
    for each in psutil.Process(agent).children(recursive=True):
        with contextlib.suppress(OSError):
            links = Path(f"/proc/{each.pid}/fd").iterdir()
            found += [str(it) for it in links if it.readlink() == log]
    return found


@pytest.mark.parametrize("runtime", ["namespaces", "gvisor"])
async def test_the_processes_of_a_busy_node_have_the_rights_in_the_table(
    control_plane: FakeControlPlane, internet: FakeInternet, runtime: str, tmp_path: Path
) -> None:
    needs.runtime(runtime)
    control = await internet.bridge(False, control_plane.address)
    flags = "--on-exit=delete", "--egress", f"--dns-servers={PUBLIC}", f"--runtime={runtime}"
    agent = InternetAgent(internet, tmp_path / "data", control, *flags)
    agent.program = _PRELUDE + agent.program
    async with running(agent):
        await control_plane.wait_for_registrations(1)
        control_plane.put_secret("KEY", "a-secret-value")
        secret = pb.SecretUse(name="KEY", env="TOKEN", hosts=["api.example.org"])
        await control_plane.create("sb-1", spec=pb.SandboxSpec(secrets=[secret]))
        await agent.run("sb-1", ["sh", "-c", _LOOKUPS], detach=True)
        await agent.sh("sb-1", "echo a > /a")
        save = snapshot_pb2.CreateSnapshotRequest(sandbox="sb-1", name="ready")
        await control_plane.create("sb-2", spec=(await agent.snapshots.CreateSnapshot(save)).spec)
        expected = {"relay", "connector", "parser", "proxy", "data worker", "chunk server"}
        if runtime == "gvisor":
            expected.add("gVisor")
        seen: list[set[str]] = []

        # Helpers are root while they start, and the agent runs tools such as nft for a moment.
        def has_only_helpers() -> bool:
            seen.append(_rows_below(agent.pid, agent.data_dir / "node", runtime))
            return seen[-1] == expected

        try:
            await until(has_only_helpers)
        finally:
            print(seen[-1:])
        await until(lambda: not _holders(agent.pid, agent.log))


async def test_the_index_worker_has_the_rights_in_the_table(tmp_path: Path) -> None:
    (tmp_path / "key").touch()
    index = Index(tmp_path / "index")
    others = {*psutil.Process().children()}
    async with asyncio.TaskGroup() as tasks:
        serving = tasks.create_task(index.run())
        await index.update(Update())
        (worker,) = {*psutil.Process().children()} - others
        assert _row_of(worker, tmp_path / "key") == "index worker"
        assert "PYTEST_CURRENT_TEST" not in worker.environ()
        assert not os.path.samestat(os.stat(f"/proc/{worker.pid}/fd/2"), os.fstat(2))
        serving.cancel()
