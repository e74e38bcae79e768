"""Passes new sandboxes on to the region that suits them best.

The leader chooses, and commits its choice under the request id before it calls the other region. So
a repeated request goes to the same region, whatever has happened in the meantime.
"""

import asyncio
import math
from collections.abc import Awaitable, Callable, Sequence
from typing import Final

from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    RequestIdReusedError,
    WrongStateError,
)
from prism_contract.names import shorten, validate_request_id
from prism_contract.regions import HERE, matches
from prism_control.api.regions.calls import RegionCalls
from prism_control.api.regions.router import check_may_be_here
from prism_control.api.sandboxes.requests import COMMAND_BYTES, create_command, default_runtime
from prism_control.calls.context import ApiContext, current_project
from prism_control.calls.forward import REGION
from prism_control.regions.directory import OwnRegion
from prism_control.regions.exchange import RegionExchange
from prism_control.scheduler.regions import Candidate, choose, is_tied, needs_of
from prism_control.state.commands import CreateSandbox
from prism_control.state.projects import Placement
from prism_control.state.regions import PassOn
from prism_control.state.results import RefusalKind, Refused
from prism_daemon_base import caller
from prism_daemon_base.isolation import is_isolated

_CREATE: Final = "/prism.sandbox.v1.SandboxService/CreateSandbox"
_BATCH: Final = "/prism.sandbox.v1.SandboxService/BatchCreateSandboxes"
#: After this number of requests of a batch, the leader yields to the event loop. Each request
#: examines all regions.
_CHUNK_ITEMS: Final = 20


class RegionPlacer:
    """Serves creates on the leader: here, or in another region.

    Args:
        api: The replicated state and the leader.
        own: Describes this region.
        exchange: Returns the leader's state about the other regions; None means that this control
            node is not the leader.
        calls: Forwards calls to other regions.
    """

    def __init__(
        self,
        api: ApiContext,
        own: OwnRegion,
        exchange: Callable[[], RegionExchange | None],
        calls: RegionCalls,
    ) -> None:
        self._api = api
        self._own = own
        self._exchange = exchange
        self._calls = calls

    async def create(
        self,
        create_here: Callable[[pb.CreateSandboxRequest, float], Awaitable[bytes]],
        request: pb.CreateSandboxRequest,
        left_s: float,
    ) -> bytes:
        """Create a sandbox, and return it encoded."""
        if not self._api.region() or (region := (await self._decide([request]))[0]) is None:
            return await create_here(request, left_s)
        return await self._calls.answer_in_time(
            self._api.machine(), region, _CREATE, request, left_s
        )

    def stays_here(self, request: pb.CreateSandboxRequest) -> bool:
        """Return True only if `create` would pass a request on to `create_here`, unchanged.

        The call's metadata must name no other region, and no pattern.
        """
        if not (here := self._api.region()):
            return True
        machine = self._api.machine()
        project = current_project()
        row = machine.project(project)
        return (
            (row is None or row.placement is Placement.HERE)
            and machine.allows_region(project, here)
            and bool(request.spec.runtime or not machine.isolation(project))
            and machine.answer_to(request.request_id, project) is None
        )

    async def create_batch(
        self,
        create_here: Callable[[pb.BatchCreateSandboxesRequest, float], Awaitable[bytes]],
        request: pb.BatchCreateSandboxesRequest,
        left_s: float,
    ) -> bytes:
        """Create sandboxes, and return the encoded response. A gang stays together."""
        if not self._api.region():
            return await create_here(request, left_s)
        is_gang = request.all_or_nothing or bool(request.spread)
        regions = await self._decide(request.requests, is_gang=is_gang)
        if is_gang and len(set(regions)) > 1:
            raise RequestIdReusedError(
                "the request_ids of a gang must be all new, or all from an earlier request",
                field="request_id",
            )
        return await self._calls.spread(
            self._api.machine(),
            _BATCH,
            request,
            regions,
            left_s,
            lambda part: create_here(part, left_s),
        )

    async def _decide(
        self, requests: Sequence[pb.CreateSandboxRequest], *, is_gang: bool = False
    ) -> list[str | None]:
        """Return the region for each request.

        None means this one. A gang follows its first request.

        Raises:
            NotFoundError: No region matches the region pattern in the call's metadata.
            WrongStateError: The project may not use a region that the call asks for.
            RequestIdReusedError: The call names this region, but was forwarded to another region
                before.
        """
        machine = self._api.machine()
        here = self._api.region()
        project = current_project()
        requested = caller.metadata_text(caller.metadata.get(), REGION)
        row = machine.project(project)
        placement = Placement.HERE if row is None else row.placement
        must_stay = requested in (here, HERE)
        may_leave = (
            requested or placement is not Placement.HERE or not machine.allows_region(project, here)
        )
        candidates = self._candidates(requested) if may_leave and not must_stay else []
        regions: list[str | None] = []
        choices: dict[int, PassOn] = {}
        isolation = machine.isolation(project)
        for position, request in enumerate(requests):
            if isolation and not request.spec.runtime:
                # Set the runtime here: the other region may not know the project's isolation yet,
                # and its default project is a different one.
                is_privileged = request.spec.privileged
                request.spec.runtime = default_runtime(isolation, is_privileged=is_privileged)
            earlier_answer = machine.answer_to(request.request_id, project)
            regions.append(_passed_on_to(earlier_answer))
            if regions[-1] and must_stay:
                raise RequestIdReusedError(
                    f"the request_id {request.request_id!r} was forwarded to the region "
                    f"{regions[-1]} before: repeat the request there",
                    field="request_id",
                )
            if earlier_answer is None and is_gang and position:
                if first := regions[0]:
                    _check_runtime(request, isolation)
                    choices[position] = _pass_on(_parse(request), first)
            elif earlier_answer is None and candidates:
                members = requests if is_gang else [request]
                if choice := self._choose(members, candidates, placement):
                    choices[position] = choice
                    regions[position] = choice.region
            elif not regions[position]:
                # Check a known request too: its request id may expire before the command is
                # applied.
                check_may_be_here(machine, here)
            if (position + 1) % _CHUNK_ITEMS == 0:
                await asyncio.sleep(0)
        if choices:
            results = await self._api.submit_all(
                [(each, COMMAND_BYTES) for each in choices.values()]
            )
            for position, result in zip(choices, results, strict=True):
                if isinstance(result, PrismError):
                    raise result
                regions[position] = _passed_on_to(result)
        return regions

    def _candidates(self, patterns: str) -> list[Candidate]:
        """Return the regions that fit some patterns, and that the project may use."""
        machine = self._api.machine()
        exchange = self._exchange()
        project = current_project()
        matching = [row for row in machine.regions() if matches(row.name, patterns)]
        if not matching:
            text = f"no region is called {patterns}: see `prismctl region ls`"
            raise NotFoundError(text, field="region")
        candidates = []
        for row in matching:
            contact = None if exchange is None else exchange.contacts.get(row.cluster_id)
            if not machine.allows_region(project, row.name) or machine.has_project_name_conflict(
                row, project
            ):
                continue
            if row.name == self._api.region():
                candidates.append(Candidate(row.name, 0.0, self._own.summary()[0].offers))
            elif contact is None or contact.problem or not contact.seen_ms:
                candidates.append(Candidate(row.name, math.inf, None))
            else:
                round_trip_s = contact.round_trip_s or math.inf
                candidates.append(Candidate(row.name, round_trip_s, contact.summary.offers))
        if not candidates:
            raise WrongStateError(
                f"project {project or 'default'!r} may use none of these regions: "
                f"{shorten(', '.join(row.name for row in matching))}; see `prismctl project info`",
                reason="REGION_NOT_ALLOWED",
            )
        return candidates

    def _choose(
        self,
        members: Sequence[pb.CreateSandboxRequest],
        candidates: Sequence[Candidate],
        placement: Placement,
    ) -> PassOn | None:
        """Return the command that forwards the first request; None if this region serves it.

        Args:
            members: One request, or all requests of a gang.
            candidates: The regions to choose from.
            placement: Decides between the regions that have room.
        """
        request = members[0]
        machine = self._api.machine()
        here = self._api.region()
        project = current_project()
        try:
            command = _parse(request)
        except PrismError:
            # The request is invalid. This region serves it, and reports the error.
            return None
        if not is_isolated(command.spec.runtime, machine.isolation(project)):
            # The runtime is not allowed. Serve the request here, so that it fails with that error.
            return None
        # A name that is taken here must not create a second sandbox in another region.
        is_taken = any(it.name and machine.sandbox(it.name, project) is not None for it in members)
        spec = command.spec
        row = machine.project(project)
        if row is not None and spec.egress is not None and not spec.downloads:
            # The project's default can name a recording, which belongs to this region.
            spec = replace(spec, downloads=row.downloads)
        if request.near or is_taken or is_tied(spec):
            own = [each for each in candidates if each.name == here]
            candidates = own or candidates
        region = choose(candidates, placement, needs_of(spec), len(members))
        return None if region == here else _pass_on(command, region)


def _parse(request: pb.CreateSandboxRequest) -> CreateSandbox:
    """Check a request, including its id, which becomes a part of the replicated state."""
    validate_request_id(request.request_id)
    return create_command(request)[0]


def _check_runtime(request: pb.CreateSandboxRequest, isolation: str) -> None:
    if not is_isolated(request.spec.runtime, isolation):
        text = f"spec.runtime: the project requires the isolation {isolation}"
        raise InvalidArgumentError(text, field="spec.runtime")


def _pass_on(command: CreateSandbox, region: str) -> PassOn:
    return PassOn(command.request_id, command.fingerprint, region, command.project)


def _passed_on_to(result: object) -> str | None:
    if isinstance(result, Refused) and result.kind is RefusalKind.PASSED_ON:
        return result.field
    return None
