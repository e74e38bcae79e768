"""The cluster that the tests of one pytest process share. Each test has its own project there.

    async def test_a_sandbox_has_its_name(prism: AsyncPrism, project: Project) -> None:
        sandbox = await prism.create("busybox:1", name="web")
        assert project.run("exec web hostname").strip() == sandbox.name

`tests/integration/conftest.py` has the fixtures. A test need not clean up. It starts its own
`Cluster` if it kills a daemon, needs flags, creates a token, or counts what a whole node does.
"""

import asyncio
import itertools
import shlex
import shutil
import subprocess
import sys
import time
from collections.abc import Callable, Iterator
from contextlib import AsyncExitStack, ExitStack, contextmanager, suppress
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from prism.node.v1 import node_pb2

from prism_client import AsyncPrism, Prism
from prism_contract.rpc.status import RemoteError
from tests.rigs.cluster import Cluster
from tests.rigs.gateway import GatewayClient, run_gateway
from tests.rigs.image_builder import busybox_image
from tests.rigs.programs import run_prismctl
from tests.rigs.waiting import WAIT_S, wait_for

#: The names of the nodes. Each has the label n=NAME.
NODES: Final = ("one", "two")
#: An image that all projects have.
BUSYBOX: Final = "busybox:1"
#: A gateway works in this project, because the cluster has no tokens that could name another one.
DEFAULT: Final = "default"
#: How much of the end of each log a failure shows.
_LOG_SHOWN_MAX: Final = 8000
#: Idle daemons use a twentieth of a core. After this time, that has cost half as much as a start.
_IDLE_MAX_S: Final = 30.0
#: The largest page that the API allows.
_PAGE_SIZE: Final = 1000


@dataclass(frozen=True)
class Project:
    """A project, and the ways to work in it."""

    cluster: Cluster
    name: str

    @property
    def api(self) -> str:
        """The address of the control node."""
        return self.cluster.control.api

    @property
    def variables(self) -> dict[str, str]:
        """The environment variables with which a program works in this project."""
        return {"PRISM_API": self.api, "PRISM_PROJECT": self.name}

    def client(self) -> AsyncPrism:
        """Return a new client, which the caller must close."""
        return AsyncPrism(self.api, project=self.name, request_timeout=WAIT_S)

    def blocking_client(self) -> Prism:
        """Like `client`, for code without an event loop."""
        return Prism(self.api, project=self.name, request_timeout=WAIT_S)

    def call(self, method: str, /, **fields: Any) -> Any:
        """Call a method of the API, as `ControlNode.call` does."""
        return self.cluster.control.call(method, (("prism-project", self.name),), **fields)

    def prismctl(self, *arguments: str, **options: Any) -> subprocess.CompletedProcess[str]:
        """Run `prismctl`, as `run_prismctl` does."""
        __tracebackhide__ = True
        return run_prismctl(*arguments, **options, **self.variables)

    def run(self, line: str, status: int = 0) -> str:
        """Run `prismctl LINE`, which must end with this status. Return its output and errors."""
        __tracebackhide__ = True
        done = self.prismctl(*shlex.split(line), status=status)
        return done.stdout + done.stderr

    @contextmanager
    def cordoned(self, *nodes: str) -> Iterator[None]:
        """Let no new sandbox start on these nodes during the block."""
        with ExitStack() as stack:
            for node in nodes:
                self.call("CordonNode", node=node)
                stack.callback(self.call, "UncordonNode", node=node)
            yield

    def clear(self) -> None:
        """Delete all sandboxes, snapshots, volumes, secrets and images of the project."""

        def has_no_sandboxes() -> bool:
            found = self.call("ListSandboxes", page_size=_PAGE_SIZE).sandboxes
            for each in found:
                self._delete("DeleteSandbox", sandbox=each.id, force=True, wait=True)
            return not found

        wait_for(f"the project {self.name} has no sandboxes", has_no_sandboxes)
        for each in self.call("ListSnapshots", page_size=_PAGE_SIZE).snapshots:
            self._delete("DeleteSnapshot", name=each.name)
        for each in self.call("ListVolumes", page_size=_PAGE_SIZE).volumes:
            self._delete("DeleteVolume", name=each.name)
        for each in self.call("ListSecrets").secrets:
            self._delete("DeleteSecret", name=each.name)
        for image in self.call("ListImages", page_size=_PAGE_SIZE).images:
            for reference in {*image.references} - {*image.shared_references}:
                self._delete("DeleteImage", image=reference)

    def _delete(self, method: str, /, **fields: Any) -> None:
        try:
            self.call(method, **fields)
        except RemoteError as error:
            if not error.reason.endswith("NOT_FOUND"):  # a time to live can end at any moment
                raise


class SharedDaemons:
    """One control node, the agents of `NODES`, and a gateway when a test first asks for it.

    The end of each project checks the daemons. If they are broken, the test that had the project
    fails, and the next test gets new daemons.

    Args:
        make_directory: Returns a new directory for data and logs.
    """

    def __init__(self, make_directory: Callable[[], Path]) -> None:
        self._make_directory = make_directory
        #: Each test has another event loop. This one runs only to start and to stop the agents.
        self._runner = asyncio.Runner(loop_factory=asyncio.new_event_loop)
        self._stack = AsyncExitStack()
        self._cluster: Cluster | None = None
        self._gateway: GatewayClient | None = None
        self._numbers = itertools.count(1)
        self._open_projects = 0
        #: When the last project has ended.
        self._used_s = 0.0
        #: By log: how many bytes have been checked.
        self._checked_bytes: dict[Path, int] = {}

    @property
    def cluster(self) -> Cluster:
        """The cluster, which starts at the first use. Its `prism` and its stubs are not usable."""
        if self._cluster is None:
            self._cluster = self._runner.run(self._start())
        return self._cluster

    @property
    def gateway(self) -> GatewayClient:
        """A new client of the gateway. It works in the project `DEFAULT`."""
        if self._gateway is None:
            log = self.cluster.directory / "gateway.log"
            running = run_gateway(self.cluster.api, f"--log-file={log}")
            self._gateway = self._stack.enter_context(running)
            self._checked_bytes[log] = 0
        client = GatewayClient(self._gateway.address)
        client.pid = self._gateway.pid
        return client

    def audit_log(self, daemon: str) -> Path:
        """Return the audit log of "control" or of a node."""
        return self.cluster.directory / f"{daemon}.audit"

    @contextmanager
    def project(self, name: str = "") -> Iterator[Project]:
        """Yield a new project, or `DEFAULT`. Afterwards, empty it and check the daemons."""
        project = Project(self.cluster, name or f"test-{next(self._numbers)}")
        if name != DEFAULT:
            self.cluster.control.call("CreateProject", name=project.name)
        self._open_projects += 1
        try:
            yield project
        finally:
            self._open_projects -= 1
            self._used_s = time.monotonic()
            if project.cluster is self._cluster:  # otherwise another project has found it broken
                self._end(project)

    def stop_if_idle(self) -> None:
        """Stop the daemons if no test has used them for a while. The next project starts others."""
        if not self._open_projects and time.monotonic() - self._used_s > _IDLE_MAX_S:
            self._stop()

    def close(self) -> None:
        """Stop the daemons."""
        with self._runner:
            self._stop()

    async def _start(self) -> Cluster:
        directory = self._make_directory()
        # A second replica of each snapshot and step would cost much CPU time.
        flags = ("--copies=1", f"--audit-log={directory}/control.audit")
        async with AsyncExitStack() as stack:
            cluster = await stack.enter_async_context(Cluster(directory, 1, *flags))
            for name in NODES:
                audit = f"--audit-log={directory}/{name}.audit"
                await cluster.add_agents("--on-exit=delete", audit, names=[name])
            layout = busybox_image(directory / "busybox")
            archive = shutil.make_archive(str(layout), "tar", layout)
            cluster.run(f"image import {archive} {BUSYBOX} --shared")
            self._stack = stack.pop_all()
        logs = (cluster.control.log_file, *(each.log for each in cluster.agents.values()))
        self._checked_bytes = dict.fromkeys(logs, 0)
        return cluster

    def _stop(self) -> None:
        self._cluster = None
        self._gateway = None
        self._runner.run(self._stack.aclose())

    def _end(self, project: Project) -> None:
        try:
            self._check_daemons(project.cluster)
            project.clear()
            if project.name != DEFAULT:
                project.call("DeleteProject", name=project.name, delete_data=True)
            self._check_logs()
        except BaseException:
            for log in self._checked_bytes:
                text = log.read_text(errors="replace")[-_LOG_SHOWN_MAX:]
                print(f"── {log} ──\n{text}", file=sys.stderr)
            with suppress(AssertionError):  # it would name the same problem again
                self._stop()
            raise

    def _check_daemons(self, cluster: Cluster) -> None:
        assert cluster.control.process is not None, "the shared control node was stopped"
        assert cluster.control.process.poll() is None, "the shared control node has ended"
        for name in NODES:
            assert cluster.agents[name].alive, f"the shared agent {name} has ended"
        if self._gateway is not None:
            assert self._gateway.is_ready(), "the shared gateway does not answer"
        nodes = cluster.control.call("ListNodes").nodes
        usable = [
            it.name for it in nodes if it.state == node_pb2.NODE_STATE_READY and not it.cordoned
        ]
        assert sorted(usable) == [*NODES], f"the nodes of the shared cluster have changed: {nodes}"

    def _check_logs(self) -> None:
        for log, offset in self._checked_bytes.items():
            with log.open("rb") as file:
                file.seek(offset)
                # The last line may be incomplete.
                lines = file.read().rpartition(b"\n")[0]
            self._checked_bytes[log] += len(lines)
            assert b"Traceback" not in lines, f"{log} has a traceback"
