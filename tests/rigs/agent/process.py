"""A real prism-agent process, and the calls that tests make to it."""

import asyncio
import contextlib
import copy
import json
import os
import re
import signal
import subprocess
import sys
import urllib.request
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

import grpc
import grpc.aio
from prism.agent.v1 import agent_pb2_grpc
from prism.image.v1 import image_pb2_grpc
from prism.node.v1 import node_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2, files_pb2_grpc, snapshot_pb2_grpc

from prism_agent.guest.supervisor.processes import find_supervisors
from prism_agent.linux import cgroup_discovery
from prism_agent.linux.cgroup_mounts import read_mounts
from prism_agent.linux.cgroups import Cgroups
from prism_agent.linux.mounts import mount_points_below
from prism_agent.linux.user_namespace import has_root
from prism_agent.node.purge import purge
from prism_agent.runtime.namespaces.preallocated import CGROUP_PREFIX
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.storage.journal import Journal
from prism_agent.storage.record import Record
from prism_contract.rpc.call_end import CallEnd
from prism_contract.rpc.channels import open_channel
from tests.rigs import forks
from tests.rigs.hosts import Host
from tests.rigs.programs import ROOT, checked

#: Descriptors that an agent may open during a test, to prepare the next sandboxes: for launchers,
#: supervisors and disks. A test that looks for a leak needs more calls than this.
SPARE_FDS = 12
MAIN = "from prism_agent.main import main; main()"
#: `make vm ACCELERATOR=kvm` sets the variable. A test of KVM that does not work takes long.
VM_ACCELERATOR = "kvm" if os.environ.get("PRISM_TEST_VM") == "kvm" else "emulation"


@dataclass
class Result:
    """The output and the exit status of an exec, as far as they have been received."""

    exec_id: str = ""
    pieces: dict[int, list[bytes]] = field(default_factory=dict)
    exit: sandbox_pb2.ExecExit | None = None
    #: `exit` does not have it, because it differs from run to run.
    usage: sandbox_pb2.ExecUsage = field(default_factory=sandbox_pb2.ExecUsage)
    sequences: list[int] = field(default_factory=list)

    def add(self, response: sandbox_pb2.ExecResponse) -> None:
        kind = response.WhichOneof("response")
        if kind == "started":
            self.exec_id = response.started.exec_id
        elif kind == "output":
            self.sequences.append(response.output.sequence)
            self.pieces.setdefault(response.output.stream, []).append(response.output.data)
        else:
            self.exit = response.exit
            self.usage = copy.copy(response.exit.usage)
            self.exit.ClearField("usage")

    @property
    def stdout(self) -> bytes:
        return b"".join(self.pieces.get(sandbox_pb2.OUTPUT_STREAM_STDOUT, ()))

    @property
    def stderr(self) -> bytes:
        return b"".join(self.pieces.get(sandbox_pb2.OUTPUT_STREAM_STDERR, ()))

    @property
    def code(self) -> int:
        assert self.exit is not None
        return self.exit.exit_code


class AgentProcess:
    """An agent that can be killed and started again on the same data directory.

    Args:
        data_dir: The agent's data directory. Its log is beside it, in `data_dir.log`.
        control: Address of the control plane; "" for none.
        flags: Further flags of prism-agent.
        prefix: A command that starts the agent, such as `nsenter …`.
        python: The command that runs Python.
    """

    #: Its own host. Only an agent that was given to `move_to` has one.
    host: Host

    def __init__(
        self,
        data_dir: Path,
        control: str,
        *flags: str,
        prefix: tuple[str, ...] = (),
        python: tuple[str, ...] = (sys.executable,),
    ) -> None:
        self.data_dir = data_dir
        self._prefix = (*prefix, *python)
        #: The Python program to run. Tests replace it, to make the agent fail at a certain point.
        self.program = MAIN
        #: The file of a network namespace in which the agent runs.
        self.network = ""
        #: Further environment variables.
        self.variables: dict[str, str] = {}
        #: Whether it has served, and neither `end` nor `kill` has been called since.
        self.must_run = False
        self._control = control
        self.flags = flags
        self._process: forks.Process | None = None
        self._channel: grpc.aio.Channel | None = None
        self.address = ""
        self.log = data_dir.with_suffix(".log")
        self._log_offset = 0

    @property
    def name(self) -> str:
        """The name of its node."""
        given = [it.removeprefix("--name=") for it in self.flags if it.startswith("--name=")]
        return given[-1] if given else "test-node"

    def move_to(self, host: Host) -> None:
        """Use the network of a host, and the usual ports there."""
        self.host = host
        self.network = host.network
        self.flags += (f"--listen={host.address}:7117", f"--metrics={host.address}:9421")

    async def start(self) -> None:
        """Start the agent and wait until it serves."""
        await self.spawn()
        await self.serving()

    async def spawn(self) -> None:
        """Start the agent without waiting."""
        # Swap space would belong to the whole machine. By default, the number of sandboxes that
        # fit would depend on its free disk space.
        settings = {"PRISM_ZRAM": "false", "PRISM_DISK": "4096Gi"}
        environment = {**os.environ, **settings, "PYTHONPATH": f"{ROOT}:{ROOT / 'proto'}"}
        environment |= self.variables
        if "--egress" in self.flags:  # sandboxes must not use the proxy of the real machine
            for name in ("HTTP_PROXY", "HTTPS_PROXY", "http_proxy", "https_proxy"):
                environment.pop(name, None)
        if any(each == "--runtime=vm" or each.startswith("--vm-") for each in self.flags):
            environment["PRISM_VM_ACCELERATOR"] = VM_ACCELERATOR
        arguments = [
            "-c",
            self.program,
            f"--data-dir={self.data_dir}",
            "--name=test-node",
            "--listen=127.0.0.1:0",
            "--metrics=127.0.0.1:0",
            *([f"--control={self._control}"] if self._control else []),
            *self.flags,
        ]
        with self.log.open("ab") as log:
            self._log_offset = log.tell()
            if self._prefix == (sys.executable,):
                self._process = forks.start(
                    "prism-agent", arguments, environment, log, network=self.network
                )
            else:
                enter = ["nsenter", f"--net={self.network}", "--"] if self.network else []
                command = [*enter, *self._prefix, *arguments]
                self._process = subprocess.Popen(command, stderr=log, env=environment)  # noqa: ASYNC220

    async def serving(self) -> None:
        """Wait until an agent that `spawn` has started serves."""
        self.address = await self._read_address(self._log_offset)
        if self._channel is not None:
            await self._channel.close()
        self._channel = open_channel(self.address)
        self.must_run = True

    async def _read_address(self, offset: int) -> str:
        def find() -> re.Match[str] | None:
            return re.search(r"serving .*listen=(\S+)", self.log.read_bytes()[offset:].decode())

        async with asyncio.timeout(60):
            while self.alive and not find():  # noqa: ASYNC110
                await asyncio.sleep(0.01)
        found = find()
        assert found, f"the agent did not start: {self.log.read_bytes()[offset:].decode()}"
        return found[1]

    @property
    def node_id(self) -> str:
        """The node's id, which is part of the names of this agent's processes and cgroups."""
        return str(json.loads((self.data_dir / "node").read_text())["node_id"])

    def records(self) -> dict[str, Record]:
        """Return the journal's record of each sandbox."""
        journal = Journal(self.data_dir / "sandboxes")
        try:
            return journal.load()[0]
        finally:
            journal.close()

    def traces(self, sandbox_id: str) -> RuntimeState:
        """Return what the runtime has noted about a sandbox."""
        return RuntimeState(self.records()[sandbox_id])

    def open_cgroups(self) -> Cgroups:
        """Return the cgroups of the running agent, which may be in a scope of systemd."""
        own = Path(f"/proc/{self.pid}/cgroup").read_text()
        mounts = read_mounts(Path("/proc/self/mountinfo").read_text(), own)
        groups, problem = cgroup_discovery.find(mounts, self.node_id)
        assert groups is not None, problem
        return groups

    def cgroups(self, sandbox_id: str) -> list[str]:
        """Return the agent's cgroups, in all hierarchies, that belong to no other sandbox.

        Each item is the path and the pids in it, separated by spaces. The empty cgroup that the
        agent keeps for the next start is left out.
        """
        others = {
            RuntimeState(each).cgroup for name, each in self.records().items() if name != sandbox_id
        }
        found = []
        empty = set()
        for directory, names, _ in os.walk("/sys/fs/cgroup"):
            if not directory.endswith(f"/prism/{self.node_id}"):
                continue
            for name in set(names) - others:
                with contextlib.suppress(OSError):  # removed meanwhile
                    pids = Path(directory, name, "cgroup.procs").read_text().split()
                    found.append(" ".join((f"{directory}/{name}", *pids)))
                    if not pids and name.startswith(CGROUP_PREFIX):
                        empty.add(name)
        if len(empty) == 1:
            found = [each for each in found if not each.endswith(f"/{next(iter(empty))}")]
        return found

    def supervised(self, sandbox_id: str) -> list[int]:
        """Return the pids of a sandbox's supervisor."""
        tag = f"{self.node_id}/{sandbox_id}"
        return [pid for pid, its in find_supervisors(tag) if its == tag]

    @property
    def pid(self) -> int:
        assert self._process is not None
        return self._process.pid

    @property
    def alive(self) -> bool:
        """Whether the process runs."""
        return self._process is not None and self._process.poll() is None

    async def wait(self) -> int:
        """Wait until the agent ends by itself; return its exit status."""
        assert self._process is not None
        while (status := self._process.poll()) is None:  # noqa: ASYNC110
            await asyncio.sleep(0.01)
        return status

    async def end(self, number: int = signal.SIGTERM) -> int:
        """Send a signal if the agent runs; wait for its end and return its exit status."""
        self.must_run = False
        if self._channel is not None:
            await self._channel.close()
            self._channel = None
        assert self._process is not None
        self._process.send_signal(number)
        try:
            async with asyncio.timeout(60):
                return await self.wait()
        except TimeoutError:
            if number != signal.SIGKILL:
                await self.clear()  # a hanging agent would slow down all later tests
            raise

    async def kill(self) -> None:
        """Kill the agent but keep the channel open, so that running calls fail as for a client."""
        assert self._process is not None
        self.must_run = False
        self._process.kill()
        await self.wait()

    async def clear(self) -> None:
        """Kill the agent if it runs, and remove all that it has left on the host."""
        await self.end(signal.SIGKILL)
        if has_root():
            await purge(self.data_dir)
            return
        # Only a process in the agent's user namespace has the rights.
        arguments = ["-c", MAIN, f"--data-dir={self.data_dir}", "--purge"]
        checked(await asyncio.to_thread(forks.run, "prism-agent", arguments, os.environ))

    @property
    def stub(self) -> agent_pb2_grpc.AgentServiceStub:
        assert self._channel is not None
        return agent_pb2_grpc.AgentServiceStub(self._channel)

    @property
    def node(self) -> node_pb2_grpc.NodeServiceStub:
        assert self._channel is not None
        return node_pb2_grpc.NodeServiceStub(self._channel)

    @property
    def snapshots(self) -> snapshot_pb2_grpc.SnapshotServiceStub:
        assert self._channel is not None
        return snapshot_pb2_grpc.SnapshotServiceStub(self._channel)

    async def changed_paths(self, sandbox: str) -> list[str]:
        """Return the paths that a sandbox has added, changed or removed since its start."""
        assert self._channel is not None
        stub = files_pb2_grpc.SnapshotFileServiceStub(self._channel)
        call = stub.ListChanges(files_pb2.ListChangesRequest(sandbox=sandbox), timeout=60)
        return [each.path async for response in call for each in response.changes]

    @property
    def images(self) -> image_pb2_grpc.ImageServiceStub:
        assert self._channel is not None
        return image_pb2_grpc.ImageServiceStub(self._channel)

    # ── execs ──

    def start_exec(self, sandbox_id: str, argv: list[str], **fields: Any) -> "ExecCall":
        """Start an exec and return the call. `fields` are those of ExecStart, and `timeout_s`."""
        timeout_s = fields.pop("timeout_s", None)
        start = sandbox_pb2.ExecStart(sandbox=sandbox_id, argv=argv, **fields)
        if timeout_s:
            start.timeout.FromNanoseconds(int(timeout_s * 1e9))
        return ExecCall(self.stub.Exec(), sandbox_pb2.ExecRequest(start=start))

    async def run(
        self, sandbox_id: str, argv: list[str], stdin: bytes | None = None, **fields: Any
    ) -> Result:
        """Run a command and wait for its end."""
        call = self.start_exec(sandbox_id, argv, stdin=stdin is not None, **fields)
        if stdin is not None:
            await call.send(stdin=stdin)
            await call.send(stdin_eof={})
        return await call.result()

    async def sh(self, sandbox_id: str, script: str, **fields: Any) -> str:
        """Run a shell script; return its output and then its errors, without outer white space."""
        result = await self.run(sandbox_id, ["sh", "-c", script], **fields)
        return (result.stdout + result.stderr).decode().strip()

    async def python(self, sandbox_id: str, program: str, **fields: Any) -> Result:
        """Run a Python program and wait for its end."""
        return await self.run(sandbox_id, ["python3", "-c", program], **fields)

    def attach(self, sandbox_id: str, exec_id: str, after_sequence: int = 0) -> "ExecCall":
        """Attach to an exec; return the call."""
        start = sandbox_pb2.AttachStart(
            sandbox=sandbox_id, exec_id=exec_id, after_sequence=after_sequence
        )
        return ExecCall(self.stub.AttachExec(), sandbox_pb2.AttachExecRequest(start=start))


class ExecCall:
    """A running Exec or AttachExec call.

    `so_far` is what has been received.
    """

    def __init__(self, call: Any, first: Any) -> None:
        self._call = call
        self._end = CallEnd(call)
        self._first: Any = first
        self._request_type = type(first)
        self.so_far = Result()

    async def _begin(self) -> None:
        first = self._first
        self._first = None
        if first is not None:
            await self._call.write(first)

    async def send(self, **fields: Any) -> None:
        await self._begin()
        await self._call.write(self._request_type(**fields))

    async def __aiter__(self) -> AsyncIterator[sandbox_pb2.ExecResponse]:
        await self._begin()
        while (response := await self._call.read()) is not grpc.aio.EOF:
            self.so_far.add(response)
            yield response
        if (error := await self._end.error()) is not None:
            raise error

    async def result(self) -> Result:
        async for _ in self:
            pass
        return self.so_far

    async def read_until(self, text: bytes) -> Result:
        """Read until standard output contains `text`; return all that was received."""
        await self._begin()
        while text not in self.so_far.stdout:
            response = await self._call.read()
            if response is grpc.aio.EOF:
                raise AssertionError(f"ended without {text!r}: {self.so_far}")
            self.so_far.add(response)
        return self.so_far

    def cancel(self) -> None:
        self._call.cancel()


@asynccontextmanager
async def running(process: AgentProcess) -> AsyncIterator[AgentProcess]:
    """Run an agent for the block, end it with SIGTERM, and check that it logged no traceback.

    With --on-exit=delete it must leave no mounts. Without it, or if the test has killed it, its
    sandboxes are removed here.
    """
    await process.start()
    try:
        yield process
    finally:
        was_killed = await process.end() == -signal.SIGKILL
        if was_killed or "--on-exit=delete" not in process.flags:
            await process.clear()
    assert "Traceback" not in process.log.read_text()
    if "--on-exit=delete" in process.flags:
        assert mount_points_below(process.data_dir) == []


def received_bytes(agent: AgentProcess, source: str) -> float:
    """Return what an agent has fetched from one kind of source."""
    address = re.findall(r"metrics\W+([\d.:]+)", agent.log.read_text())[-1]
    with urllib.request.urlopen(f"http://{address}/metrics", timeout=10) as answer:
        name = f'prism_agent_data_received_bytes_total{{source="{source}"}}'
        return float(re.findall(rf"{re.escape(name)} (\S+)", answer.read().decode())[0])
