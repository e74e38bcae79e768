"""Real programs go through saves and restores on two nodes: `make vm-programs TRIPS=200`."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncExec
from prism_contract.limits import GIB
from tests import needs
from tests.integration.saved_machines import WAIT_S, run_machines, wait_for_state
from tests.rigs.agent.private_networks import member
from tests.rigs.image_builder import DEBIAN_PATH, ImageLayout, cached, install_debian

_TRIPS = int(os.environ.get("PRISM_TEST_TRIPS") or 4)
_PACKAGES = ("gunicorn", "nodejs", "postgresql", "python3-ipykernel", "tmux")


def write_image(path: Path) -> None:
    root = path / "root.tar"
    install_debian(root, _PACKAGES)
    ImageLayout(path).add_image([root.read_bytes()], environment=DEBIAN_PATH, command=["bash"])
    root.unlink()


async def wait_for_check(checker: AsyncExec, number: int) -> None:
    said = []
    async with asyncio.timeout(3 * WAIT_S):
        async for line in checker.lines():
            if line == f"checked {number}.":
                return
            said.append(line)
    pytest.fail("\n".join(said[-30:]))


@needs.time_for_vms
@pytest.mark.parametrize(
    ("runtime", "has_network"),
    [
        ("vm", False),
        pytest.param("gvisor", False, marks=[needs.current_gvisor.mark]),
        pytest.param("gvisor", True, marks=[needs.current_gvisor.mark, needs.networks.mark]),
    ],
)
@pytest.mark.timeout(2400 + 120 * _TRIPS)
async def test_postgres_jupyter_node_gunicorn_and_tmux_keep_their_data(
    tmp_path: Path, runtime: str, has_network: bool
) -> None:
    """Of ten trips, one is a fork, one a drain, and the others are pauses to disk."""
    archive = shutil.make_archive(str(tmp_path / "all"), "tar", cached("programs-1", write_image))
    async with run_machines(tmp_path, "one", "two", slots=2, runtime=runtime) as cluster:
        cluster.run(f"image import {archive} programs:1 --node one")
        spec = member("net", "own") if has_network else pb.SandboxSpec()
        spec.image = "programs:1"
        spec.limits.memory_bytes = spec.limits.disk_bytes = GIB
        spec.env["SOCKETS"] = "/dev/shm" if runtime == "gvisor" else "/run/postgresql"
        spec.env["RECONNECTS"] = "yes" if has_network else ""
        sandbox = await cluster.prism.connect(cluster.control.call("CreateSandbox", spec=spec).id)
        await wait_for_state(sandbox, "READY", "one")
        await sandbox.exec("install -d -o postgres /run/postgresql", check=True)
        program = Path(__file__).with_name("saved_programs.py").read_text()
        checker = await sandbox.start_exec(["python3", "-c", program], stdin=True, user="postgres")
        await wait_for_check(checker, 1)
        for trip in range(1, _TRIPS + 1):
            checker.disconnect()
            node = (await sandbox.info()).node
            if trip % 10 == 2:
                original = sandbox
                (sandbox,) = await sandbox.fork(1)
                await original.delete()
            elif trip % 10 == 3:
                await asyncio.to_thread(cluster.run, f"node drain {node} --deadline 1s")
                await wait_for_state(sandbox, "READY", "two" if node == "one" else "one")
                cluster.run(f"node uncordon {node}")
            else:
                await sandbox.pause(to_disk=True)
                await sandbox.resume()
            checker = await sandbox.attach(checker.id)
            await checker.write("\n")
            await wait_for_check(checker, trip + 1)
            print(f"trip {trip} of {_TRIPS}, from node {node}", flush=True)
        checker.disconnect()
