"""Asks the other regions what has changed. Only the leader does it, every 1.5 seconds.

If nothing has changed, the answer is short. If a region does not answer for an hour, its tokens
are refused here, because some of them may have been revoked.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass
from typing import Final

import grpc.aio
from msgspec.structs import replace
from prism.region.v1 import region_pb2 as pb
from prism.region.v1 import region_pb2_grpc

from prism_common.errors import PrismError
from prism_common.rpc.channels import ChannelPool
from prism_common.rpc.status import from_rpc_error
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.regions.directory import proof, read_directory
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.regions import LeaveRegions, PutRegions, RegionAccess, RegionRow
from prism_control.state.results import Result

logger = logging.getLogger(__name__)

_INTERVAL_S: Final = 1.5
#: With many regions, they ask less often, so that each is asked at most so many times a second.
_CALLS_PER_S_MAX: Final = 10
_TIMEOUT_S: Final = 5.0
#: How often it is written down that a region still has the same tokens.
_CONFIRM_MS: Final = 600_000
#: For how long the tokens of a region are accepted that does not answer.
LEASE_MS: Final = 3_600_000


@dataclass(slots=True)
class Contact:
    """What is known about another region. A new leader begins without knowledge.

    Attributes:
        seen_ms: When it has answered last, in milliseconds since 1970; 0: it has not.
        round_trip_s: How long that took.
        version: Of the directory that it has sent.
        problem: Why it does not answer; empty: it does.
    """

    seen_ms: int = 0
    round_trip_s: float = 0.0
    nodes: int = 0
    sandboxes: int = 0
    room: int = 0
    version: bytes = b""
    problem: str = ""

    def note(self, answer: pb.ExchangeRegionResponse) -> None:
        """Record an answer."""
        self.seen_ms = time.time_ns() // 1_000_000
        self.nodes, self.sandboxes, self.room = answer.nodes, answer.sandboxes, answer.room


class RegionExchange:
    """Keeps what this cluster knows about other regions up to date.

    Args:
        cluster_id: Id of this cluster.
        machine: Returns the replicated state.
        submit: Proposes a command with its approximate size.
        now_ms: Returns the time of the cluster.
        cipher: Decrypts the secret of this region.
        peers: Channels to control nodes.
        addresses: Returns the addresses at which other regions reach this cluster.
    """

    def __init__(
        self,
        cluster_id: str,
        machine: Callable[[], Machine],
        submit: Callable[[Command, int], Awaitable[Result]],
        now_ms: Callable[[], int],
        cipher: SecretCipher,
        peers: ChannelPool,
        addresses: Callable[[], Sequence[str]],
    ) -> None:
        self._cluster_id = cluster_id
        self._machine = machine
        self._submit = submit
        self._now_ms = now_ms
        self._cipher = cipher
        self._peers = peers
        self.addresses = addresses
        #: By the id of the cluster.
        self.contacts: dict[str, Contact] = {}

    async def run(self) -> None:
        """Ask the regions until cancelled. One that does not answer delays no other one."""
        async with asyncio.TaskGroup() as tasks:
            keepers: dict[str, asyncio.Task[None]] = {}
            while True:
                own = self._machine().region_of(self._cluster_id)
                if own is None and self._machine().all_regions():
                    # It was removed, or the state comes from a backup, which makes a new cluster.
                    await self._propose(LeaveRegions())
                others = {row.cluster_id for row in self._machine().regions()} if own else set()
                others.discard(self._cluster_id)
                for key in others - keepers.keys():
                    self.contacts.setdefault(key, Contact())
                    keepers[key] = tasks.create_task(self._keep(key))
                for key in keepers.keys() - others:
                    keepers.pop(key).cancel()
                    del self.contacts[key]
                if own is not None and own.api != tuple(self.addresses()):
                    now_ms = max(self._now_ms(), own.change_ms + 1)
                    new = replace(own, api=tuple(self.addresses()), change_ms=now_ms)
                    await self._propose(PutRegions((new,)))
                await asyncio.sleep(_INTERVAL_S)

    async def _keep(self, cluster_id: str) -> None:
        contact, turn = self.contacts[cluster_id], 0
        while (row := self._machine().region_of(cluster_id)) is not None:
            try:
                await self._ask(row, contact, row.api[turn % len(row.api)])
                contact.problem = ""
            except PrismError as error:
                turn += 1  # another control node may answer
                if not contact.problem:
                    logger.warning("region %s does not answer: %s", row.name, error)
                contact.problem = str(error)
                await self._end_lease(cluster_id)
            await asyncio.sleep(max(_INTERVAL_S, len(self.contacts) / _CALLS_PER_S_MAX))

    async def _ask(self, row: RegionRow, contact: Contact, address: str) -> None:
        began_s = time.monotonic()
        request = pb.ExchangeRegionRequest(version=contact.version)
        answer = await exchange(self._peers, address, request, proof(self._machine(), self._cipher))
        contact.round_trip_s = time.monotonic() - began_s
        access = self._machine().region_access(row.cluster_id)
        contact.note(answer)
        if answer.content:
            await self.accept(answer)
            contact.version = answer.version
        elif access is not None and self._now_ms() - access.confirm_ms > _CONFIRM_MS:
            await self._propose(replace(access, confirm_ms=self._now_ms()))

    async def accept(self, answer: pb.ExchangeRegionResponse) -> None:
        """Store what another region has sent."""
        content = answer.content
        directory = read_directory(content)
        self.contacts.setdefault(directory.cluster_id, Contact()).note(answer)
        known = {row.cluster_id: row for row in self._machine().all_regions()}
        new = tuple(row for row in directory.regions if known.get(row.cluster_id) != row)
        if new:
            await self._submit(PutRegions(new), len(content))
        access = RegionAccess(
            directory.cluster_id, directory.tokens, directory.projects, self._now_ms()
        )
        await self._submit(access, len(content))

    async def _end_lease(self, cluster_id: str) -> None:
        access = self._machine().region_access(cluster_id)
        if access and access.tokens and self._now_ms() - access.confirm_ms > LEASE_MS:
            logger.warning("the tokens of a region are refused, because it does not answer")
            self.contacts[cluster_id].version = b""
            await self._propose(replace(access, tokens=()))

    async def _propose(self, command: Command) -> None:
        try:
            await self._submit(command, 1000)
        except PrismError as error:  # the next round repeats it
            logger.warning("a change of regions was not committed: %s", error)


async def exchange(
    peers: ChannelPool,
    address: str,
    request: pb.ExchangeRegionRequest,
    metadata: tuple[tuple[str, str], ...],
) -> pb.ExchangeRegionResponse:
    """Call another region.

    Raises:
        RemoteError: It refused the call, or does not answer.
    """
    channel = peers.get(address)
    stub: region_pb2_grpc.RegionExchangeServiceAsyncStub
    stub = region_pb2_grpc.RegionExchangeServiceStub(channel)
    try:
        return await stub.ExchangeRegion(request, timeout=_TIMEOUT_S, metadata=metadata)
    except grpc.aio.AioRpcError as error:
        raise from_rpc_error(error) from None
