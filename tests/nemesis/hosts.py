"""Control nodes, each with its own network namespace and disk, connected by a bridge."""

from __future__ import annotations

import contextlib
import os
import signal
import subprocess
import sys
import time
import urllib.error
import urllib.request
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from tests.integration.harness import environment, wait_for
from tests.nemesis.fault_injector import FaultInjector, build
from tests.nemesis.network import Machine, create_bridge, run

#: The nodes start much faster, if no other programs use the machine.
START_TIMEOUT_S: Final = 90.0
#: Size of each node's disk. A run writes much less.
DISK_BYTES: Final = 256 * 2**20


class Host(Machine):
    """A control node with its own network namespace and disk.

    Attributes:
        flags: Further flags for the next start. They replace those of the same name.
        module: The program that the next start runs.
        log: The file with its output.
    """

    def __init__(self, number: int, directory: Path, library: Path) -> None:
        super().__init__(number)
        self.name = f"n{number}"
        self.api = f"{self.address}:8008"
        self.flags: tuple[str, ...] = ("--insecure",)
        self.module = "prism_control.main"
        self.log = directory / f"{self.name}.log"
        self.disk_bytes = DISK_BYTES
        self._disk = directory / self.name
        self.data = self._disk / "data"
        self._ballast = self._disk / "ballast"
        self.injector = FaultInjector(library, directory / f"{self.name}.faults")
        self._process: subprocess.Popen[bytes] | None = None

    def build(self) -> None:
        """Create the disk, and the namespace with its link to the bridge."""
        self._disk.mkdir()
        size = f"size={self.disk_bytes},mode=700"
        run("mount", "-t", "tmpfs", "-o", size, "prism-nemesis", str(self._disk))
        super().build()

    def remove(self) -> None:
        """Kill the node, and remove its disk and its namespace."""
        self.kill()
        subprocess.run(("umount", str(self._disk)), check=False, capture_output=True)
        super().remove()

    # ── Process ──────────────────────────────────────────────────────────────────────────────

    def start(self, members: Sequence[Host]) -> None:
        """Start the node as one of these members."""
        join = ",".join(f"{member.address}:4200" for member in members)
        argv = (
            "ip",
            "netns",
            "exec",
            self.namespace,
            sys.executable,
            "-m",
            self.module,
            f"--name={self.name}",
            f"--data-dir={self.data}",
            f"--raft={self.address}:4200",
            f"--api={self.api}",
            f"--metrics={self.address}:9420",
            f"--bootstrap-expect={len(members)}",
            f"--join={join}",
            "--agent=false",
            *self.flags,
        )
        with self.log.open("ab") as log:
            self._process = subprocess.Popen(
                argv,
                stdout=log,
                stderr=log,
                stdin=subprocess.DEVNULL,
                env=environment() | self.injector.environment,
            )

    def kill(self) -> None:
        """Kill the node with SIGKILL, and wait for its end."""
        if self._process is not None:
            self._process.kill()
            self._process.wait()
            self._process = None

    def stop(self) -> int:
        """End the node with SIGTERM, and return its exit status."""
        process = self._process
        self._process = None
        assert process is not None
        process.terminate()
        return process.wait(START_TIMEOUT_S)

    def signal(self, number: signal.Signals) -> None:
        """Send a signal to the node.

        `ip netns exec` has replaced itself by the node, so the process id is the node's.
        """
        if self._process is not None:
            self._process.send_signal(number)

    @property
    def pid(self) -> int | None:
        """The id of the process; None after `kill`."""
        return self._process.pid if self._process else None

    @property
    def is_running(self) -> bool:
        """Whether the node's process is running."""
        return self._process is not None and self._process.poll() is None

    @property
    def is_stopped(self) -> bool:
        """Whether the process is stopped by SIGSTOP."""
        if self._process is None:
            return False
        fields = Path(f"/proc/{self._process.pid}/stat").read_text().rpartition(")")[2].split()
        return fields[0] == "T"

    @property
    def leads(self) -> bool:
        """Whether the node is ready, and leads."""
        return self.ready_text().startswith(f"{self.name} leads")

    def ready_text(self) -> str:
        """Return the text of /readyz; empty if the node is not ready."""
        status, text = self.readyz()
        return text if status == 200 else ""

    def readyz(self) -> tuple[int, str]:
        """Return the HTTP status and the text of /readyz. The status is 0 without an answer."""
        try:
            url = f"http://{self.address}:9420/readyz"
            with urllib.request.urlopen(url, timeout=1) as reply:
                return reply.status, str(reply.read().decode())
        except urllib.error.HTTPError as error:
            return error.code, error.read().decode()
        except OSError:
            return 0, ""

    # ── Disk ─────────────────────────────────────────────────────────────────────────────────

    def fill_disk(self, left_bytes: int) -> None:
        """Fill the disk until only `left_bytes` are free."""
        block = bytes(64 * 1024)
        # The node writes too, so the disk may be full earlier.
        with self._ballast.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while self.free_bytes > left_bytes:
                file.write(block)

    def free_disk(self) -> None:
        """Free the space that `fill_disk` has taken."""
        self._ballast.unlink(missing_ok=True)

    @property
    def free_bytes(self) -> int:
        """Free space on the disk."""
        state = os.statvfs(self._disk)
        return state.f_bavail * state.f_frsize


class Hosts:
    """The control nodes of a cluster. A `with` block creates the bridge, and runs them.

    The caller must be in a new network namespace, because the bridge is created there.

    Args:
        count: How many.
        directory: For their disks and logs.
        first: Number of the first machine.
    """

    def __init__(self, count: int, directory: Path, first: int = 0) -> None:
        library = build(directory)
        self.all = [Host(first + number, directory, library) for number in range(count)]

    def __enter__(self) -> Hosts:
        create_bridge()
        try:
            for host in self.all:
                host.build()
                host.start(self.all)
            self.wait_healthy(START_TIMEOUT_S)
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *_: object) -> None:
        for host in self.all:
            host.remove()

    def wait_running(self) -> None:
        """Wait until all nodes answer. A busy machine needs many seconds to start Python."""
        wait_for("all nodes run", lambda: all(it.readyz()[0] for it in self.all), START_TIMEOUT_S)

    def wait_healthy(self, timeout_s: float) -> float:
        """Wait until all nodes report the same leader. Return how long that took in seconds."""

        def healthy() -> bool:
            texts = {host.ready_text() for host in self.all}
            return len(texts) == 1 and "" not in texts

        started_s = time.monotonic()
        wait_for("all nodes report the same leader", healthy, timeout_s)
        return time.monotonic() - started_s

    def heal(self) -> None:
        """End all faults, and start the nodes that were killed."""
        for host in self.all:
            host.block_packets_from(())
            host.free_disk()
            host.injector.slow_disk(0)
            host.injector.shift_clock(0)
            host.signal(signal.SIGCONT)
            if not host.is_running:
                host.kill()
                host.start(self.all)
