"""A registry and nodes in network namespaces, and the programs with which Prism is compared."""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import subprocess
import tempfile
import time
from collections.abc import AsyncIterator, Iterator, Sequence
from pathlib import Path
from typing import Final

from bench.images.content import Image
from prism_client import AsyncPrism
from tests.rigs import network
from tests.rigs.agent.process import AgentProcess
from tests.rigs.cluster import Cluster
from tests.rigs.hosts import Host, Hosts
from tests.rigs.registry import Registry, run_registry

#: For one sandbox, also on a slow link.
TIMEOUT_S: Final = 600.0
_SAMPLE_S: Final = 0.05


def selector(node: AgentProcess) -> dict[str, str]:
    """Return the node selector for one node."""
    return {"n": node.name}


@contextlib.asynccontextmanager
async def watching_memory(node: AgentProcess, figures: dict[str, float]) -> AsyncIterator[None]:
    """Add the memory of an agent before and during the block, and that of its children."""
    pid = node.pid
    figures.update(agent_before_mb=_memory_mb(pid), agent_peak_mb=0, children_peak_mb=0)

    async def watch() -> None:
        while True:
            children = sum(map(_memory_mb, _descendants(pid)))
            figures["agent_peak_mb"] = max(figures["agent_peak_mb"], _memory_mb(pid))
            figures["children_peak_mb"] = max(figures["children_peak_mb"], children)
            await asyncio.sleep(_SAMPLE_S)

    async with asyncio.TaskGroup() as group:
        task = group.create_task(watch())
        yield
        task.cancel()


def evict(directory: Path) -> None:
    """Remove the data of all files below a directory from the page cache."""
    os.sync()
    for parent, _, names in os.walk(directory):
        for path in (Path(parent, name) for name in names):
            if not path.is_symlink() and path.is_file():
                with path.open("rb", buffering=0) as file:
                    os.posix_fadvise(file.fileno(), 0, 0, os.POSIX_FADV_DONTNEED)


def _memory_mb(pid: int) -> float:
    with contextlib.suppress(OSError):
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        return pages * os.sysconf("SC_PAGE_SIZE") / 1e6
    return 0.0


def _descendants(pid: int) -> list[int]:
    found = []
    with contextlib.suppress(OSError):
        for thread in os.listdir(f"/proc/{pid}/task"):
            found += map(int, Path(f"/proc/{pid}/task/{thread}/children").read_text().split())
    return [*found, *(each for child in found for each in _descendants(child))]


class Lab:
    """The machines of one workload.

    Args:
        directory: For all their files.
        mbit_per_s: The speed of each link, except that of the registry; 0: no limit.
        registry: The registry.
        registry_machine: The registry's machine.
        hosts: Creates the other machines.
    """

    def __init__(
        self,
        directory: Path,
        mbit_per_s: int,
        registry: Registry,
        registry_machine: Host,
        hosts: Hosts,
    ) -> None:
        self.directory = directory
        self.registry = registry
        self.registry_machine = registry_machine
        self._mbit_per_s = mbit_per_s
        self._hosts = hosts

    def machine(self) -> Host:
        """Return a new machine."""
        machine = self._hosts.add()
        if self._mbit_per_s:
            machine.limit_rate(self._mbit_per_s)
        return machine

    def publish(self, image: Image) -> str:
        """Link an image into the files of the registry, and return its reference."""
        root = self.registry.directory / "docker/registry/v2"
        notes = {f"_manifests/tags/{image.tag}/current": image.manifest}
        for digest in (image.manifest, image.config, *image.layers):
            name = digest.removeprefix("sha256:")
            data = root / "blobs/sha256" / name[:2] / name / "data"
            if not data.exists():
                data.parent.mkdir(parents=True)
                data.symlink_to(image.blob(digest))
            kind = "_manifests/revisions" if digest == image.manifest else "_layers"
            notes[f"{kind}/sha256/{name}"] = digest
        for path, digest in notes.items():
            (root / "repositories/bench" / path).mkdir(parents=True, exist_ok=True)
            (root / "repositories/bench" / path / "link").write_text(digest)
        return f"{self.registry.address}/bench:{image.tag}"

    @contextlib.asynccontextmanager
    async def cluster(
        self, count: int, *flags: str, control_flags: Sequence[str] = ()
    ) -> AsyncIterator[tuple[AsyncPrism, list[AgentProcess]]]:
        """Run a new control node, and agents with empty disks and some flags."""
        directory = Path(tempfile.mkdtemp(dir=self.directory))
        settings = directory / "registries.toml"
        settings.write_text(f'[registry."{self.registry.address}"]\ninsecure = true\n')
        cluster = Cluster(directory, 1, *control_flags, start=False)
        cluster.control.api = f"{network.CLIENTS}:8008"
        async with cluster, AsyncPrism(cluster.api, request_timeout=TIMEOUT_S) as prism:
            cluster.start()
            nodes = []
            for host in (self.machine() for _ in range(count)):
                own = f"--registries={settings}", "--on-exit=delete"
                nodes.append(cluster.create_agent(f"m{host.number}", *own, *flags, host=host))
                await nodes[-1].spawn()
                # Two at a time, or none of twenty would start in time.
                await nodes[max(0, len(nodes) - 2)].serving()
            await nodes[-1].serving()
            cluster.control.wait_for_ready_nodes(*cluster.agents)
            # The first sandbox of an agent loads code.
            for node in nodes:
                async with await prism.create(node_selector=selector(node)) as sandbox:
                    await sandbox.exec("true", check=True)
            os.sync()
            yield prism, nodes
            await asyncio.gather(*(node.end() for node in nodes))

    async def run_unpacked(self, image: Image, command: Sequence[str]) -> float:
        """Return the time of a command in a plain directory with the uncached files of an image."""
        directory = tempfile.mkdtemp(dir=self.directory)
        for digest in image.layers:
            await _run("tar", "-xzf", str(image.blob(digest)), "-C", directory)
        await asyncio.to_thread(evict, Path(directory))
        began_s = time.monotonic()
        await _run("chroot", directory, *command)
        return time.monotonic() - began_s

    async def download(self, images: Sequence[Image]) -> float:
        """Return the time to download, hash and inflate the layers of images, all at once."""
        machine = self.machine()
        turns = asyncio.Semaphore(3)
        script = (
            'set -o pipefail; curl -sSf --noproxy "*" "$1" '
            "| tee >(openssl dgst -sha256 >/dev/null) | igzip -dc >/dev/null"
        )

        async def one(digest: str) -> None:
            url = f"http://{self.registry.address}/v2/bench/blobs/{digest}"
            async with turns:
                await _run(*machine.prefix, "bash", "-c", script, "bash", url)

        began_s = time.monotonic()
        await asyncio.gather(*map(one, {digest: 0 for each in images for digest in each.layers}))
        return time.monotonic() - began_s


class Podman:
    """Podman with empty storage on a new machine."""

    def __init__(self, lab: Lab) -> None:
        directory = tempfile.mkdtemp(dir=lab.directory)
        self._command = (
            *lab.machine().prefix,
            "podman",
            f"--root={directory}/root",
            f"--runroot={directory}/run",
            f"--tmpdir={directory}/tmp",
            "--storage-driver=overlay",
            "--cgroup-manager=cgroupfs",
            "--events-backend=none",
        )
        # crun refuses cgroups of both versions. Only this mount namespace loses the second one.
        if os.path.ismount(unified := "/sys/fs/cgroup/unified"):
            network.run("umount", unified)
        os.sync()

    async def __call__(self, *arguments: str) -> str:
        """Run a command of Podman, and return its output."""
        return await _run(*self._command, *arguments)

    async def run(self, reference: str, command: Sequence[str], *flags: str) -> str:
        """Run a command in a new container. The image is pulled if necessary."""
        return await self(
            "run",
            "--rm",
            "--quiet",
            "--tls-verify=false",
            "--network=none",
            "--cgroups=disabled",
            "--ulimit=host",
            *flags,
            reference,
            *command,
        )


async def _run(*command: str) -> str:
    environment = {key: text for key, text in os.environ.items() if not re.search("(?i)proxy", key)}
    process = await asyncio.create_subprocess_exec(  # noqa: TID251
        *command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, env=environment
    )
    output, errors = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    assert process.returncode == 0, f"{command[2]}: {errors.decode()[-300:]}"
    return output.decode()


@contextlib.contextmanager
def open_lab(directory: Path, mbit_per_s: int) -> Iterator[Lab]:
    """Run a registry for the block. The caller must be in new namespaces."""
    with Hosts(directory) as hosts:
        host = hosts.add()
        with run_registry(directory, listen=f"{host.address}:5000", prefix=host.prefix) as registry:
            yield Lab(directory, mbit_per_s, registry, host, hosts)
