"""Asks the other regions for an image or a snapshot, and reads it from the one that has it."""

import asyncio
import time
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from typing import Any, Final

import grpc.aio
from google.protobuf.message import Message
from prism.region.v1 import transfer_pb2_grpc

from prism_contract.errors import (
    CopyInProgressError,
    PrismError,
    RegionUnreachableError,
    WrongStateError,
)
from prism_contract.image_names import SHARED
from prism_contract.rpc.channels import ChannelPool
from prism_contract.rpc.status import RemoteError, from_rpc_error
from prism_control.calls.agent_calls import early_failure, encode
from prism_control.calls.context import ApiContext
from prism_control.regions.directory import proof
from prism_control.state.machine import Machine
from prism_control.state.regions import RegionRow
from prism_daemon_base import caller

NOT_ALLOWED: Final = "REGION_NOT_ALLOWED"
#: Metadata key of the id of the project. The project's name can refer to a different project in the
#: other region.
PROJECT_ID: Final = "prism-project-id"
_SERVICE: Final = "/prism.region.v1.RegionTransferService/"
#: Timeout for the responses of all regions. A pull from a registry is delayed by up to this time.
_RESPONSE_TIMEOUT_S: Final = 2.0
#: How long a search waits if there is no other source. A region waits 5 s for a node that hangs.
_LONG_TIMEOUT_S: Final = 6.0
#: For this time, pulls from registries do not wait again for a region that has not responded.
_SILENT_BACKOFF_S: Final = 10.0


@dataclass(frozen=True, slots=True)
class Sender:
    """A region that has an image or a snapshot of a project.

    Attributes:
        address: The control node that has answered.
        project: The name of the project. It is the same in all regions, but the owner of its images
            is not.
    """

    region: str
    address: str
    project: str


@dataclass(frozen=True, slots=True)
class Search:
    """The result of a search in the other regions.

    Attributes:
        found: The latest image or snapshot, and its region; None means that no region has sent one.
        note: A message for users that names a region which failed to respond; empty means that all
            have responded.
    """

    found: tuple[Any, Sender] | None = None
    note: str = ""


class OtherRegions:
    """Calls RegionTransferService in the other regions.

    Args:
        api: This control node.
        peers: Channels to control nodes.
    """

    def __init__(self, api: ApiContext, peers: ChannelPool) -> None:
        self._api = api
        self._peers = peers
        #: By region: the index of the control node to ask first. It advances after a failure.
        self._address_indexes: dict[str, int] = {}
        #: By region: the monotonic time until which it counts as silent.
        self._silent_until_s: dict[str, float] = {}

    def to_ask(self, machine: Machine, owner: str) -> list[RegionRow]:
        """Return the other regions where an owner may have data. Only these may learn its names."""
        here = self._api.region()
        project = project_of(owner)
        if not here or (owner != SHARED and machine.image_owner(project) != owner):
            # The owner may be a deleted project that had the same name.
            return []
        return [
            row
            for row in machine.regions()
            if row.name != here
            and (owner == SHARED or machine.allows_region(project, row.name))
            and not machine.has_project_name_conflict(row, project)
        ]

    async def search(
        self,
        machine: Machine,
        owner: str,
        method: str,
        request: Message,
        *,
        waits_for_slow_regions: bool,
    ) -> Search:
        """Ask all regions at the same time.

        Args:
            machine: The replicated state.
            owner: The owner of the image or snapshot in this region.
            method: FindImage or GetSnapshot.
            request: Its request, without the owner.
            waits_for_slow_regions: Also wait for slow and silent regions, as long as no other
                region has the object.

        Raises:
            PrismError: Another region has the object, but the project's data may not be stored in
                this region.
        """
        project = project_of(owner)
        began_s = time.monotonic()
        async with asyncio.TaskGroup() as tasks:
            calls = {
                row.name: tasks.create_task(self._ask(row, project, method, request))
                for row in self.to_ask(machine, owner)
            }
            await self._wait(calls, waits_for_slow_regions=waits_for_slow_regions)
            late = [name for name, call in calls.items() if call.cancel()]
        for name in late if time.monotonic() - began_s >= _RESPONSE_TIMEOUT_S else ():
            self._record_unreachable(name)
        answers = {name: None if name in late else call.result() for name, call in calls.items()}
        found = [each for each in answers.values() if isinstance(each, tuple)]
        if found:
            if owner != SHARED:
                check_policy(machine, project, self._api.region())
            return Search(max(found, key=lambda each: each[0].create_time.ToNanoseconds()))
        return Search(note=_explain(answers))

    async def _wait(
        self, calls: dict[str, "asyncio.Task[Any]"], *, waits_for_slow_regions: bool
    ) -> None:
        began_s = time.monotonic()
        expected = [
            call for name, call in calls.items() if self._silent_until_s.get(name, 0.0) <= began_s
        ]
        if expected:
            await asyncio.wait(expected, timeout=_RESPONSE_TIMEOUT_S)
        while waits_for_slow_regions and not _has_found(calls.values()):
            left_s = began_s + _LONG_TIMEOUT_S - time.monotonic()
            running = [call for call in calls.values() if not call.done()]
            if not running or left_s <= 0:
                return
            await asyncio.wait(running, timeout=left_s, return_when=asyncio.FIRST_COMPLETED)

    async def _ask(
        self, row: RegionRow, project: str, method: str, request: Message
    ) -> tuple[Any, Sender] | PrismError | None:
        """Return the answer of a region, or its error; None if no control node can be reached."""
        first_index = self._address_indexes.get(row.name, 0) % len(row.api)
        for address in (*row.api[first_index:], *row.api[:first_index]):
            call = getattr(
                transfer_pb2_grpc.RegionTransferServiceStub(self._peers.get(address)), method
            )
            answer: tuple[Any, Sender] | PrismError
            try:
                found = await call(request, metadata=self._metadata(project))
                answer = found, Sender(row.name, address, project)
            except grpc.aio.AioRpcError as error:
                if error.code() is grpc.StatusCode.UNAVAILABLE:
                    continue
                answer = from_rpc_error(error)
            except PrismError as error:
                return error
            self._address_indexes[row.name] = row.api.index(address)
            self._silent_until_s.pop(row.name, None)
            return answer
        self._record_unreachable(row.name)
        return None

    def _record_unreachable(self, region: str) -> None:
        self._address_indexes[region] = self._address_indexes.get(region, 0) + 1
        self._silent_until_s[region] = time.monotonic() + _SILENT_BACKOFF_S

    async def read(self, sender: Sender, method: str, request: Message) -> AsyncIterator[bytes]:
        """Yield the encoded responses of ReadChunks.

        There is no deadline, because sizes have no limit. Keepalives notice a broken link.

        Raises:
            RemoteError: The region has reported an error.
            RegionUnreachableError: The region does not answer.
        """
        start: Any = self._peers.get(sender.address).unary_stream(
            _SERVICE + method, request_serializer=encode
        )
        call = start(request, metadata=self._metadata(sender.project))
        try:
            if (failure := await early_failure(call)) is not None:
                raise failure
            async for response in call:
                yield response
        except grpc.aio.AioRpcError as error:
            remote = from_rpc_error(error)
            if remote.reason != "UNAVAILABLE":
                raise remote from None
            raise RegionUnreachableError(f"the region {sender.region} does not answer") from None
        finally:
            call.cancel()

    def _metadata(self, project: str) -> tuple[tuple[str, str], ...]:
        machine = self._api.machine()
        project_pairs = (caller.PROJECT, project), (PROJECT_ID, machine.project_id(project))
        request_id = caller.REQUEST_ID, caller.request_id.get()
        return (*proof(machine, self._api.cipher), *project_pairs, request_id)


def project_of(owner: str) -> str:
    """Return the project in the owner of an image; empty for the default project and `SHARED`."""
    return owner.rpartition(".")[0]


def check_policy(machine: Machine, project: str, region: str) -> None:
    """Check that data of a project may be copied to a region.

    Raises:
        WrongStateError: The project's policy forbids it. The reason is REGION_NOT_ALLOWED.
    """
    row = machine.project(project)
    if row is not None and not machine.allows_region(project, region):
        raise WrongStateError(
            f"project {project or 'default'!r} must stay in the regions {row.regions}, so its "
            f"images and snapshots are not copied to {region}",
            reason=NOT_ALLOWED,
        )


def _has_found(calls: Collection["asyncio.Task[Any]"]) -> bool:
    return any(call.done() and isinstance(call.result(), tuple) for call in calls)


def _explain(answers: dict[str, Any]) -> str:
    """Return the `note` of a search that has found nothing.

    Raises:
        PrismError: A region has refused to send the object, or cannot send it yet.
    """
    notes = []
    for name, answer in answers.items():
        if answer is None:
            notes.append(f"the region {name} does not answer, and may have it")
        elif answer.reason in (NOT_ALLOWED, CopyInProgressError.reason):
            raise answer
        elif not (
            isinstance(answer, RemoteError) and answer.status_code is grpc.StatusCode.NOT_FOUND
        ):
            notes.append(f"the region {name} says: {answer.message}")
    return notes[0] if notes else ""
