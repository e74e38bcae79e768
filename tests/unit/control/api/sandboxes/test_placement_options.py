"""Combinations of placement options, through the API and the scheduler, against a model.

The model tries every way to put the sandboxes on the nodes. If one satisfies all options, the
sandboxes must get such places. Otherwise the caller must be told at once.
"""

import random
from collections import Counter
from collections.abc import Callable
from itertools import combinations, product
from typing import Any, NamedTuple

import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_contract.specs import inherit
from prism_control.scheduler.core import Scheduler
from prism_control.state.model import NO_SUITABLE_NODE, ObservedState
from prism_control.state.nodes import NETWORK_VOLUMES_LABEL, PRIVATE_NETWORKS_LABEL, RuntimeRow
from prism_control.state.specs import PrivateNetwork, ResourceAmounts, VolumeMount
from prism_control.state.volumes import CreateVolume
from tests.rigs.leader import CALL, Leader
from tests.rigs.state_builders import create, register

#: The nodes, with the number of sandboxes that each can run.
SLOTS = {"a": 2, "b": 3, "c": 2}


class Option(NamedTuple):
    """An option, and its meaning.

    Attributes:
        fields: What it adds to each request.
        nodes: The nodes that it allows.
        holds: Whether it allows the sandboxes to be on these nodes.
    """

    fields: dict[str, Any]
    nodes: str = "abc"
    holds: Callable[[tuple[str, ...]], bool] = lambda _: True


def together(places: tuple[str, ...]) -> bool:
    return len(set(places)) <= 1


def volume(name: str, nodes: str) -> Option:
    return Option({"spec": {"volumes": [{"name": name, "path": f"/{name}"}]}}, nodes, together)


def network(name: str, nodes: str) -> Option:
    return Option({"spec": {"network": {"private": {"name": name}}}}, nodes, together)


#: A request has at most one option with the same first word.
OPTIONS = {
    "spread": Option({}, holds=lambda places: len(set(places)) == len(places)),
    "all-or-nothing": Option({}),
    "node by name": Option({"spec": {"node_selector": {"prism/node": "name-a"}}}, "a"),
    "node by id": Option({"spec": {"node_selector": {"prism/node": "b"}}}, "b"),
    "near": Option({"near": "on-a"}, "a"),
    "label": Option({"spec": {"node_selector": {"disk": "ssd"}}}, "bc"),
    "runtime": Option({"spec": {"runtime": "other"}}, "ac"),
    "device": Option({"spec": {"devices": {"a.b/gpu": 1}}}, "ab"),
    "volume on a": volume("of-a", "a"),
    "volume on b": volume("of-b", "b"),
    "new-volume": volume("new", "abc"),
    "network-volume": volume("network", "bc"),
    "network on a": network("of-a", "a"),
    "network that is new": network("new", "abc"),
    "reschedule": Option({"spec": {"on_node_loss": "ON_NODE_LOSS_RESCHEDULE"}}),
}


def is_unsupported(kinds: set[str]) -> bool:
    """Whether the documentation refuses some options, whichever nodes there are."""
    local = kinds & {"volume", "new-volume"}
    if "network" in kinds and kinds & {"spread", "all-or-nothing"}:
        return True
    if "network-volume" in kinds:
        return bool(local)
    return "reschedule" in kinds and bool(local or kinds & {"node", "near"})


def cluster() -> Leader:
    leader = Leader()
    for node, slots in SLOTS.items():
        labels = {PRIVATE_NETWORKS_LABEL: ""}
        labels |= {"disk": "ssd", NETWORK_VOLUMES_LABEL: "dir"} if node in "bc" else {}
        names = ("fake", "other") if node in "ac" else ("fake",)
        runtimes = tuple(RuntimeRow(it, True, capabilities=("volumes", "devices")) for it in names)
        devices = (("a.b/gpu", 9),) if node in "ab" else ()
        capacity = ResourceAmounts(10**6, 10**12, 10**12, slots, devices)
        leader.run(register(node, capacity=capacity, runtimes=runtimes, labels=(*labels.items(),)))
    leader.run(CreateVolume("network", "vol-1", 1 << 30, "dir"))
    for node in "ab":
        key = f"on-{node}"
        name = f"of-{node}"
        leader.run(create(key, volumes=(VolumeMount(name, "/v"),), private=PrivateNetwork(name)))
        leader.place(key, node)
        leader.report(ObservedState.STOPPED, key)
    return leader


async def outcome(names: tuple[str, ...], count: int) -> tuple[tuple[str, ...], bool]:
    """Return the nodes of the placed sandboxes, and whether all others were refused."""
    leader = cluster()
    request = pb.CreateSandboxRequest(wait_until=pb.WAIT_UNTIL_COMMITTED)
    for name in names:
        request.MergeFrom(pb.CreateSandboxRequest(**OPTIONS[name].fields))
    batch = pb.BatchCreateSandboxesRequest(
        requests=[request] * count,
        all_or_nothing="all-or-nothing" in names,
        spread="node" if "spread" in names else "",
    )
    try:
        await leader.sandboxes.BatchCreateSandboxes(batch, CALL)
    except InvalidArgumentError:
        return (), True
    if decision := Scheduler(leader.machine, random.Random(count).random).decide(0):
        assert leader.run_one(decision).refused == ()
    rows = [row for row in leader.machine.sandboxes() if row.id.startswith("sb-")]
    places = tuple(row.node_id for row in rows if row.node_id)
    return places, all(row.wait_reason == NO_SUITABLE_NODE for row in rows if not row.node_id)


async def fault(names: tuple[str, ...], count: int) -> str:
    """Return how Prism differs from the model; empty if it does not."""
    kinds = {name.split()[0] for name in names}

    def satisfies(places: tuple[str, ...]) -> bool:
        options = map(OPTIONS.__getitem__, names)
        return all(set(places) <= set(it.nodes) and it.holds(places) for it in options)

    is_gang = "all-or-nothing" in kinds
    possible = (
        [] if is_unsupported(kinds) else list(filter(satisfies, product(SLOTS, repeat=count)))
    )
    if is_gang:  # other sandboxes can run one after the other
        possible = [each for each in possible if Counter(each) <= Counter(SLOTS)]
    places, is_refused = await outcome(names, count)
    if not satisfies(places) or (is_gang and 0 < len(places) < count):
        return f"an option is broken by {places}"
    if len(places) == count:
        return "" if possible else "not refused"
    if not possible:
        return "" if is_refused else "waits for ever"
    if is_refused:
        return "refused"
    free = Counter(SLOTS) - Counter(places)
    return "waits despite room" if any(satisfies((*places, node)) for node in free) else ""


@pytest.mark.parametrize(("size", "counts"), [(1, (1, 4)), (2, (1, 2, 3, 4)), (3, (3,))])
async def test_options_are_kept_or_refused_at_once(size: int, counts: tuple[int, ...]) -> None:
    faults = [
        f"{count} with {names}: {text}"
        for names in combinations(OPTIONS, size)
        if len({name.split()[0] for name in names}) == size
        for count in counts
        if (text := await fault(names, count))
    ]
    assert not faults, "\n".join(faults)


def test_a_copy_does_not_inherit_the_node_of_its_original() -> None:
    pinned = pb.SandboxSpec(node_selector={"prism/node": "a", "disk": "ssd"})
    assert inherit(pinned, pb.SandboxSpec()).node_selector == {"disk": "ssd"}
