"""Real programs go through saves and restores on two nodes: `make vm-programs TRIPS=200`."""

import asyncio
import os
import shutil
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import AsyncExec, AsyncSandbox
from prism_contract.limits import GIB
from tests import needs
from tests.integration.saved_machines import WAIT_S, run_machines, wait_for_state
from tests.rigs.agent.private_networks import member
from tests.rigs.image_builder import DEBIAN_PATH, ImageLayout, cached, install_debian
from tests.rigs.waiting import until_result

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


#: Runs its argument in the Jupyter kernel of the sandbox, and prints the value of `answer`.
_CELL = """
import sys
from jupyter_client import BlockingKernelClient
client = BlockingKernelClient(connection_file="/tmp/kernel.json")
client.load_connection_file()
client.start_channels(hb=False, iopub=False, stdin=False, control=False)
reply = client.execute(sys.argv[1], user_expressions={"it": "answer"}, reply=True)
print(reply["content"]["user_expressions"]["it"]["data"]["text/plain"])
"""


@needs.time_for_vms
@needs.current_gvisor
@pytest.mark.timeout(1200)
async def test_a_notebook_with_500_mb_outlives_its_node_and_continues_in_forks(
    tmp_path: Path,
) -> None:
    async def run_cell(sandbox: AsyncSandbox, code: str) -> str:
        return (await sandbox.exec(["python3", "-c", _CELL, code], check=True)).stdout

    archive = shutil.make_archive(str(tmp_path / "all"), "tar", cached("programs-1", write_image))
    async with run_machines(tmp_path, "one", "two", slots=9, runtime="gvisor") as cluster:
        cluster.run(f"image import {archive} programs:1")
        box = await cluster.prism.create(
            "programs:1", memory="1Gi", on_node_loss="restore", idle_timeout="5m", on_idle="pause"
        )
        kernel = ["python3", "-m", "ipykernel_launcher", "-f", "/tmp/kernel.json"]
        (await box.start_exec(kernel)).disconnect()
        await box.exec("until [ -s /tmp/kernel.json ]; do sleep 0.1; done")
        check = "answer = zlib.crc32(frame)"
        digest = await run_cell(box, f"import os, zlib; frame = os.urandom(500_000_000); {check}")

        node = (await box.info()).node
        await box.pause(to_disk=True)
        await until_result(box.explain, lambda text: "a copy in another place" in text)
        await cluster.agents[node].kill()
        cluster.run(f"node rm {node} --force")
        assert await run_cell(box, check) == digest
        assert (await box.info()).node != node
        for fork in await box.fork(8, on_node_loss="lost"):
            assert await run_cell(fork, check) == digest
