"""Runs `prismctl up`, for tests of that command and for programs that need what a user gets.

All other tests use `cluster.Cluster`, which is quicker.
"""

import contextlib
import json
import os
import shutil
import signal
import subprocess
from collections.abc import Sequence
from pathlib import Path
from typing import Final, Self

from tests.rigs.ports import free_port_base
from tests.rigs.programs import ROOT, run_program
from tests.rigs.waiting import wait_for

#: The virtual environment of this checkout.
CHECKOUT: Final = ROOT / ".venv"
#: The control nodes of a cluster that has the usual ports.
USUAL_API: Final = "127.0.0.1:8008,127.0.0.1:8009,127.0.0.1:8010"


class LocalDaemons:
    """Three control nodes, agents and a gateway. A `with` block runs `up`, and at its end `down`.

    Args:
        directory: For their data and logs. `down` removes it.
        agents: The number of agents.
        has_usual_ports: Only for a network namespace of its own. By default, they get free ports.
        prefix: A command that starts each prismctl, such as `nsenter …`.
        logs: A directory in which `down` keeps the logs.
        variables: Further environment variables, such as PRISM_EGRESS="1".

    Attributes:
        installation: The virtual environment whose prismctl runs.
        base: The first of the free ports.
        api: The addresses of all control nodes, with commas between them.
        output: What the last `up` has printed.
    """

    def __init__(
        self,
        directory: Path,
        agents: int = 1,
        *,
        has_usual_ports: bool = False,
        prefix: Sequence[str] = (),
        logs: Path | None = None,
        **variables: str,
    ) -> None:
        self.directory = directory
        self.installation = CHECKOUT
        self.variables = {"PRISM_RUN_DIR": str(directory), "PRISM_AGENTS": str(agents), **variables}
        self.api = USUAL_API
        self.output = ""
        self._prefix = prefix
        self._logs = logs
        if not has_usual_ports:
            self.base = free_port_base()
            self.variables["PRISM_PORT_BASE"] = str(self.base)
            self.api = ",".join(f"127.0.0.1:{self.base + 10 + number}" for number in range(3))

    def __enter__(self) -> Self:
        with contextlib.ExitStack() as stack:
            stack.callback(self.down)
            self.up()
            stack.pop_all()
        return self

    def __exit__(self, *_: object) -> None:
        self.down()

    @property
    def gateway(self) -> str:
        """The address of the gateway, if the daemons have free ports."""
        return f"127.0.0.1:{self.base + 50}"

    @property
    def argv(self) -> tuple[str | Path, ...]:
        """The command that starts prismctl."""
        return (*self._prefix, self.installation / "bin/prismctl")

    @property
    def environment(self) -> dict[str, str]:
        """The environment of prismctl. It names no address."""
        own = ("PRISM_API", "PRISM_PORT_BASE")
        return {it: text for it, text in os.environ.items() if it not in own} | self.variables

    def run(
        self, *words: str | Path, status: int = 0, **changes: str
    ) -> subprocess.CompletedProcess[str]:
        """Run prismctl with changed variables. It must end with this status."""
        __tracebackhide__ = True
        return run_program(*self.argv, *words, env=self.environment | changes, status=status)

    def prismctl(self, *words: str | Path) -> str:
        """Run a command of prismctl that calls these control nodes, and return its output."""
        __tracebackhide__ = True
        return self.run(*words, PRISM_API=self.api).stdout

    def up(self, **changes: str) -> str:
        """Start the daemons that do not run, and return the output."""
        self.output = self.run("up", **changes).stdout
        return self.output

    def down(self) -> None:
        """End all daemons, and remove their data."""
        if self._logs:
            for log in self.directory.glob("*.log"):
                shutil.copy(log, self._logs)
        # In release 0.1.0, `down` has no such flag, and always deletes.
        has_flag = self.installation == CHECKOUT or "--delete-data" in self.run("down", "-h").stdout
        self.run("down", *["--delete-data"] * has_flag)

    def pid(self, name: str) -> int:
        """Return the process id of a daemon, such as control1, agent1 or gateway."""
        return int(json.loads((self.directory / f"{name}.json").read_text())["pid"])

    def end(self, name: str, number: int = signal.SIGKILL) -> None:
        """Send a signal to a daemon, and wait until `up` can see that it has ended."""
        status = Path(f"/proc/{self.pid(name)}/stat")
        os.kill(self.pid(name), number)
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            wait_for(f"the end of {name}", lambda: status.read_text().rpartition(")")[2][1] == "Z")

    def leader(self) -> str:
        """Return the name of the leader; empty if there is none."""
        state = json.loads(self.prismctl("info", "--output=json"))
        names = {each["id"]: each["name"] for each in state["control_nodes"]}
        return str(names.get(state["leader_id"], ""))
