"""A cluster with all front ends, whose busy node can be killed."""

import asyncio
import contextlib
import shutil
import sys
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Final

from prism.node.v1 import node_pb2

from tests.rigs.gateway import run_gateway
from tests.rigs.image_builder import debian_image
from tests.rigs.node_loss import Lab, run_lab
from tests.rigs.programs import environment, run_prismctl
from tests.rigs.waiting import until, until_result

#: As in `players/script.py`.
_IMAGE: Final = "harnesses/debian:1"
#: Gives leases of 12 s, which a busy machine can renew.
_SLACK: Final = 2


async def prismctl(lab: Lab, *arguments: str) -> None:
    await asyncio.to_thread(run_prismctl, f"--api={lab.control.api}", *arguments)


async def set_switch(lab: Lab, *, is_on: bool) -> None:
    await prismctl(
        lab, "project", "update", "default", "--on-node-loss", "restore" if is_on else "lost"
    )


async def replace_node(lab: Lab) -> None:
    """Start the killed agent again, when the cluster has given it up."""
    name = lab.nodes[1]

    async def is_lost() -> bool:
        await asyncio.sleep(0.5)  # the interval of a poll that lasts a whole lease
        return (await lab.call("GetNode", node=name)).state == node_pb2.NODE_STATE_LOST

    await until(is_lost)
    await lab.agents[name].start()
    await asyncio.to_thread(lab.control.wait_for_ready_nodes, name)


@contextlib.asynccontextmanager
async def run_cluster(directory: Path) -> AsyncIterator[tuple[Lab, dict[str, str]]]:
    """Yield the cluster, and the environment of harnesses."""
    archive = shutil.make_archive(str(directory / "image"), "tar", debian_image())
    async with run_lab(directory, _SLACK) as lab:
        await prismctl(lab, "image", "import", archive, _IMAGE)
        await until_result(lab.prism.images.list, lambda it: it and it[0].copies > 1)
        await prismctl(lab, "project", "update", "default", "--history=1h")
        with run_gateway(lab.control.api) as gateway:
            variables = environment() | {
                "PRISM_API": lab.control.api,
                "DOCKER_HOST": f"unix://{directory}/socket",
                "E2B_API_URL": f"http://{gateway.address}/e2b",
                "E2B_SANDBOX_URL": f"http://{gateway.address}",
                "E2B_API_KEY": "e2b_00",
                "HARBOR_TELEMETRY": "off",
                "LITELLM_LOCAL_MODEL_COST_MAP": "True",
            }
            serve = ("-m", "prism_cli", "docker", "serve", f"--socket={directory}/socket")
            engine = await asyncio.create_subprocess_exec(  # noqa: TID251
                sys.executable, *serve, env=variables, stdout=asyncio.subprocess.PIPE
            )
            try:
                await engine.stdout.readline()
                yield lab, variables
            finally:
                with contextlib.suppress(ProcessLookupError):  # Ctrl-C ends it too
                    engine.terminate()
                await engine.wait()
