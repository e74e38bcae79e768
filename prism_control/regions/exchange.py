"""Long-polls the other regions for changes. Only the leader does this.

A region answers at once if its tokens or projects change, and otherwise after two seconds, with few
bytes. If it does not answer for an hour, its tokens are refused here: some may have been revoked.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Sequence
from dataclasses import dataclass, field
from typing import Final

import grpc.aio
from msgspec.structs import replace
from prism.region.v1 import region_pb2 as pb
from prism.region.v1 import region_pb2_grpc

from prism_contract.errors import PrismError, WrongStateError
from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.status import from_rpc_error
from prism_control.encoding.secret_cipher import SecretCipher
from prism_control.regions.directory import (
    Directory,
    Summary,
    encode_regions,
    own_authority,
    proof,
    read_directory,
    read_regions,
    read_summary,
    regions_version,
)
from prism_control.state.commands import Command
from prism_control.state.machine import Machine
from prism_control.state.regions import (
    IMAGE_NAMES_VERSION,
    LeaveRegions,
    PutRegions,
    RegionAccess,
    RegionRow,
    SetRegionUse,
)
from prism_control.state.results import Result

logger = logging.getLogger(__name__)

#: How long a region may delay its response while nothing changes.
_INTERVAL_S: Final = 2.0
#: With many regions, the delay is longer, so that each region sends at most this number of
#: responses per second.
_CALLS_PER_S_MAX: Final = 5
#: The pause after an empty response.
_PAUSE_MIN_S: Final = 0.2
#: The pause is longer after a large response, because each change becomes a log entry.
_BYTES_PER_S_MAX: Final = 250_000
#: Time for a call to another region, in addition to the wait that the call asks for.
_TIMEOUT_S: Final = 5.0
#: How often the leader looks for regions that have joined or left.
_MEMBERSHIP_POLL_S: Final = 1.0
#: How often the leader commits that a region has confirmed its unchanged tokens.
_CONFIRM_MS: Final = 600_000
#: How long the tokens of a region are still accepted after it has stopped responding.
LEASE_MS: Final = 3_600_000


@dataclass(slots=True)
class RegionContact:
    """The leader's in-memory state about another region. A new leader begins with none.

    Attributes:
        seen_ms: The time of its last response, in milliseconds since 1970, or 0 if there was none.
        round_trip_s: The estimated round-trip time, or 0 if it is not known yet.
        problem: Why the region does not respond, or empty if it responds.
        summary: Its latest summary, minus the resources of the sandboxes that were sent there
            since.
        request: The next request, with the versions that this region has.
        regions_version: The version of the rows of regions that it has sent last.
        sent_change_ms: The change time of the last row of this region that was sent to it.
        lacks_images: The copy of its directory has no images, because this cluster could not
            store them yet.
    """

    seen_ms: int = 0
    round_trip_s: float = 0.0
    problem: str | None = None
    summary: Summary = field(default_factory=Summary)
    encoded_summary: bytes = b""
    request: pb.ExchangeRegionRequest = field(default_factory=pb.ExchangeRegionRequest)
    regions_version: bytes = b""
    sent_change_ms: int = 0
    lacks_images: bool = False


class RegionExchange:
    """Keeps this cluster's data about other regions up to date.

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
        #: The state of each other region, by its cluster id.
        self.contacts: dict[str, RegionContact] = {}

    async def run(self) -> None:
        """Poll the regions until cancelled. A region that hangs does not delay the others."""
        async with asyncio.TaskGroup() as tasks:
            pollers: dict[str, asyncio.Task[None]] = {}
            while True:
                own = self._machine().region_of(self._cluster_id)
                if own is None and self._machine().all_regions():
                    # This region was removed, or it is a new cluster that was restored from a
                    # backup.
                    await self._propose(LeaveRegions())
                others = {row.cluster_id for row in self._machine().regions()} if own else set()
                others.discard(self._cluster_id)
                for key in others - pollers.keys():
                    self.contacts.setdefault(key, RegionContact())
                    pollers[key] = tasks.create_task(self._poll_region(key))
                for key in pollers.keys() - others:
                    pollers.pop(key).cancel()
                    del self.contacts[key]
                api = tuple(self.addresses())
                authority = own_authority()
                if own is not None and (own.api, own.authority) != (api, authority):
                    now_ms = max(self._now_ms(), own.change_ms + 1)
                    new = replace(own, api=api, authority=authority, change_ms=now_ms)
                    await self._propose(PutRegions((new,)))
                await asyncio.sleep(_MEMBERSHIP_POLL_S)

    async def _poll_region(self, cluster_id: str) -> None:
        contact = self.contacts[cluster_id]
        turn = 0
        while True:
            interval_s = max(_INTERVAL_S, len(self.contacts) / _CALLS_PER_S_MAX)
            row = self._machine().region_of(cluster_id)
            if row is None:  # `run` ends this task, unless the region comes back
                await asyncio.sleep(interval_s)
                continue
            if contact.lacks_images and self._machine().command_version >= IMAGE_NAMES_VERSION:
                contact.request.directory_version = b""
            is_current = contact.round_trip_s and not contact.problem
            contact.request.wait_ms = int(1000 * interval_s) if is_current else 0
            try:
                pause_s = await self._ask(row, contact, row.api[turn % len(row.api)])
                contact.problem = None
            except Exception as error:  # no answer, however damaged, may end the leader
                turn += 1  # another control node may answer
                if not contact.problem:
                    logger.warning(
                        "region %s does not answer: %s",
                        row.name,
                        error,
                        exc_info=not isinstance(error, PrismError),
                    )
                contact.problem = str(error) or type(error).__name__
                await self._end_lease(cluster_id)
                pause_s = interval_s / 2 if turn % len(row.api) == 0 else _PAUSE_MIN_S
            await asyncio.sleep(pause_s)

    async def _ask(self, row: RegionRow, contact: RegionContact, address: str) -> float:
        """Poll a region once, and return the pause before the next poll."""
        began_s = time.monotonic()
        metadata = proof(self._machine(), self._cipher)
        answer = await exchange(self._peers.get(address), contact.request, metadata)
        took_s = max(0.0, time.monotonic() - began_s - answer.waited_us / 1e6)
        # Load can only delay a response, so let the estimate fall at once, but rise only slowly.
        contact.round_trip_s = min(took_s, 1.25 * contact.round_trip_s or took_s)
        await self.accept(answer, row.cluster_id)
        access = self._machine().region_access(row.cluster_id)
        if access is not None and self._now_ms() - access.confirm_ms > _CONFIRM_MS:
            await self._propose(replace(access, confirm_ms=self._now_ms()))
        if answer.regions_version == contact.regions_version != regions_version(self._machine()):
            # Its rows were merged here, so the difference is a row that it lacks.
            await self._send_own_row(contact, address)
        return _PAUSE_MIN_S + answer.ByteSize() / _BYTES_PER_S_MAX

    async def _send_own_row(self, contact: RegionContact, address: str) -> None:
        """Send this region's row once. The other region cannot poll it from an old address."""
        own = self._machine().region_of(self._cluster_id)
        if own is None or own.change_ms == contact.sent_change_ms:
            return
        request = pb.ExchangeRegionRequest(
            regions=encode_regions((own,)),
            directory_version=contact.request.directory_version,
            summary_version=contact.request.summary_version,
        )
        try:
            await exchange(self._peers.get(address), request, proof(self._machine(), self._cipher))
            contact.sent_change_ms = own.change_ms
        except PrismError as error:  # the next poll repeats it
            logger.warning("%s has not stored the addresses of this region: %s", address, error)

    async def accept(self, answer: pb.ExchangeRegionResponse, cluster_id: str = "") -> None:
        """Store the data that another region has sent.

        Args:
            answer: The other region's answer.
            cluster_id: The id of the region. Empty for a joining region, whose response contains
                the id.

        Raises:
            PrismError: The answer is wrong, or was not committed.
        """
        directory = read_directory(answer.directory) if answer.directory or not cluster_id else None
        if directory is not None and cluster_id not in ("", directory.cluster_id):
            raise WrongStateError("another cluster answers at its address")
        cluster_id = directory.cluster_id if directory is not None else cluster_id
        contact = self.contacts.setdefault(cluster_id, RegionContact())
        if answer.regions:
            known = set(self._machine().all_regions())
            if new := tuple(row for row in read_regions(answer.regions) if row not in known):
                await self._submit(PutRegions(new), len(answer.regions))
            contact.regions_version = answer.regions_version
        contact.request.wants_regions = answer.regions_version not in (
            contact.regions_version,
            regions_version(self._machine()),
        )
        if directory is not None:
            await self.store(directory, len(answer.directory))
            contact.request.directory_version = answer.directory_version
        try:
            await self._accept_summary(cluster_id, contact, answer)
        except PrismError as error:
            # It has answered, so its tokens stay valid, and the next call waits for changes.
            logger.warning("the summary of a region is ignored: %s", error)
            contact.summary = Summary()
        contact.seen_ms = time.time_ns() // 1_000_000

    async def store(self, directory: Directory, size_bytes: int) -> None:
        """Replace the copy of a region's tokens and projects.

        Raises:
            PrismError: It was not committed.
        """
        has_images = self._machine().command_version >= IMAGE_NAMES_VERSION
        access = RegionAccess(
            directory.cluster_id,
            directory.tokens,
            directory.projects,
            self._now_ms(),
            needs_tokens=directory.needs_tokens,
            revoked=directory.revoked,
            images=directory.images if has_images else (),
        )
        await self._submit(access, size_bytes)
        if contact := self.contacts.get(directory.cluster_id):
            # Request the directory again, because the replaced copy may have been newer.
            contact.request.directory_version = b""
            contact.lacks_images = not has_images

    async def _accept_summary(
        self, cluster_id: str, contact: RegionContact, answer: pb.ExchangeRegionResponse
    ) -> None:
        if not (answer.summary or contact.encoded_summary):
            # The region could not compute a summary.
            return
        # Without a new summary, decode the old one again. This restores the room that was
        # subtracted for sandboxes which never arrived.
        contact.summary = read_summary(answer.summary or contact.encoded_summary)
        access = self._machine().region_access(cluster_id)
        used = tuple(contact.summary.used.items())
        if access is not None and access.used != used:
            await self._submit(SetRegionUse(cluster_id, used), len(answer.summary))
        if answer.summary:
            contact.encoded_summary = answer.summary
            contact.request.summary_version = answer.summary_version

    async def _end_lease(self, cluster_id: str) -> None:
        access = self._machine().region_access(cluster_id)
        if access and not access.is_suspended and self._now_ms() - access.confirm_ms > LEASE_MS:
            logger.warning("the tokens of a region are refused, because it does not answer")
            self.contacts[cluster_id].request.directory_version = b""
            await self._propose(replace(access, is_suspended=True))

    async def _propose(self, command: Command) -> None:
        try:
            await self._submit(command, 1000)
        except PrismError as error:  # the next round repeats it
            logger.warning("a change of regions was not committed: %s", error)


async def exchange(
    channel: grpc.aio.Channel,
    request: pb.ExchangeRegionRequest,
    metadata: tuple[tuple[str, str], ...],
) -> pb.ExchangeRegionResponse:
    """Call another region.

    Raises:
        RemoteError: It refused the call, or does not answer.
    """
    stub: region_pb2_grpc.RegionExchangeServiceAsyncStub
    stub = region_pb2_grpc.RegionExchangeServiceStub(channel)
    try:
        return await stub.ExchangeRegion(
            request, timeout=_TIMEOUT_S + request.wait_ms / 1000, metadata=metadata
        )
    except grpc.aio.AioRpcError as error:
        raise from_rpc_error(error) from None
