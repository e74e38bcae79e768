"""A new Prism cluster in the namespace of the suite, and the faults that it must survive."""

import json
import os
import signal
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Final

from tests.stores import query

ROOT: Final = Path(__file__).resolve().parents[2]
#: The namespace has no other users of these ports.
API: Final = "127.0.0.1:8008,127.0.0.1:8009,127.0.0.1:8010"
#: How long a killed daemon is away.
_DOWN_S: Final = 2


class Cluster:
    """Three control nodes and some agents, as `make up` starts them."""

    def __init__(self, directory: Path, agents: int) -> None:
        self._directory = directory
        self._settings = {
            "PRISM_RUN_DIR": str(directory),
            "PRISM_AGENTS": str(agents),
            "PRISM_EGRESS": "1",
        }

    def make(self, target: str) -> None:
        """Do what `make up` or `make down` does."""
        command = (sys.executable, "-m", "prism_cli", target)
        subprocess.run(command, env=os.environ | self._settings, stdout=subprocess.PIPE, check=True)

    def prismctl(self, *arguments: str | Path) -> str:
        """Run the command, and return its output."""
        program = Path(sys.executable).with_name("prismctl")
        return subprocess.check_output((program, f"--api={API}", *arguments), text=True)

    def pulled_images(self) -> list[str]:
        """Return the references of the images that came from registries."""
        images = json.loads(self.prismctl("image", "ls", "--output=json"))
        pulled = [each for each in images if not (each["redundancy"] or {}).get("wanted")]
        references = [reference for each in pulled for reference in each["references"]]
        return [each for each in references if not each.startswith("localhost/")]  # of builds

    def kill(self, name: str) -> None:
        """Kill a daemon with SIGKILL, and start it again a moment later, as systemd would."""
        os.kill(json.loads((self._directory / f"{name}.json").read_text())["pid"], signal.SIGKILL)
        time.sleep(_DOWN_S)  # the length of the fault
        self.make("up")

    def cpu_s(self) -> float:
        """Return the CPU time of the daemons, without their sandboxes and other child processes."""
        ticks = 0
        for record in self._directory.glob("*.json"):
            status = Path(f"/proc/{json.loads(record.read_text())['pid']}/stat").read_text()
            ticks += sum(map(int, status.rpartition(")")[2].split()[11:13]))  # utime and stime
        return ticks / os.sysconf("SC_CLK_TCK")

    def snapshot_bytes(self) -> int:
        """Return the space that snapshots take on the disks of the agents."""
        blobs = "SELECT DISTINCT blob FROM refs JOIN records ON record = id WHERE kind = 'snapshot'"
        stores = self._directory.glob("agent*/store")
        paths = "".join(
            f"{it}/chunks/blobs/{blob}\0" for it in stores for (blob,) in query(it, blobs)
        )
        command = "du", "--summarize", "--block-size=1", "--files0-from=-"
        sizes = subprocess.run(command, input=paths, capture_output=True, text=True).stdout
        return sum(int(line.split()[0]) for line in sizes.splitlines())

    def leader(self) -> str:
        """Return the name of the leader; empty if there is none."""
        state = json.loads(self.prismctl("info", "--output=json"))
        names = {each["id"]: each["name"] for each in state["control_nodes"]}
        return str(names.get(state["leader_id"], ""))

    def busiest_agent(self) -> str:
        """Return the name of the agent that has the most sandboxes; empty if none has one."""
        found = json.loads(self.prismctl("ls", "--output=json"))
        nodes = [each["node_name"] for each in found if each["state"] == "READY"]
        return max(nodes, key=nodes.count, default="")


@contextmanager
def cluster(directory: Path, logs: Path, agents: int = 1) -> Iterator[Cluster]:
    """Run a cluster with empty caches in a new directory, and keep its logs in another one."""
    started = Cluster(directory, agents)
    try:
        started.make("up")
        yield started
    finally:
        for log in directory.glob("*.log"):
            (logs / log.name).write_bytes(log.read_bytes())
        started.make("down")
