"""Faults of whole regions, of the ways between them, and of control nodes in another region."""

from __future__ import annotations

import asyncio
import itertools
import time
import uuid
from collections import Counter
from collections.abc import Callable
from contextlib import AsyncExitStack, suppress
from typing import Final, TypeVar

from google.protobuf.duration_pb2 import Duration
from prism.access.v1 import access_pb2
from prism.node.v1 import node_pb2
from prism.project.v1 import project_pb2
from prism.region.v1 import region_pb2
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import PrismError
from prism_client.aio.connection import Connection
from prism_client.aio.operations.batches import delete_all
from tests.chaos.scenario import Scenario, scenario
from tests.chaos.testbed import Testbed
from tests.chaos.workload import counting
from tests.regions import next_release
from tests.regions.federation import Federation, Region, refusal, wait_for_answer
from tests.rigs import faults
from tests.rigs.cluster import Cluster
from tests.rigs.control_node import ControlNode
from tests.rigs.waiting import time_until

#: Longer than gRPC needs to notice that a connection is dead.
_CUT_OFF_S: Final = 16.0
_UNREACHABLE: Final = "REGION_UNREACHABLE"
T = TypeVar("T")


def _callers(make: Callable[..., T], east: Region) -> list[T]:
    """Return clients for west: one for each control node of east as its way, and a usual one."""
    passed_on = [make(east, "west", direct=False, api=it.api) for it in east.cluster.nodes]
    return [*passed_on, make(east, "west")]


async def _create(
    connection: Connection, request: pb.CreateSandboxRequest, timeout_s: float | None = None
) -> pb.Sandbox:
    return await connection.call(lambda stubs: stubs.sandboxes.CreateSandbox, request, timeout_s)


def _request(labels: dict[str, str], **spec: object) -> pb.CreateSandboxRequest:
    """Return a create that is answered after its commit."""
    return pb.CreateSandboxRequest(
        request_id=str(uuid.uuid4()),
        wait_until=pb.WAIT_UNTIL_COMMITTED,
        spec=pb.SandboxSpec(labels=labels, ttl=Duration(seconds=300), **spec),
    )


async def _new_project(federation: Federation, region: Region, name: str) -> None:
    """Create a project with a quota, and wait until all regions have it."""
    request = project_pb2.CreateProjectRequest(
        request_id=str(uuid.uuid4()), name=name, quota=project_pb2.Quota(sandboxes=10)
    )
    await federation.call(region, lambda stubs: stubs.projects.CreateProject, request)
    for each in federation.regions.values():
        await wait_for_answer(federation.client(each, project=name))


@scenario("region-cut-off", "longest call for it, until it fails", 25)
async def region_cut_off(testbed: Testbed) -> float:
    """Drop all packets between west and the others, and call it through each control node."""
    federation = await testbed.federation()
    callers = _callers(federation.client, federation.east)
    for _ in range(5):  # all connections are open when the fault begins
        assert not any(await asyncio.gather(*map(refusal, callers)))
    federation.distance.cut_off(["west"])
    begin = time.monotonic()
    reasons = await asyncio.gather(*map(refusal, callers))
    took_s = time.monotonic() - begin
    assert set(reasons) == {_UNREACHABLE}, reasons
    assert federation.distance.traffic().dropped_packets, "no effect"
    for prism in (federation.client(federation.west), federation.client(federation.east, "asia")):
        async with prism.create() as sandbox:
            await sandbox.exec("true", check=True)
    # The choice avoids the region as soon as the leader has noticed.
    async with federation.client(federation.east, "west,asia").create() as sandbox:
        assert (await sandbox.info()).node == "asia-1"
    return took_s


@scenario("region-returns", "until all agree again", 15)
async def region_returns(testbed: Testbed) -> float:
    """Change tokens on both sides of a cut, while a client follows a command across it."""
    federation = await testbed.federation()
    east = federation.east
    west = federation.west
    revoked = federation.client(west, token=await federation.new_token(east, "revoked"))
    await wait_for_answer(revoked)
    async with federation.client(east, "west").create() as sandbox, counting(sandbox) as counter:
        federation.distance.cut_off(["west"])
        cut = asyncio.get_running_loop().time()
        await federation.revoke_token(east, "revoked")
        new = federation.client(east, token=await federation.new_token(west, "made-alone"))
        alone = await federation.client(west).create(name="alone")
        await alone.files.write("note", "kept")
        await asyncio.sleep(cut + _CUT_OFF_S - asyncio.get_running_loop().time())
        assert await refusal(revoked) == "", "no effect"
        assert await refusal(new) == "UNAUTHENTICATED", "no effect"
        federation.distance.cut_off(())
        begin = time.monotonic()
        await asyncio.gather(
            wait_for_answer(revoked, "UNAUTHENTICATED"),
            wait_for_answer(new),
            *map(wait_for_answer, _callers(federation.client, federation.east)),
            counter.wait_for_more(),
        )
        took_s = time.monotonic() - begin
    async with await new.connect("west/alone") as same:
        assert await same.files.read("note") == "kept"
    await alone.delete()
    return took_s


def _switch_off(victim: ControlNode, _: Cluster) -> None:
    faults.switch_off(victim)


async def _use_during(
    federation: Federation, fault: Callable[[ControlNode, Cluster], object], victim: ControlNode
) -> float:
    """Create sandboxes in west during a fault there. Return how long the longest call took."""
    labels = {"run": uuid.uuid4().hex}
    made = []
    longest_s = 0.0
    callers = _callers(federation.connection, federation.east)

    async def use(connection: Connection, count: int) -> None:
        nonlocal longest_s
        for _ in range(count):
            begin = time.monotonic()
            made.append(
                (await _create(connection, _request(labels, node_selector={"no": "such"}))).id
            )
            longest_s = max(longest_s, time.monotonic() - begin)

    await asyncio.gather(*(use(each, 5) for each in callers))
    async with asyncio.TaskGroup() as tasks:
        for each in callers:
            tasks.create_task(use(each, 25))
        await asyncio.to_thread(fault, victim, federation.west.cluster)
    assert victim.host.dropped_packets, "no effect"
    found = await federation.client(federation.west).sandboxes(labels=labels)
    assert sorted(each.id for each in found) == sorted(made), "lost or repeated"
    # Waiting sandboxes would count against the room of west.
    assert not list(await delete_all(callers[0], made))
    # The regions still tell each other their news.
    token = await federation.new_token(federation.east, labels["run"])
    await wait_for_answer(federation.client(federation.east, "west", token=token))
    await federation.heal()
    return longest_s


def _control_node_scenario(
    name: str, fault: Callable[[ControlNode, Cluster], object], *, leads: bool, bound_s: float
) -> Scenario:
    async def run(testbed: Testbed) -> float:
        federation = await testbed.federation()
        west = federation.west
        # A new control node of east calls the first address of west. That one must fail.
        victim = west.cluster.nodes[0]
        await federation.choose_leader(west, victim if leads else west.cluster.nodes[1])
        await federation.restart(federation.east)
        return await _use_during(federation, fault, victim)

    return Scenario(name, "longest call from another region", bound_s, run)


@scenario("region-lost", "until all have forgotten it", 10)
async def region_lost(testbed: Testbed) -> float:
    """Destroy the region in which a project was created that the others use, and replace it."""
    federation = await testbed.federation()
    east, west, asia = federation.regions.values()
    await _new_project(federation, asia, "team")
    request = access_pb2.CreateTokenRequest(
        name="member", role=access_pb2.ROLE_ADMIN, project="team"
    )
    token = (await federation.call(east, lambda stubs: stubs.access.CreateToken, request)).secret
    in_east, in_west = (federation.client(each, token=token) for each in (east, west))
    await in_east.secrets.create("key", "value")
    await wait_for_answer(in_west)
    sandbox = await in_west.create()
    of_asia = await federation.new_token(asia, "of-asia")
    foreign_clients = [federation.client(each, token=of_asia) for each in (east, west)]
    await asyncio.gather(*map(wait_for_answer, foreign_clients))
    federation.distance.cut_off(["asia"])
    await asia.destroy()
    try:
        begin = time.monotonic()
        remove = region_pb2.DeleteRegionRequest(name="asia")
        await federation.call(east, lambda stubs: stubs.regions.DeleteRegion, remove)
        await asyncio.gather(
            *(wait_for_answer(each, "UNAUTHENTICATED") for each in foreign_clients)
        )
        took_s = time.monotonic() - begin
        assert list(await federation.list_regions(west)) == ["east", "west"]
        assert [each.name for each in await in_east.secrets.list()] == ["key"]
        await sandbox.exec("true", check=True)
        await sandbox.delete()
    finally:
        await federation.heal()
        await federation.join(asia)
    return took_s


@scenario("region-any", "from the last fault until all have an answer", 15)
async def region_any(testbed: Testbed) -> float:
    """Repeat creates for any region, while the best region and the leader that chooses change."""
    federation = await testbed.federation()
    east, west, asia = federation.regions.values()
    callers = [federation.connection(east, "any", api=it.api) for it in east.cluster.nodes]
    labels = {"run": uuid.uuid4().hex}
    numbers = itertools.count()
    answers: dict[str, set[str]] = {}
    repeated: list[str] = []
    calm = asyncio.Event()

    async def insist(number: str) -> None:
        """Repeat a create until it is answered after the faults, also if it was before."""
        request = _request(labels | {"number": number})
        found = answers.setdefault(number, set())
        for connection in itertools.cycle(callers):
            is_last = calm.is_set()
            try:
                found.add((await _create(connection, request, 3)).id)
            except PrismError:
                repeated.append(number)
                await asyncio.sleep(0.5)
                continue
            if is_last:
                return
            with suppress(TimeoutError):
                await asyncio.wait_for(calm.wait(), 5)

    async def create_until_some_are_in(region: Region) -> None:
        """Begin a create each second, until the region has two more sandboxes."""
        prism = federation.client(region)
        wanted = len(await prism.sandboxes(labels=labels)) + 2
        while len(await prism.sandboxes(labels=labels)) < wanted:
            await create_for(1)

    async def create_for(seconds: int) -> None:
        for _ in range(seconds):
            tasks.create_task(insist(str(next(numbers))))
            await asyncio.sleep(1)

    # Without room in east, west is the nearest region, and then asia.
    cordon = node_pb2.CordonNodeRequest(node="east-1")
    uncordon = node_pb2.UncordonNodeRequest(node="east-1")
    await federation.call(east, lambda stubs: stubs.nodes.CordonNode, cordon)
    async with AsyncExitStack() as cordoned, asyncio.TaskGroup() as tasks:
        cordoned.push_async_callback(
            federation.call, east, lambda stubs: stubs.nodes.UncordonNode, uncordon
        )
        await create_until_some_are_in(west)
        # West still gets requests for a moment, but its answers are lost.
        federation.distance.cut_off(["west"], still_hears=True)
        await create_until_some_are_in(asia)
        faults.kill(await asyncio.to_thread(east.cluster.leader))
        await create_until_some_are_in(asia)
        federation.distance.cut_off(["asia"])
        faults.kill(await asyncio.to_thread(west.cluster.leader))
        await create_for(4)
        await cordoned.aclose()
        await create_until_some_are_in(east)
        federation.distance.cut_off(())
        await asyncio.gather(east.start(), west.start())
        begin = time.monotonic()
        calm.set()
    took_s = time.monotonic() - begin
    found = []
    for prism in map(federation.client, federation.regions.values()):
        its = await prism.sandboxes(labels=labels)
        found += its
        await prism.delete_many([await prism.connect(each.id) for each in its])
    assert repeated, "no effect"
    assert Counter(each.labels["number"] for each in found) == Counter(answers.keys()), "not once"
    assert {each.labels["number"]: {each.id} for each in found} == answers, "two answers"
    return took_s


@scenario("region-upgraded", "from its start until all reach each other", 15)
async def region_upgraded(testbed: Testbed) -> float:
    """Run the next release in asia, and use all that regions exchange in both directions."""
    federation = await testbed.federation()
    east = federation.east
    asia = federation.asia
    (node,) = asia.cluster.nodes
    usual = node.program
    node.program = ("-m", next_release.__name__)
    try:
        await federation.restart(asia)
        took_s = await federation.wait_connected()
        for here, there in ((east, asia), (asia, east)):
            name = f"of-{here.name}-{uuid.uuid4().hex[:8]}"
            await _new_project(federation, here, name)
            token = await federation.new_token(here, name)
            await wait_for_answer(federation.client(there, token=token))
            prism = federation.client(here, f"{there.name}*", token=token, project=name)
            async with prism.create() as sandbox:
                await sandbox.exec("true", check=True)

                async def is_counted(here: Region = here, name: str = there.name) -> bool:
                    found = (await federation.list_regions(here))[name]
                    return bool(found.sandboxes and found.room and not found.problem)

                await time_until("a summary with the new sandbox", is_counted)
            await federation.revoke_token(here, name)
            await wait_for_answer(federation.client(there, token=token), "UNAUTHENTICATED")
        for struct in ("Directory", "TokenRow", "SharedProject", "Summary", "Offer"):
            assert f"{next_release.NOTE} {struct}" in node.log, "no effect"
    finally:
        node.program = usual
        await federation.restart(asia)
    return took_s


SCENARIOS: Final = (
    region_cut_off,
    region_returns,
    _control_node_scenario("region-follower", _switch_off, leads=False, bound_s=20),
    _control_node_scenario("region-leader", _switch_off, leads=True, bound_s=20),
    _control_node_scenario("region-follower-cut-off", faults.isolate, leads=False, bound_s=25),
    region_any,
    region_lost,
    region_upgraded,
)
