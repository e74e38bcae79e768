"""Which interrupted commands with a network run again (docs/histories.md#outlive-a-node)."""

import asyncio
from pathlib import Path

from prism_client import SandboxRestoredError
from tests.rigs.downloads import HOST, URL, run_world


async def test_a_download_runs_again_but_no_other_request_does(tmp_path: Path) -> None:
    cases = {
        "download": (f"{HOST}:443/tcp", ""),
        "post": (f"{HOST}:443/tcp", "-d 1"),
        "other-ports": (HOST, ""),
        "widened": (f"{HOST}:443/tcp", ""),
    }
    async with run_world(tmp_path) as world:
        await world.add_node("one")
        sandboxes = [
            await world.prism.create(
                on_node_loss="restore", downloads="cache", allow_dns=[rule], wait_for_node=True
            )
            for rule, _ in cases.values()
        ]
        await world.add_node("two")
        processes = []
        for sandbox, (name, (_, flags)) in zip(sandboxes, cases.items(), strict=True):
            command = f"curl -sfo /dev/null {flags} {URL}/made/{name}; echo sent; cat"
            processes.append(process := await sandbox.start_exec(command, stdin=True))
            assert await anext(process.lines()) == "sent"
        await sandboxes[-1].allow(HOST)
        await sandboxes[-1].update(allow_dns=[f"{HOST}:443/tcp"])
        await world.prismctl("node", "drain", "one", "--deadline=1s", "--wait")
        ends = (it.communicate("end") for it in processes)
        repeated, *refused = await asyncio.gather(*ends, return_exceptions=True)
        assert repeated.stdout == "end"
        for error in refused:
            assert isinstance(error, SandboxRestoredError)
            assert "over the network" in error.message
        assert len(world.requests("/made/post")) == 1
