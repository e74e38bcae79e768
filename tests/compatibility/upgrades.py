"""A cluster of one control node and one node, which begins with the code of an earlier commit."""

import asyncio
import contextlib
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Final

from prism_client import Prism
from tests.compatibility import write_data
from tests.compatibility.releases import Release
from tests.rigs.agent.process import AgentProcess
from tests.rigs.control_node import OWN_TLS, ControlNode
from tests.rigs.ports import free_port
from tests.rigs.programs import ROOT, environment, run_program
from tests.rigs.waiting import WAIT_S

#: Runs prismd with the longest lease, so that sandboxes outlast a restart on a busy machine.
_PRISMD: Final = """
from functools import partial
from prism_control.scheduler import liveness
liveness.LivenessConfig = partial(liveness.LivenessConfig, lease_ms_min=60_000)
from prism_control.main import main; main()
"""
#: Only against a hang.
_WRITE_TIMEOUT_S: Final = 240
_LOG_SHOWN_MAX: Final = 6000


class OldCluster:
    """Starts the daemons of an earlier commit or of today, always on the same data.

    Args:
        directory: For data and logs.
        old: The earlier commit.
        runner: Runs the coroutines of agents.
        flags: Further flags of prismd.
    """

    def __init__(self, directory: Path, old: Release, runner: asyncio.Runner, *flags: str) -> None:
        self.directory = directory
        self.control = ControlNode(directory / "n1", "n1", (OWN_TLS, "--copies=1", *flags))
        self.control.program = ("-c", _PRISMD)
        self.agents: dict[str, AgentProcess] = {}
        self._old = old
        self._runner = runner

    def start_control(self, *flags: str, is_old: bool = False) -> None:
        """Stop the control node if it runs, and start it."""
        control = self.control
        if control.process is not None:
            assert control.stop() == 0
        control.code = self._old.root if is_old else ROOT
        if is_old:
            command = [*control.program, *control.address_flags, *control.flags, *flags]
            with control.log_file.open("ab") as log:
                control.process = subprocess.Popen(
                    [self._old.program("python"), *command, "--bootstrap"],
                    env=environment(self._old.root),
                    cwd=self.directory,
                    stdin=subprocess.DEVNULL,
                    stdout=log,
                    stderr=log,
                )
        else:
            control.start(*flags)
        control.wait_readyz(200, "")

    def start_agent(self, name: str, *flags: str, is_old: bool = False) -> None:
        """Stop the agent with this name if it runs, and start it. A new one joins the cluster."""
        if name in self.agents:
            assert self._runner.run(self.agents[name].end()) == 0
            flags += (f"--listen={self.agents[name].address}",)
        else:
            flags += (f"--listen=127.0.0.1:{free_port()}", *self.control.agent_flags)
        arguments = (self.control.api, f"--name={name}", "--runtime=namespaces", *flags)
        if is_old:
            # Python would find today's code in the working directory of the tests.
            prefix = ("env", f"--chdir={self.directory}", "--unset=PYTHONPATH")
            python = (str(self._old.program("python")),)
            agent = AgentProcess(self.directory / name, *arguments, prefix=prefix, python=python)
        else:
            agent = AgentProcess(self.directory / name, *arguments)
        self.agents[name] = agent
        self._runner.run(agent.start())
        self.control.wait_for_ready_nodes(name)

    @contextlib.contextmanager
    def without_agent(self, name: str) -> Iterator[None]:
        """Stop an agent for the block. Its sandboxes keep running."""
        agent = self.agents[name]
        assert self._runner.run(agent.end()) == 0
        try:
            yield
        finally:
            self._runner.run(agent.start())

    def write(self, part: str) -> None:
        """Run a part of `write_data.py` with the earlier commit."""
        variables = {
            "PRISM_API": self.control.api,
            "PRISM_TOKEN": self.control.token,
            "XDG_CONFIG_HOME": str(self.directory / "config"),
        }
        run_program(
            self._old.program("python"),
            write_data.__file__,
            part,
            cwd=self.directory,
            env=environment(self._old.root) | variables,
            timeout_s=_WRITE_TIMEOUT_S,
        )

    def client(self) -> Prism:
        """Return a client with today's SDK and the token of the operator."""
        return Prism(self.control.api, token=self.control.token, request_timeout=WAIT_S)

    def logs(self) -> list[str]:
        """Return the log of each daemon."""
        agents = (it.log.read_text(errors="replace") for it in self.agents.values())
        return [self.control.log, *agents]


@contextlib.contextmanager
def old_cluster(directory: Path, old: Release, *flags: str) -> Iterator[OldCluster]:
    """Yield a cluster whose daemons the block starts, and remove all that it leaves."""
    with asyncio.Runner() as runner, contextlib.ExitStack() as stack:
        cluster = OldCluster(directory, old, runner, *flags)
        stack.callback(cluster.control.close)
        try:
            yield cluster
        finally:
            for log in cluster.logs():
                print(f"── log ──\n{log[-_LOG_SHOWN_MAX:]}")
            for agent in cluster.agents.values():
                stack.callback(lambda agent=agent: runner.run(agent.clear()))
