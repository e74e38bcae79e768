"""Parts of an agent's registration: the images, and the messages in which it is sent."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Collection, Mapping, Sequence
from types import MappingProxyType
from typing import Final, NamedTuple

from prism.agent.v1 import agent_pb2

from prism_agent.storage.usage_ledger import UsageLedger, UsageTotals
from prism_contract import limits

#: Registrations up to this size are one message. The limit of a gRPC message is 4 MiB.
_REGISTER_BYTES_MAX: Final = 3 * limits.MIB
#: A larger registration is sent in parts. A part ends once its reports exceed this size.
_PART_BYTES_MAX: Final = 1 * limits.MIB
#: Minimum time between two reports of the node's images. Each changes the state of the cluster.
_IMAGES_INTERVAL_S: Final = 5.0
#: Minimum time between two reports of the usage. The leader records them once a minute.
_USAGE_INTERVAL_S: Final = 60.0


class NodeData(NamedTuple):
    """The images and the objects of a node.

    Attributes:
        images: The sorted image names, as in prism.agent.v1.NodeImages.
        objects: For each object's reference: whether this node has only a part of the object.
        unlisted: The number of further complete objects that are not listed.
        sizes: By reference: what counts for quotas in bytes, and the digest of a pulled image.
        changed: The references whose entries may differ from the previous result of the same
            function; None if any may differ.
    """

    images: Sequence[str] = ()
    objects: Mapping[str, bool] = MappingProxyType({})
    unlisted: int = 0
    sizes: Mapping[str, tuple[int, str]] = MappingProxyType({})
    changed: Collection[str] | None = None

    def entry(self, reference: str) -> agent_pb2.ReportedObject:
        """Return the entry of the inventory for a reference."""
        size_bytes, digest = self.sizes.get(reference, (None, ""))
        return agent_pb2.ReportedObject(
            reference=reference,
            is_partial=self.objects.get(reference, False),
            digest=digest,
            is_only_size=reference not in self.objects,
            size_bytes=size_bytes,
        )


class ReportedImages:
    """Tracks which changes of the node's images must be reported to the leader.

    Args:
        images: Returns the current images and objects of the node.
    """

    def __init__(self, images: Callable[[], NodeData]) -> None:
        self._images = images
        self._reported = NodeData()
        #: Monotonic time of the last report.
        self._reported_s = 0.0
        #: Set if the leader must learn of a change at once.
        self._urgent = asyncio.Event()

    def current(self) -> agent_pb2.NodeImages:
        """Return the images for a registration."""
        self._reported = NodeData()
        self._reported_s = time.monotonic()
        return self._report(self._images()._replace(changed=None))

    def _report(self, current: NodeData) -> agent_pb2.NodeImages:
        """Return the differences to the last report."""
        before = self._reported
        self._reported = current
        references = current.changed
        if references is None:
            references = {**current.objects, **current.sizes, **before.objects, **before.sizes}
        report = agent_pb2.NodeImages(
            images=current.images, inventory=agent_pb2.Inventory(unlisted=current.unlisted)
        )
        for each in references:
            is_partial = current.objects.get(each)
            size = current.sizes.get(each)
            if is_partial is before.objects.get(each) and size == before.sizes.get(each):
                continue
            if is_partial is None and size is None:
                report.gone.append(each)
            else:
                report.inventory.listed.append(current.entry(each))
        return report

    def changes(self) -> agent_pb2.NodeImages | None:
        """Return the images for a heartbeat; None if there is nothing to report yet."""
        is_early = time.monotonic() - self._reported_s < _IMAGES_INTERVAL_S
        is_urgent = self._urgent.is_set()
        self._urgent.clear()
        if is_early and not is_urgent:
            return None
        before = self._reported
        report = self._report(current := self._images())
        is_same = current.images == before.images and current.unlisted == before.unlisted
        if is_same and not report.gone and not report.inventory.listed:
            return None
        self._reported_s = time.monotonic()
        return report

    def report_now(self) -> None:
        """Wake up `wait_urgent`, and make the next call of `changes` report all changes."""
        self._urgent.set()

    async def wait_urgent(self, timeout_s: float) -> None:
        """Wait for `report_now`, at most for `timeout_s`."""
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(timeout_s):
                await self._urgent.wait()


class ReportedUsage:
    """Tracks which totals of the usage ledger must be reported to the leader.

    Args:
        ledger: The resource usage of the sandboxes of each project.
    """

    def __init__(self, ledger: UsageLedger) -> None:
        self._ledger = ledger
        self._reported: dict[str, agent_pb2.UsageTotal] = {}
        #: Monotonic time of the last report.
        self._reported_s = float("-inf")

    def restart(self) -> None:
        """Report all totals in the next heartbeat, because a new session begins."""
        self._reported = {}
        self._reported_s = float("-inf")

    def changes(self) -> agent_pb2.NodeUsage | None:
        """Return the usage for a heartbeat; None if there is nothing to report yet."""
        if time.monotonic() - self._reported_s < _USAGE_INTERVAL_S:
            return None
        self._reported_s = time.monotonic()
        totals = {name: _total(name, sums) for name, sums in self._ledger.projects.items()}
        changed = [each for name, each in totals.items() if self._reported.get(name) != each]
        self._reported = totals
        return agent_pb2.NodeUsage(ledger_id=self._ledger.id, totals=changed) if changed else None


def _total(project: str, sums: UsageTotals) -> agent_pb2.UsageTotal:
    return agent_pb2.UsageTotal(
        project=project,
        starts=sums.starts,
        run_ms=int(sums.run_s * 1000),
        cpu_ms=int(sums.cpu_s * 1000),
        memory_mib_seconds=int(sums.memory_mib_s),
        disk_mib_seconds=int(sums.disk_mib_s),
        cpu_limit_ms=int(sums.cpu_limit_s * 1000),
        memory_limit_mib_seconds=int(sums.memory_limit_mib_s),
    )


def registration_messages(register: agent_pb2.Register) -> list[agent_pb2.SessionRequest]:
    """Return the messages that register an agent, in the order in which to send them."""
    if register.ByteSize() <= _REGISTER_BYTES_MAX:
        return [agent_pb2.SessionRequest(register=register)]
    messages: list[agent_pb2.SessionRequest] = []
    part: list[agent_pb2.SandboxReport] = []
    size = 0
    for report in register.sandboxes:
        if size > _PART_BYTES_MAX:
            messages.append(_part(part))
            part = []
            size = 0
        part.append(report)
        size += report.ByteSize()
    messages.append(_part(part))
    rest = agent_pb2.Register()
    rest.CopyFrom(register)
    del rest.sandboxes[:]
    messages.append(agent_pb2.SessionRequest(register=rest))
    return messages


def _part(sandboxes: list[agent_pb2.SandboxReport]) -> agent_pb2.SessionRequest:
    return agent_pb2.SessionRequest(register_part=agent_pb2.RegisterPart(sandboxes=sandboxes))
