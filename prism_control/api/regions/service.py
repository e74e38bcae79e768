"""RegionService: connects this cluster with others."""

import asyncio
import contextlib
import logging
import math
import time
from collections.abc import Callable, Iterable
from typing import Final

from google.protobuf import empty_pb2
from msgspec.structs import replace
from prism.region.v1 import region_pb2 as pb
from prism.region.v1 import region_pb2_grpc

from prism_contract.addresses import parse_address
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    WrongStateError,
)
from prism_contract.limits import (
    KIB,
    MEMORY_BYTES_DEFAULT,
    MESSAGE_BYTES_MAX,
    RESERVED_MEMORY_DIVISOR,
)
from prism_contract.names import shorten
from prism_contract.regions import tag_of_region, validate_region_name
from prism_contract.rpc import tls, trust
from prism_contract.rpc.channels import ChannelPool, open_without_client_certificate
from prism_contract.tokens import split_token
from prism_control.calls.context import ApiContext, commit, wait_for_members
from prism_control.calls.forward import Context
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.regions.directory import (
    OwnRegion,
    Summary,
    encode_regions,
    new_secret,
    own_authority,
    proof,
    read_directory,
    read_regions,
    regions_version,
)
from prism_control.regions.exchange import LEASE_MS, RegionContact, RegionExchange, exchange
from prism_control.scheduler.regions import Needs, count_room
from prism_control.state.regions import REGIONS_MAX, LeaveRegions, PutRegions, RegionRow
from prism_daemon_base import tokens

logger = logging.getLogger(__name__)

#: API addresses in a request to join a region. More are refused.
_ADDRESSES_MAX: Final = 7
#: Advice for the user if the other cluster refuses a join, by error reason; if empty, use the
#: error's own message.
_ADVICE_BY_REASON: Final = {
    "UNAUTHENTICATED": "add `--token` with a valid token of that cluster",
    "PERMISSION_DENIED": "the token in `--token` needs the role operator",
    "UNIMPLEMENTED": "this is not the API port of a control node, which is usually 8008",
    "ALREADY_EXISTS": "",
    "INVALID_ARGUMENT": "",
}
_NOT_CONNECTED: Final = (
    "it does not answer, or only one of the clusters uses TLS; the log of the leader says more"
)
_NOT_TRUSTED: Final = (
    "the connection broke, or its certificate has expired or is not that of a control node of its "
    "authority; the log of the leader says more"
)
#: Time to fetch the other region's certificate authority from one address.
_CONNECT_TIMEOUT_S: Final = 3.0
#: The longest time for which a long poll of another region stays open.
_WAIT_MAX_S: Final = 60.0
_DEFAULT_SANDBOX: Final = Needs(
    frozenset(), {"memory": MEMORY_BYTES_DEFAULT // RESERVED_MEMORY_DIVISOR, "slots": 1}
)
#: Upper limit for the room that a region reports, so that it fits into the field.
_ROOM_MAX: Final = 1 << 62


class RegionServicer(
    region_pb2_grpc.RegionServiceServicer, region_pb2_grpc.RegionExchangeServiceServicer
):
    """Implements RegionService and RegionExchangeService on a control node.

    Args:
        api: The replicated state and the leader.
        own: Describes this region.
        cluster_id: Returns the id of this cluster.
        exchange: Returns the component that polls the other regions; None means that this control
            node is not the leader.
        peers: Channels to control nodes.
    """

    def __init__(
        self,
        api: ApiContext,
        own: OwnRegion,
        cluster_id: Callable[[], str],
        exchange: Callable[[], RegionExchange | None],
        peers: ChannelPool,
    ) -> None:
        self._api = api
        self._cluster_id = cluster_id
        self._exchange = exchange
        self._peers = peers
        self._own = own
        #: A lock, so that only one call examines each change of the state, however many regions
        #: wait.
        self._watch_lock = asyncio.Lock()
        #: Without it, two first joins could store the secret of one and the digest of the other.
        self._register_lock = asyncio.Lock()

    async def ListRegions(
        self, request: pb.ListRegionsRequest, context: Context
    ) -> pb.ListRegionsResponse:
        """List the regions, with what the leader knows about them."""

        async def find(request: pb.ListRegionsRequest, left_s: float) -> pb.ListRegionsResponse:
            leader = self._exchange()
            contacts = leader.contacts if leader is not None else {}
            return pb.ListRegionsResponse(
                regions=[
                    self._proto(row, contacts.get(row.cluster_id))
                    for row in self._api.machine().regions()
                ]
            )

        return await self._api.forwarder.call(request, context, find)

    def _proto(self, row: RegionRow, contact: RegionContact | None) -> pb.Region:
        machine = self._api.machine()
        region = pb.Region(name=row.name, api_addresses=row.api, authority=row.authority.decode())
        summary = Summary()
        access = machine.region_access(row.cluster_id)
        if row.cluster_id == self._cluster_id():
            region.is_here = True
            summary = self._own.summary()[0]
            region.tokens = len(machine.tokens.rows)
            region.projects = sum(
                bool(each.name and not each.region) for each in machine.projects()
            )
        elif contact is not None:
            region.problem = contact.problem or ""
            summary = contact.summary
            if contact.seen_ms:
                region.last_contact_time.FromMilliseconds(contact.seen_ms)
            if contact.round_trip_s:
                region.round_trip.FromMicroseconds(int(contact.round_trip_s * 1e6))
        if access is not None:
            region.tokens = len(access.tokens)
            region.projects = len(access.projects)
            if region.problem:
                region.lease_end_time.FromMilliseconds(access.confirm_ms + LEASE_MS)
        region.nodes = summary.nodes
        region.sandboxes = summary.sandboxes
        region.room = min(count_room(summary.offers, _DEFAULT_SANDBOX), _ROOM_MAX)
        return region

    async def JoinRegion(self, request: pb.JoinRegionRequest, context: Context) -> pb.Region:
        """Connect two clusters, and thus all regions that they know."""
        validate_region_name(request.name, "name")
        if request.here:
            validate_region_name(request.here, "here")
        if not 1 <= len(request.api_addresses) <= _ADDRESSES_MAX:
            raise InvalidArgumentError(
                f"api_addresses: use 1 to {_ADDRESSES_MAX}", field="api_addresses"
            )
        addresses = [str(parse_address(each, "api_addresses")) for each in request.api_addresses]

        async def join(request: pb.JoinRegionRequest, left_s: float) -> pb.Region:
            was_region = bool(self._api.region())
            if was_region and request.here not in ("", self._api.region()):
                text = f"here: this cluster is the region {self._api.region()} already"
                raise WrongStateError(text, field="here")
            if request.name == (self._api.region() or request.here):
                raise AlreadyExistsError(
                    f"name: {request.name} is the name of this cluster: use another one",
                    field="name",
                )
            authority = await _authority_of(addresses, request.token)
            await self._register_own_region(request.here)
            rows = encode_regions(self._api.machine().all_regions())
            hello = pb.ExchangeRegionRequest(
                regions=rows,
                name=request.name,
                wants_regions=True,
                directory=self._own.directory().content,
            )
            metadata = (tokens.to_metadata(request.token),) if request.token else ()
            try:
                answer = await self._call_first(addresses, hello, metadata, authority)
            except PrismError as error:
                # Another join may have succeeded in the meantime.
                is_alone = len(self._api.machine().regions()) == 1
                # If the answer was lost, the other cluster may have this region's secret already.
                if not was_region and is_alone and error.reason in _ADVICE_BY_REASON:
                    await commit(self._api, LeaveRegions(), 50)
                advice = _ADVICE_BY_REASON.get(error.reason) or error.message
                # This error comes from gRPC, whose message is too technical for most users.
                if error.reason == "UNAVAILABLE":
                    logger.warning("cannot call %s: %s", addresses[-1], error.message)
                    advice = _NOT_CONNECTED if authority is None else _NOT_TRUSTED
                raise WrongStateError(f"{addresses[0]} has not joined: {advice}") from None
            leader = self._leader()
            await leader.accept(answer)
            if (row := self._api.machine().region(request.name)) is not None:
                return self._proto(row, leader.contacts.get(row.cluster_id))
            raise WrongStateError(f"{addresses[0]} has not joined: try again")

        return await self._api.forwarder.call(request, context, join)

    def _leader(self) -> RegionExchange:
        leader = self._exchange()
        if leader is None:
            raise WrongStateError("this control node does not lead any more: try again")
        return leader

    async def _call_first(
        self,
        addresses: list[str],
        request: pb.ExchangeRegionRequest,
        metadata: tuple[tuple[str, str], ...],
        authority: trust.Authorities | None = None,
    ) -> pb.ExchangeRegionResponse:
        """Return the answer of the first control node that gives one.

        Args:
            addresses: Its API addresses.
            request: The request.
            metadata: The credentials of the caller.
            authority: The certificate authority of a cluster that is not a region yet, and would
                refuse this node's certificate; None means that the cluster is a region, or does not
                use TLS.
        """

        async def call(address: str) -> pb.ExchangeRegionResponse:
            if authority is None:
                return await exchange(self._peers.get(address), request, metadata)
            async with open_without_client_certificate(address, authority) as channel:
                return await exchange(channel, request, metadata)

        for address in addresses[:-1]:
            try:
                return await call(address)
            except PrismError as error:
                if error.reason != "UNAVAILABLE":
                    raise
        return await call(addresses[-1])

    async def _register_own_region(self, name: str, known: Iterable[RegionRow] = ()) -> None:
        """Make this cluster a region with this name, or renew its row for a join.

        The row gets a later change time than the `known` rows from other regions, because those
        regions may have marked it as removed.

        Raises:
            InvalidArgumentError: This cluster is not a region yet, and no name is given.
            AlreadyExistsError: This cluster is already a region with another name.
        """
        cluster_id = self._cluster_id()
        async with self._register_lock:
            own = self._api.machine().region_of(cluster_id)
            if own is not None and name not in ("", own.name):
                raise AlreadyExistsError(f"it is the region {own.name} already: use this name")
            if own is None and not name:
                raise InvalidArgumentError("this cluster needs a name, too: add `--here NAME`")
            if own is None:
                await wait_for_members(self._api.cipher.is_ready, math.inf)
                command, digest = new_secret(self._api.cipher)
                await commit(self._api, command, 500)
                own = RegionRow(name, cluster_id, tuple(self._leader().addresses()), digest, 0)
            rows = (*known, *self._api.machine().all_regions())
            times_ms = [row.change_ms + 1 for row in rows if row.cluster_id == cluster_id]
            change_ms = max(time.time_ns() // 1_000_000, *times_ms, 0)
            own = replace(own, change_ms=change_ms, authority=own_authority())
            await commit(self._api, PutRegions((own,)), 500)

    async def DeleteRegion(
        self, request: pb.DeleteRegionRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove this cluster from the regions, or remove another region that is lost."""

        async def remove(request: pb.DeleteRegionRequest, left_s: float) -> empty_pb2.Empty:
            machine = self._api.machine()
            row = machine.region(request.name)
            if row is None:
                raise NotFoundError(
                    f"there is no region {shorten(request.name)}",
                    field="name",
                    metadata={"resource": "region"},
                )
            check_older_than_call(self._api, f"region {row.name}", row.change_ms)
            gone = replace(row, is_gone=True, change_ms=max(machine.now_ms, row.change_ms + 1))
            if row.cluster_id != self._cluster_id():
                await commit(self._api, once(self._api, request, PutRegions((gone,))), 500)
                return empty_pb2.Empty()
            others = [each for each in machine.regions() if each is not row]
            # A region that does not respond learns of the removal from the other regions.
            await asyncio.gather(*(self._send_row(each, gone) for each in others))
            await commit(self._api, once(self._api, request, LeaveRegions()), 50)
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, remove, empty_pb2.Empty)

    async def _send_row(self, region: RegionRow, row: RegionRow) -> None:
        request = pb.ExchangeRegionRequest(regions=encode_regions((row,)))
        try:
            metadata = proof(self._api.machine(), self._api.cipher)
            await self._call_first(list(region.api), request, metadata)
        except PrismError:
            return

    async def ExchangeRegion(
        self, request: pb.ExchangeRegionRequest, context: Context
    ) -> pb.ExchangeRegionResponse:
        """Tell another region what has changed."""
        if not request.regions:
            began_s = time.monotonic()
            if not request.wants_regions:
                await self._wait_for_directory(request)
            waited_us = int(1e6 * (time.monotonic() - began_s))
            return self._answer(request, waited_us)

        async def merge(
            request: pb.ExchangeRegionRequest, left_s: float
        ) -> pb.ExchangeRegionResponse:
            rows = read_regions(request.regions)
            directory = read_directory(request.directory) if request.directory else None
            others = {row.cluster_id for row in rows} - {self._cluster_id()}
            if directory is not None and directory.cluster_id not in others:
                raise InvalidArgumentError("it is the same cluster: use the address of another one")
            if request.name:
                _check_names(
                    [*self._api.machine().all_regions(), *rows], request.name, self._cluster_id()
                )
                _check_authorities([*self._api.machine().all_regions(), *rows], self._cluster_id())
                await self._register_own_region(validate_region_name(request.name, "name"), rows)
            await commit(self._api, PutRegions(rows), len(request.regions))
            if directory is not None:
                await self._leader().store(directory, len(request.directory))
            return self._answer(request)

        return await self._api.forwarder.call(request, context, merge)

    async def _wait_for_directory(self, request: pb.ExchangeRegionRequest) -> None:
        """Wait until the directory differs from the caller's version, at most `wait_ms`."""
        version = request.directory_version
        if version != self._own.directory().version:
            return
        with contextlib.suppress(TimeoutError):
            async with asyncio.timeout(min(request.wait_ms / 1000, _WAIT_MAX_S)), self._watch_lock:
                while version == self._own.directory().version:
                    await self._api.changed.wait()

    def _answer(
        self, request: pb.ExchangeRegionRequest, waited_us: int = 0
    ) -> pb.ExchangeRegionResponse:
        machine = self._api.machine()
        answer = pb.ExchangeRegionResponse(
            regions_version=regions_version(machine), waited_us=waited_us
        )
        if (part := self._own.directory()).version != request.directory_version:
            answer.directory_version, answer.directory = part
        if request.wants_regions:
            answer.regions = encode_regions(machine.all_regions())
        # Agents and tenants influence the summary, so an error in it must not block revocations.
        try:
            part = self._own.summary()[1]
        except Exception:
            logger.exception("other regions get no summary of this one")
            return answer
        if answer.ByteSize() + len(part.content) > MESSAGE_BYTES_MAX - KIB:
            logger.warning("the summary is too large for this answer to another region")
        elif part.version != request.summary_version:
            answer.summary_version, answer.summary = part
        return answer


async def _authority_of(addresses: Iterable[str], token: str) -> trust.Authorities | None:
    """Return the authority of the cluster that has made a token; None without TLS.

    Raises:
        WrongStateError: Only one of the clusters uses TLS, or no control node has this authority.
    """
    fingerprint = split_token(token)[1]
    if not tls.is_enabled():
        if fingerprint:
            raise WrongStateError("the other cluster uses TLS, and this one does not")
        return None
    if not fingerprint:
        raise WrongStateError(
            "this cluster uses TLS, so the other one must too: add `--token` with all that "
            "`prismctl token create NAME --role operator` prints there"
        )
    problem = ""
    for address in addresses:
        try:
            async with asyncio.timeout(_CONNECT_TIMEOUT_S):
                return await trust.fetch_authority(address, fingerprint)
        except OSError as error:
            problem = f"{address} does not answer: {error.strerror or 'timed out'}"
        except trust.UntrustedError as error:
            problem = error.message
    raise WrongStateError(problem)


def _check_authorities(rows: Iterable[RegionRow], cluster_id: str) -> None:
    """Check that no two regions have the same authority. Their agents could register in both.

    Raises:
        InvalidArgumentError: Two regions have the same authority.
    """
    latest = {row.cluster_id: row for row in sorted(rows, key=lambda row: row.change_ms)}
    authorities = [
        row.authority for key, row in latest.items() if not row.is_gone and key != cluster_id
    ]
    authorities = [each for each in (*authorities, own_authority()) if each]
    if len(set(authorities)) < len(authorities):
        raise InvalidArgumentError(
            "two of the regions have the same certificate authority, so the nodes of one could "
            "register in the other: give each region an authority of its own"
        )


def _check_names(rows: Iterable[RegionRow], name: str, cluster_id: str) -> None:
    """Check that no two regions get the same name, or ids that end with the same digits.

    Args:
        rows: The regions that both sides of a join know.
        name: The name that this cluster is to have.
        cluster_id: This cluster's id.

    Raises:
        AlreadyExistsError: Two regions would conflict.
    """
    latest = {row.cluster_id: row for row in sorted(rows, key=lambda row: row.change_ms)}
    names = {key: row.name for key, row in latest.items() if not row.is_gone} | {cluster_id: name}
    if len(latest) >= REGIONS_MAX:
        raise WrongStateError(f"there can be at most {REGIONS_MAX} regions, with those that left")
    by_tag: dict[str, str] = {}
    for each in names.values():
        if (other := by_tag.get(tag_of_region(each))) is not None:
            problem = f"there is another region {each}"
            if other != each:
                problem = f"ids of sandboxes could not tell {each} from {other}"
            raise AlreadyExistsError(f"{problem}: use another name", field="name")
        by_tag[tag_of_region(each)] = each
