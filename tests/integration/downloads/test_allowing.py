"""`sandbox allow` in a real cluster: a first network, and more rules while connections are open."""

import asyncio
import os
import shlex
from pathlib import Path
from typing import Any

import pytest
from prism.region.v1 import region_pb2, region_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2 as pb
from prism.sandbox.v1 import sandbox_pb2_grpc

from prism_client import AsyncPrism, AsyncSandbox
from prism_contract.errors import WrongStateError
from prism_contract.rpc.channels import open_channel
from tests import needs
from tests.rigs.cluster import Cluster
from tests.rigs.downloads import HOST, INTERNAL, OTHER, World, run
from tests.rigs.programs import prismctl

pytestmark = pytest.mark.asyncio(loop_scope="module")

#: Holds a connection, and answers each connection to its own socket with the state of the first.
HOLDER = f"""
import http.client, os, socket
held = http.client.HTTPConnection("{HOST}", timeout=20)
held.connect()
held.auto_open = False
server = socket.create_server(("127.0.0.1", 7000))
if os.fork():
    os._exit(0)
os.setsid(); os.close(1); os.close(2)
while True:
    asker, _ = server.accept()
    try:
        held.request("GET", "/")
        answer = held.getresponse()
        answer.read()
        asker.sendall(b"open" if answer.status == 200 else b"%d" % answer.status)
    except (OSError, http.client.HTTPException):
        asker.sendall(b"ended")
    asker.close()
"""


async def reaches(sandbox: AsyncSandbox, host: str) -> bool:
    return (await sandbox.exec(["bash", "-c", f": </dev/tcp/{host}/80"])).exit_code == 0


async def held(sandbox: AsyncSandbox) -> str:
    return await run(sandbox, "cat </dev/tcp/127.0.0.1/7000")


async def test_a_running_sandbox_gets_its_first_network_and_keeps_it(world: World) -> None:
    await world.prismctl("node", "cordon", "two")
    sandbox = await world.prism.create(wait_for_node=True)
    pid = await run(sandbox, "setsid sleep 999 >/dev/null 2>&1 & echo -n $!")
    assert not await reaches(sandbox, HOST)
    await sandbox.pause()
    await sandbox.allow(f"{HOST}:80")
    await sandbox.resume()
    assert await reaches(sandbox, HOST)
    assert not await reaches(sandbox, OTHER)

    await world.restart("one")
    await run(sandbox, f"kill -0 {pid}")
    assert await reaches(sandbox, HOST)
    (fork,) = await sandbox.fork(1)
    assert await reaches(fork, HOST)
    assert not await reaches(fork, OTHER)
    await sandbox.stop()
    await sandbox.restart()
    assert await reaches(sandbox, HOST)
    await fork.delete()

    await sandbox.stop()
    await world.prismctl("node", "uncordon", "two")
    await world.prismctl("node", "drain", "one", "--wait")
    await sandbox.restart()
    await world.prismctl("node", "uncordon", "one")
    assert (await sandbox.info()).node == "two"
    assert await reaches(sandbox, HOST)
    await sandbox.delete()


async def test_added_rules_outlive_a_preemption_and_a_drain(world: World) -> None:
    await world.prismctl("node", "cordon", "two")
    cpu = os.cpu_count() or 1
    options: dict[str, Any] = {"cpu": cpu, "reserved_cpu": cpu, "wait_for_node": True}
    sandbox = await world.prism.create(**options)
    await sandbox.allow(f"{HOST}:80")
    async with world.prism.create(priority="interactive", **options) as urgent:
        await urgent.exec("true")
        assert (await sandbox.info()).state == "QUEUED"
        await sandbox.allow(f"{OTHER}:80")
    assert await reaches(sandbox, HOST)
    assert await reaches(sandbox, OTHER)
    await sandbox.delete()

    sandbox = await world.prism.create(on_node_loss="restore", wait_for_node=True)
    await sandbox.allow(f"{HOST}:80")
    await world.prismctl("node", "uncordon", "two")
    await world.prismctl("node", "drain", "one", "--wait")
    await world.prismctl("node", "uncordon", "one")
    assert await reaches(sandbox, HOST)
    assert not await reaches(sandbox, OTHER)
    await sandbox.delete()


async def test_a_snapshot_has_the_rules_that_a_sandbox_got_without_running(world: World) -> None:
    """A node gets new rules only when it starts the sandbox again."""
    sandbox = await world.create("direct", allow_dns=[HOST])
    await sandbox.stop()
    await sandbox.update(allow_dns=[INTERNAL])
    await sandbox.allow(OTHER)
    async with sandbox, world.prism.create(snapshot=await sandbox.snapshot(ttl="1m")) as copy:
        assert not await reaches(copy, HOST)
        assert await reaches(copy, OTHER)


@pytest.mark.parametrize("downloads", ["direct", "cache"])
async def test_additions_keep_connections_and_removals_end_them(
    world: World, downloads: str
) -> None:
    sandbox = await world.create(downloads, allow_dns=[f"{HOST}:80"])
    await sandbox.exec(["python3", "-c", HOLDER], check=True)
    assert not await reaches(sandbox, OTHER)
    shown = await world.prismctl("sandbox", "connections", sandbox.name)
    command = shlex.split(shown.stderr.rpartition(": prismctl ")[2])
    assert command == ["sandbox", "allow", sandbox.name, OTHER]
    await asyncio.gather(world.prismctl(*command), *(sandbox.allow(f"10.0.0.{n}") for n in (1, 2)))
    assert await reaches(sandbox, OTHER)
    assert await held(sandbox) == "open"
    assert await held(sandbox) == "open"
    info = await world.prismctl("sandbox", "info", sandbox.name)
    assert all(each in info.stdout for each in (HOST, OTHER, "10.0.0.1", "10.0.0.2"))

    await sandbox.update(allow_dns=[OTHER])
    assert not await reaches(sandbox, HOST)
    assert await held(sandbox) == "ended"
    await sandbox.delete()


async def test_gvisor_needs_a_stop_or_a_private_network_for_the_first_rule(world: World) -> None:
    needs.gvisor.check()
    runtime = "gvisor"
    await world.add_node(runtime, runtime)
    sandbox = await world.prism.create(node_selector={"n": runtime}, wait_for_node=True)
    with pytest.raises(WrongStateError, match=f"prismctl stop {sandbox.name}"):
        await sandbox.allow(HOST)
    await sandbox.stop()
    await sandbox.allow(HOST)
    await sandbox.restart()
    await sandbox.allow(OTHER)
    assert await reaches(sandbox, HOST)
    assert await reaches(sandbox, OTHER)
    await sandbox.delete()

    spec = {"network": {"private": {"name": runtime}}, "node_selector": {"n": runtime}}
    request = pb.CreateSandboxRequest(name=runtime, spec=spec, wait_until=pb.WAIT_UNTIL_READY)
    async with open_channel(world.api) as channel:
        await sandbox_pb2_grpc.SandboxServiceStub(channel).CreateSandbox(request, timeout=60)
    member = await world.prism.connect(runtime)
    await member.allow(HOST)
    assert await reaches(member, HOST)
    assert not await reaches(member, OTHER)
    await member.delete()


@needs.time_for_vms
async def test_a_running_virtual_machine_gets_more_rules(world: World) -> None:
    needs.vm.check()
    await world.add_node("vm", "vm")
    sandbox = await world.create("direct", "vm", allow_dns=[f"{HOST}:80"])
    await sandbox.exec(["python3", "-c", HOLDER], check=True)
    assert not await reaches(sandbox, OTHER)
    await sandbox.allow(OTHER)
    assert await reaches(sandbox, OTHER)
    assert await held(sandbox) == "open"
    await sandbox.delete()


async def test_a_sandbox_gets_its_first_network_through_another_region(
    world: World, tmp_path: Path
) -> None:
    """This test comes last, because the cluster stays a region."""
    with Cluster(tmp_path, 1, start=False) as made:
        (east,) = made.nodes
        east.network = world.control.network
        east.start()
        api = await world.internet.bridge(True, east.api)
        join = region_pb2.JoinRegionRequest(
            name="west", api_addresses=[world.control.api], here="east"
        )
        async with AsyncPrism(api, request_timeout=60) as prism:
            await prism.sandboxes()  # east has a leader
        async with open_channel(api) as channel:
            await region_pb2_grpc.RegionServiceStub(channel).JoinRegion(join, timeout=60)
        sandbox = await world.prism.create(
            name="web", node_selector={"n": "one"}, wait_for_node=True
        )

        async def through_east(*arguments: str) -> str:
            return (await asyncio.to_thread(prismctl, api, *arguments)).stderr

        # East finds the region in the id.
        await through_east("sandbox", "allow", sandbox.id, HOST)
        assert await reaches(sandbox, HOST)
        assert not await reaches(sandbox, OTHER)
        hint = await through_east("sandbox", "connections", "west/web")
        command = shlex.split(hint.rpartition(": prismctl ")[2])
        assert command == ["sandbox", "allow", "west/web", OTHER]
        await through_east(*command)
        assert await reaches(sandbox, OTHER)
        await sandbox.delete()
