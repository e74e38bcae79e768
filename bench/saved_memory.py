"""A pause to disk and a resume with gVisor, by turns with `runsc` alone. Needs root.

python -m bench.saved_memory --megabytes 500 --rounds 7
"""

import asyncio
import contextlib
import io
import json
import os
import shutil
import statistics
import subprocess
import tarfile
import tempfile
import time
from collections import defaultdict
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated, Final

import typer

from prism_agent.linux.mounts import unmount
from prism_agent.runtime.gvisor.release import find_runsc
from prism_agent.storage.directory import sync_path
from prism_client import AsyncSandbox
from tests.rigs.cluster import Cluster
from tests.rigs.image_builder import busybox_image, busybox_layer

_FILL: Final = "head -c {}m /dev/urandom >/dev/shm/data"
_SIZE: Final = "wc -c </dev/shm/data"
_FORKS: Final = 8


class Timings(defaultdict[str, list[float]]):
    def __init__(self) -> None:
        super().__init__(list)

    @contextlib.contextmanager
    def measure(self, name: str) -> Iterator[None]:
        began_s = time.perf_counter()
        yield
        self[name].append(time.perf_counter() - began_s)


class BareSandbox:
    """A sandbox of runsc without Prism, with the same platform."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        runsc = find_runsc()
        platform = "systrap" if runsc.is_current else "ptrace"
        flags = "--network=none", "--ignore-cgroups", "--overlay2=none", "--file-access=shared"
        self._command = runsc.path, f"--root={directory}/state", f"--platform={platform}", *flags
        with tarfile.open(fileobj=io.BytesIO(busybox_layer())) as archive:
            archive.extractall(directory / "root")
        process = {"args": ["/bin/sleep", "1d"], "cwd": "/", "env": ["PATH=/bin"]}
        config = {
            "ociVersion": "1.0.0",
            "root": {"path": "root"},
            "process": process,
            "mounts": [{"destination": "/dev/shm", "type": "tmpfs", "source": "tmpfs"}],
            "linux": {},
        }
        (directory / "config.json").write_text(json.dumps(config))

    def call(self, *arguments: str) -> None:
        # A sandbox keeps its output open, so that cannot be a pipe.
        with (self._directory / "log").open("ab") as log:
            command = [*self._command, *arguments]
            subprocess.run(
                command,
                cwd=self._directory,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                check=True,
            )

    def close(self) -> None:
        self.call("delete", "--force", "bare")
        unmount(self._directory / "state" / "null-netns")

    def round_trip(self, timings: Timings) -> None:
        image = self._directory / "image"
        with timings.measure("runsc checkpoint, and fsync"):
            with timings.measure("runsc checkpoint"):
                self.call("checkpoint", "--compression=none", f"--image-path={image}", "bare")
            for path in image.iterdir():
                sync_path(path)
        self.call("delete", "--force", "bare")
        with timings.measure("runsc restore"):
            self.call("restore", "--detach", f"--image-path={image}", "bare")
        shutil.rmtree(image)


async def _round_trip(sandbox: AsyncSandbox, timings: Timings) -> None:
    with timings.measure("Prism: pause to disk"):
        await sandbox.pause(to_disk=True)
    with timings.measure("Prism: resume"):
        await sandbox.resume()


async def _measure(directory: Path, megabytes: int, rounds: int) -> Timings:
    timings = Timings()
    bare = BareSandbox(directory / "bare")
    async with Cluster(directory) as cluster, contextlib.AsyncExitStack() as stack:
        flags = "--on-exit=delete", "--runtime=gvisor", "--memory=64Gi"
        await cluster.add_agents(*flags, names=["one"])
        layout = busybox_image(directory / "image")
        cluster.run(f"image import {shutil.make_archive(str(layout), 'tar', layout)} busybox:1")
        sandbox = await cluster.prism.create("busybox:1", memory=f"{2 * megabytes + 256}Mi")
        await sandbox.exec(_FILL.format(megabytes), check=True)
        stack.callback(bare.close)
        bare.call("run", "--detach", "bare")
        bare.call("exec", "bare", "/bin/sh", "-c", _FILL.format(megabytes))
        for _ in range(rounds):
            for trip in (
                asyncio.to_thread(bare.round_trip, timings),
                _round_trip(sandbox, timings),
            ):
                await asyncio.to_thread(os.sync)
                await trip
        with timings.measure(f"Prism: {_FORKS} forks"):
            forks = await sandbox.fork(_FORKS)
        for each in (sandbox, *forks):
            if int((await each.exec(_SIZE, check=True)).stdout) != megabytes << 20:
                raise RuntimeError(f"{each.id} has lost its memory")
    return timings


def main(
    megabytes: Annotated[int, typer.Option(help="The data in the sandbox's memory.")] = 500,
    rounds: int = 7,
) -> None:
    with tempfile.TemporaryDirectory(prefix="prism-bench-") as directory:
        timings = asyncio.run(_measure(Path(directory), megabytes, rounds))
    print(f"gVisor {find_runsc().version}; median, fastest and slowest in seconds")
    for name, times in timings.items():
        print(f"{name:30} {statistics.median(times):6.2f} {min(times):6.2f} {max(times):6.2f}")


if __name__ == "__main__":
    typer.run(main)
