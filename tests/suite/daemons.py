"""The daemons of Prism in the namespace of the suite, their faults, and what they use."""

import json
import os
import time
from pathlib import Path
from typing import Final

from tests.rigs.prismctl_up import LocalDaemons
from tests.rigs.programs import run_program
from tests.rigs.stores import query

#: How long a killed daemon is away.
_DOWN_S: Final = 2


class SuiteDaemons(LocalDaemons):
    """What `make up` starts, with empty caches. The namespace has no other users of its ports.

    Args:
        directory: A new one.
        logs: The directory that keeps the logs.
        agents: The number of agents.
    """

    def __init__(self, directory: Path, logs: Path, agents: int = 1) -> None:
        super().__init__(directory, agents, has_usual_ports=True, logs=logs, PRISM_EGRESS="1")

    def pulled_images(self) -> list[str]:
        """Return the references of the images that came from registries."""
        images = json.loads(self.prismctl("image", "ls", "--output=json"))
        pulled = [each for each in images if not (each["redundancy"] or {}).get("wanted")]
        references = [reference for each in pulled for reference in each["references"]]
        return [each for each in references if not each.startswith("localhost/")]  # of builds

    def kill(self, name: str) -> None:
        """Kill a daemon with SIGKILL, and start it again a moment later, as systemd would."""
        self.end(name)
        time.sleep(_DOWN_S)  # the length of the fault
        self.up()

    def cpu_s(self) -> float:
        """Return the CPU time of the daemons, without their sandboxes and other child processes."""
        ticks = 0
        for record in self.directory.glob("*.json"):
            status = Path(f"/proc/{json.loads(record.read_text())['pid']}/stat").read_text()
            ticks += sum(map(int, status.rpartition(")")[2].split()[11:13]))  # utime and stime
        return ticks / os.sysconf("SC_CLK_TCK")

    def snapshot_bytes(self) -> int:
        """Return the space that snapshots take on the disks of the agents."""
        blobs = "SELECT DISTINCT blob FROM refs JOIN records ON record = id WHERE kind = 'snapshot'"
        stores = self.directory.glob("agent*/store")
        paths = "".join(
            f"{it}/chunks/blobs/{blob}\0" for it in stores for (blob,) in query(it, blobs)
        )
        command = "du", "--summarize", "--block-size=1", "--files0-from=-"
        sizes = run_program(*command, text=paths, status=None).stdout  # a blob may be gone
        return sum(int(line.split()[0]) for line in sizes.splitlines())

    def busiest_agent(self) -> str:
        """Return the name of the agent that has the most sandboxes; empty if none has one."""
        found = json.loads(self.prismctl("ls", "--output=json"))
        nodes = [each["node_name"] for each in found if each["state"] == "READY"]
        return max(nodes, key=nodes.count, default="")
