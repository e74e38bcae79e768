"""RecordingService: lists and removes the recordings of a project."""

from google.protobuf import empty_pb2
from prism.recording.v1 import recording_pb2 as pb
from prism.recording.v1 import recording_pb2_grpc

from prism_contract.downloads import Downloads, Mode
from prism_contract.errors import WrongStateError
from prism_contract.image_names import without_owner
from prism_contract.names import validate_name
from prism_control.calls import validation
from prism_control.calls.context import (
    ApiContext,
    read_project,
)
from prism_control.calls.forward import Context
from prism_control.calls.once import serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.data import records
from prism_control.data.recordings import (
    by_recording,
    find_recording,
    heads,
    settle,
    usable_heads,
    users_of,
)
from prism_control.encoding.rows import timestamp
from prism_control.state.machine import Machine
from prism_control.state.objects import SavedRow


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
        machine, owner = await read_project(self._api, context)
        found = sorted(by_recording(machine.catalogue.of_owner(owner)).items())
        later = (_describe(machine, name, rows) for (_, name), rows in found if name > after)
        page, token = validation.cut_page(later, size, lambda each: each.name)
        return pb.ListRecordingsResponse(recordings=page, next_page_token=token)

    async def GetRecording(self, request: pb.GetRecordingRequest, context: Context) -> pb.Recording:
        """Return a recording."""
        name = validate_name(request.name, "name")
        _, owner = await read_project(self._api, context)
        machine = await settle(self._api, Downloads(Mode.RECORD, name, owner))
        return _describe(machine, name, find_recording(machine, owner, name, "name"))

    async def DeleteRecording(
        self, request: pb.DeleteRecordingRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove all versions of a recording, if no sandbox uses it."""
        name = validate_name(request.name, "name")

        async def remove(_request: object, _left_s: float) -> empty_pb2.Empty:
            _, owner = await read_project(self._api, context)
            downloads = Downloads(Mode.RECORD, name, owner)
            machine = await settle(self._api, downloads)
            # This comes first: a new recording has users before its first version is saved.
            if users := users_of(machine, downloads):
                raise WrongStateError(
                    f"recording {name}: sandbox {users[0].name} uses it; delete that sandbox first",
                    reason="RECORDING_IN_USE",
                )
            versions = find_recording(machine, owner, name, "name")
            check_older_than_call(
                self._api, f"recording {name}", min(row.create_ms for row in versions)
            )
            await records.remove_names(self._api, versions, request)
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, remove, empty_pb2.Empty)


def _describe(machine: Machine, name: str, versions: list[SavedRow]) -> pb.Recording:
    usable = usable_heads(machine, versions)
    problem = ""
    if lost := [row for row in heads(versions) if row not in usable]:
        part = "a part of it" if usable else "it"
        problem = f"{part} cannot be read: {records.why_unreachable(machine, lost[-1])}"
    elif len(usable) > 1:
        problem = f"it has several parts: a sandbox with --downloads record:{name} joins them"
    row = (usable or versions)[-1]
    details = (pb.Recording.FromString(it.details) for it in usable or [row])
    return pb.Recording(
        name=name,
        size_bytes=row.size_bytes,
        update_time=timestamp(row.create_ms),
        redundancy=records.redundancy(machine, row),
        image=without_owner(row.name),
        problem=problem,
        not_recorded=dict.fromkeys(text for it in details for text in it.not_recorded),
    )
