"""Chooses the region for a sandbox, from short summaries of what each region has free."""

from __future__ import annotations

import itertools
from collections import Counter
from collections.abc import Iterable, Sequence
from typing import Final, NamedTuple, TypeAlias

from msgspec import Struct

from prism_contract.downloads import owned_downloads
from prism_contract.image_names import SNAPSHOT
from prism_contract.limits import GIB
from prism_contract.names import HOST_IMAGE
from prism_control.state.machine import Machine
from prism_control.state.model import NO_SUITABLE_NODE
from prism_control.state.node_groups import NodeGroupRow
from prism_control.state.nodes import (
    EGRESS_LABEL,
    EGRESS_READY,
    PULLS_IMAGES_LABEL,
    NodeState,
    RuntimeRow,
)
from prism_control.state.projects import Placement
from prism_control.state.specs import Pairs, ResourceAmounts, Spec, needed_resources

#: By resource: "cpu" in millicores, "memory" and "disk" in bytes, "slots", and kinds of devices.
Amounts: TypeAlias = dict[str, int]

#: Maximum number of offers of a region. If it has more kinds of nodes, the ones with the least room
#: are left out.
OFFERS_MAX: Final = 16
#: Maximum waiting sandboxes that are examined. The others are assumed to be similar.
_WAITING_MAX: Final = 1000
_EGRESS: Final = "egress"
_IMAGES: Final = "images"


class Offer(Struct, array_like=True):
    """The room on all nodes of one kind, or on those that a node group can still start.

    Attributes:
        features: Their runtimes, "egress" and "images"; None if they are not known.
        price: The price of a GiB of memory for an hour; 0 for nodes that run anyway.
        capacity: The highest capacity of a single node, for each resource.
        largest: The highest free amount on a single node, for each resource.
        free: The sum of the free amounts on all these nodes.
    """

    features: frozenset[str] | None
    price: float
    capacity: Amounts
    largest: Amounts
    free: Amounts

    def could_run(self, needs: Needs) -> bool:
        """Return whether a sandbox could run on one of the nodes if it were empty."""
        if self.features is None:
            return True
        return needs.features <= self.features and _fit_count(needs.amounts, self.capacity) > 0

    def room_for(self, needs: Needs) -> int:
        """Return about how many sandboxes fit."""
        if self.features is None:
            return max(0, self.free.get("slots", 0))
        fits = needs.features <= self.features and _fit_count(needs.amounts, self.largest) > 0
        return _fit_count(needs.amounts, self.free) if fits else 0


class Needs(NamedTuple):
    """The features and resources that a sandbox needs, with the same keys as in `Offer`."""

    features: frozenset[str]
    amounts: Amounts


class Candidate(NamedTuple):
    """A region that may get a sandbox. `offers` is None if it does not answer."""

    name: str
    round_trip_s: float
    offers: Sequence[Offer] | None


def needs_of(spec: Spec) -> Needs:
    """Return what a sandbox needs."""
    has_images = spec.image != HOST_IMAGE or bool(spec.image_mounts)
    features = (spec.runtime, (spec.egress or spec.model) and _EGRESS, has_images and _IMAGES)
    return Needs(frozenset(each for each in features if each), _amounts(needed_resources(spec)))


def is_tied(spec: Spec) -> bool:
    """Return whether a sandbox uses something that belongs to one region."""
    return bool(
        spec.volumes
        or spec.secrets
        or (spec.downloads and owned_downloads(spec.downloads).recording)
        or spec.private
        or spec.node_selector
        or spec.image.startswith(SNAPSHOT)
        or any(mount.image.startswith(SNAPSHOT) for mount in spec.image_mounts)
    )


def choose(candidates: Sequence[Candidate], placement: Placement, needs: Needs, count: int) -> str:
    """Return the name of the best region for equal sandboxes, and take the room from its offers.

    If no region has room, they wait in the nearest one that could run them.

    Args:
        candidates: The regions to choose from; at least one.
        placement: Decides between regions that have room. HERE counts as NEAREST.
        needs: What each sandbox needs.
        count: The number of sandboxes.
    """

    def rank(region: Candidate) -> tuple[int, float, float]:
        if region.offers is None:
            return 3, 0, region.round_trip_s
        room = count_room(region.offers, needs)
        if room < count:
            could_run = any(offer.could_run(needs) for offer in region.offers)
            return 1 if could_run else 2, 0, region.round_trip_s
        if placement is Placement.CHEAPEST:
            price = min(offer.price for offer in region.offers if offer.room_for(needs))
            return 0, price, region.round_trip_s
        return 0, -room if placement is Placement.MOST_FREE else 0, region.round_trip_s

    best = min(candidates, key=rank)
    _take(best.offers or (), needs, count)
    return best.name


def count_room(offers: Iterable[Offer], needs: Needs) -> int:
    """Return about how many sandboxes fit into a region."""
    return sum(offer.room_for(needs) for offer in offers)


def summarize(machine: Machine) -> list[Offer]:
    """Return the offers of this region, cheapest first, without the room for waiting sandboxes."""
    groups = {group.name: group for group in machine.node_groups()}
    group_of = {row.name: groups.get(row.group) for row in machine.instances()}
    kinds: dict[object, Offer] = {}
    for node in machine.nodes():
        if node.state is not NodeState.READY or node.cordoned:
            continue
        capacity = _amounts(node.capacity)
        used = _amounts(machine.allocated(node.id))
        features = _features(node.runtimes, node.labels)
        price = _price(group_of.get(node.name))
        offer = kinds.setdefault((features, price, *capacity), Offer(features, price, {}, {}, {}))
        for key, amount in capacity.items():
            free = max(0, amount - used.get(key, 0))
            offer.capacity[key] = max(offer.capacity.get(key, 0), amount)
            offer.largest[key] = max(offer.largest.get(key, 0), free)
            offer.free[key] = offer.free.get(key, 0) + free
    # An offer without features has no working runtime.
    offers = [offer for offer in kinds.values() if offer.features]
    for name, counts in machine.instance_counts().items():
        group = groups[name]
        more = counts.starting if group.problem or group.limit else group.nodes_max - counts.ready
        if more > 0:
            offers.append(_offer_of_group(group, more))
    offers.sort(key=lambda offer: -offer.free.get("memory", 0))
    offers = sorted(offers[:OFFERS_MAX], key=lambda offer: offer.price)
    sample = list(itertools.islice(machine.waiting(), _WAITING_MAX))
    specs = Counter(row.spec for row in sample if row.wait_reason != NO_SUITABLE_NODE)
    for spec, count in specs.items():
        _take(offers, needs_of(spec), count * machine.waiting_count // len(sample))
    return offers


def _offer_of_group(group: NodeGroupRow, nodes: int) -> Offer:
    if not group.is_known:
        # Until the group's first node has joined, assume that each node fits one sandbox.
        return Offer(None, _price(group), {}, {}, {"slots": nodes})
    capacity = _amounts(group.capacity)
    free = {key: nodes * amount for key, amount in capacity.items()}
    return Offer(_features(group.runtimes, group.labels), _price(group), capacity, capacity, free)


def _take(offers: Iterable[Offer], needs: Needs, count: int) -> None:
    for offer in offers:
        taken = min(count, offer.room_for(needs))
        count -= taken
        for key in offer.free:
            offer.free[key] -= taken * needs.amounts.get(key, 0)


def _features(runtimes: Iterable[RuntimeRow], labels: Pairs) -> frozenset[str]:
    features = {runtime.name for runtime in runtimes if runtime.ready}
    by_key = dict(labels) if features else {}
    if by_key.get(EGRESS_LABEL) == EGRESS_READY:
        features.add(_EGRESS)
    if PULLS_IMAGES_LABEL in by_key:
        features.add(_IMAGES)
    return frozenset(features)


def _price(group: NodeGroupRow | None) -> float:
    return 0.0 if group is None else group.price * GIB / (group.capacity.memory_bytes or GIB)


def _amounts(resources: ResourceAmounts) -> Amounts:
    basic = {
        "cpu": resources.cpu_millicores,
        "memory": resources.memory_bytes,
        "disk": resources.disk_bytes,
    }
    return {**basic, "slots": resources.slots, **dict(resources.devices)}


def _fit_count(needed: Amounts, available: Amounts) -> int:
    """Return how many times the amounts `needed` fit into the amounts `available`."""
    return max(0, min(available.get(key, 0) // amount for key, amount in needed.items() if amount))
