"""RecordingService: lists and removes the recordings of a project."""

import asyncio
import contextlib
from typing import Final

from google.protobuf import empty_pb2
from prism.recording.v1 import recording_pb2 as pb
from prism.recording.v1 import recording_pb2_grpc

from prism_contract.downloads import Downloads, Mode
from prism_contract.errors import NotFoundError, WrongStateError
from prism_contract.image_names import add_owner, without_owner
from prism_contract.names import validate_name
from prism_control.api import records, validation
from prism_control.api.context import (
    ApiContext,
    check_project,
    current_project,
    image_owner,
    latest_machine,
)
from prism_control.api.forward import Context
from prism_control.encoding.rows import timestamp
from prism_control.state.machine import Machine
from prism_control.state.model import STOPPING_STATES, SandboxRow, SandboxState
from prism_control.state.nodes import NodeState
from prism_control.state.objects import SavedRow
from prism_control.state.recordings import by_recording, heads, not_recorded

_ENDING: Final = STOPPING_STATES | {SandboxState.DELETING}
#: Timeout for sandboxes that are ending. Their nodes may be unreachable.
_SETTLE_TIMEOUT_S: Final = 20.0


class RecordingServicer(recording_pb2_grpc.RecordingServiceServicer):
    """Implements RecordingService on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api

    async def ListRecordings(
        self, request: pb.ListRecordingsRequest, context: Context
    ) -> pb.ListRecordingsResponse:
        """List the recordings of the project."""
        size = validation.parse_page_size(request.page_size)
        after = validation.parse_page_token(request.page_token)
        machine, owner = await self._read(context)
        found = sorted(by_recording(machine.catalogue.of_owner(owner)).items())
        later = (_describe(machine, name, rows) for (_, name), rows in found if name > after)
        page, token = validation.cut_page(later, size, lambda each: each.name)
        return pb.ListRecordingsResponse(recordings=page, next_page_token=token)

    async def GetRecording(self, request: pb.GetRecordingRequest, context: Context) -> pb.Recording:
        """Return a recording."""
        name = validate_name(request.name, "name")
        _, owner = await self._read(context)
        machine = await settle(self._api, Downloads(Mode.RECORD, name, owner))
        return _describe(machine, name, find_recording(machine, owner, name, "name"))

    async def DeleteRecording(
        self, request: pb.DeleteRecordingRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove all versions of a recording, if no sandbox uses it."""
        name = validate_name(request.name, "name")

        async def remove(_request: object, _left_s: float) -> empty_pb2.Empty:
            _, owner = await self._read(context)
            downloads = Downloads(Mode.RECORD, name, owner)
            machine = await settle(self._api, downloads)
            # This comes first: a new recording has users before its first version is saved.
            if users := users_of(machine, downloads):
                raise WrongStateError(
                    f"recording {name}: sandbox {users[0].name} uses it; delete that sandbox first",
                    reason="RECORDING_IN_USE",
                )
            await records.remove_names(self._api, find_recording(machine, owner, name, "name"))
            return empty_pb2.Empty()

        return await self._api.forwarder.call(request, context, remove)

    async def _read(self, context: Context) -> tuple[Machine, str]:
        machine = await latest_machine(self._api, context)
        check_project(machine, current_project())
        return machine, image_owner(machine)


def users_of(machine: Machine, downloads: Downloads) -> list[SandboxRow]:
    """Return the sandboxes that record or replay a recording. This looks at all sandboxes."""
    names = (f"{mode}:{downloads.recording}" for mode in (Mode.RECORD, Mode.REPLAY))
    texts = {add_owner(downloads.owner, name) for name in names}
    rows = (row for row in machine.sandboxes() if row.spec.downloads in texts)
    return [row for row in rows if row.state is not SandboxState.DELETED]


async def settle(api: ApiContext, downloads: Downloads) -> Machine:
    """Wait for the sandboxes of a recording that are ending now, and return the latest state.

    Their nodes save the recording first, and clients do not wait for the end of a sandbox.
    """
    ending = [row.id for row in users_of(api.machine(), downloads) if row.state in _ENDING]
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_SETTLE_TIMEOUT_S):
            for sandbox_id in ending:
                while (row := api.machine().sandbox_by_id(sandbox_id)) and row.state in _ENDING:
                    await api.changed.wait_batched()
    return api.machine()


def versions_of(machine: Machine, owner: str, name: str) -> list[SavedRow]:
    """Return all versions of a recording, the oldest first."""
    return by_recording(machine.catalogue.of_owner(owner)).get((owner, name), [])


def find_recording(machine: Machine, owner: str, name: str, field: str) -> list[SavedRow]:
    """Return all versions of a recording, or raise a NotFoundError if there are none."""
    if rows := versions_of(machine, owner, name):
        return rows
    raise NotFoundError(
        f"{field}: no recording is called {name!r}: `prismctl recording ls` shows those that exist",
        field=field,
        reason="RECORDING_NOT_FOUND",
    )


def usable_heads(machine: Machine, versions: list[SavedRow]) -> list[SavedRow]:
    """Return the heads among the versions that were not lost with their nodes."""

    def is_available(row: SavedRow) -> bool:
        # For a moment after the commit, no node has reported the version.
        nodes = map(machine.node, machine.catalogue.holders(row) or [row.node_id])
        is_on_node = any(node is not None and node.state is not NodeState.LOST for node in nodes)
        return is_on_node or bool(machine.catalogue.store_of(row))

    return heads([row for row in versions if is_available(row)])


def _describe(machine: Machine, name: str, versions: list[SavedRow]) -> pb.Recording:
    usable, problem = usable_heads(machine, versions), ""
    if lost := [row for row in heads(versions) if row not in usable]:
        part = "a part of it" if usable else "it"
        problem = f"{part} cannot be read: {records.why_unreachable(machine, lost[-1])}"
    elif len(usable) > 1:
        problem = f"it has several parts: a sandbox with --downloads record:{name} joins them"
    row = (usable or versions)[-1]
    return pb.Recording(
        name=name,
        size_bytes=row.size_bytes,
        update_time=timestamp(row.create_ms),
        redundancy=records.redundancy(machine, row),
        image=without_owner(row.name),
        problem=problem,
        not_recorded=dict.fromkeys(text for it in usable or [row] for text in not_recorded(it)),
    )
