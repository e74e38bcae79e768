"""VolumeService: the volumes in the replicated state."""

from collections.abc import Sequence
from typing import Final

from google.protobuf import empty_pb2
from prism.image.v1 import image_pb2
from prism.volume.v1 import volume_pb2 as pb
from prism.volume.v1 import volume_pb2_grpc

from prism_contract.errors import InvalidArgumentError, NotFoundError, WrongStateError
from prism_contract.limits import VOLUME_BYTES_DEFAULT, VOLUME_BYTES_MAX, VOLUME_BYTES_MIN
from prism_contract.names import generate_id, shorten, validate_name
from prism_control.calls import validation
from prism_control.calls.agent_calls import ask_some, call_agent, call_options, ready_nodes
from prism_control.calls.context import (
    ApiContext,
    check_project,
    commit,
    current_project,
    full_name,
    latest_machine,
    read_project,
)
from prism_control.calls.forward import Context
from prism_control.calls.once import once, serve_once
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.calls.validation import format_size
from prism_control.calls.waiter import wait_for_pending_deletes
from prism_control.encoding.rows import timestamp
from prism_control.state.machine import Machine
from prism_control.state.nodes import NETWORK_VOLUMES_LABEL, NodeRow, NodeState
from prism_control.state.specs import plain_name
from prism_control.state.volumes import CreateVolume, RemoveVolume, VolumeRow

#: Timeout for asking a node for the sizes of its volumes.
_USAGE_TIMEOUT_S: Final = 2.0
#: Maximum number of sandboxes that the description of a volume names.
_SANDBOXES_MAX: Final = 100


class VolumeServicer(volume_pb2_grpc.VolumeServiceServicer):
    """Implements VolumeService on a control node."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api

    async def CreateVolume(self, request: pb.CreateVolumeRequest, context: Context) -> pb.Volume:
        """Create a volume."""
        validate_name(request.name, "name")
        size_bytes = request.size_bytes or VOLUME_BYTES_DEFAULT
        if not VOLUME_BYTES_MIN <= size_bytes <= VOLUME_BYTES_MAX:
            raise InvalidArgumentError(
                f"size_bytes: must be {format_size(VOLUME_BYTES_MIN)} to "
                f"{format_size(VOLUME_BYTES_MAX)}, not {format_size(size_bytes)}",
                field="size_bytes",
            )
        name = full_name(request.name)
        volume_id = generate_id("vol")

        async def create(request: pb.CreateVolumeRequest, left_s: float) -> pb.Volume:
            directory = _network_directory(self._api.machine()) if request.network_storage else ""
            command = CreateVolume(name, volume_id, size_bytes, directory)
            await commit(self._api, once(self._api, request, command), request.ByteSize())
            return _find(self._api.machine(), request.name)

        return await serve_once(
            self._api, request, context, create, lambda: _find(self._api.machine(), request.name)
        )

    async def GetVolume(self, request: pb.GetVolumeRequest, context: Context) -> pb.Volume:
        """Return one volume."""
        validate_name(request.name, "name")
        machine = await latest_machine(self._api, context)
        found = _find(machine, request.name)
        await self._add_usage(machine, [found])
        return found

    async def ListVolumes(
        self, request: pb.ListVolumesRequest, context: Context
    ) -> pb.ListVolumesResponse:
        """Return a page of volumes."""
        size = validation.parse_page_size(request.page_size)
        after = validation.parse_page_token(request.page_token)
        machine, _ = await read_project(self._api, context)
        volumes = (
            _proto(machine, row)
            for row in machine.volumes()
            if row.name == full_name(plain_name(row.name)) and plain_name(row.name) > after
        )
        page, token = validation.cut_page(volumes, size, lambda volume: volume.name)
        await self._add_usage(machine, page)
        return pb.ListVolumesResponse(volumes=page, next_page_token=token)

    async def _add_usage(self, machine: Machine, volumes: Sequence[pb.Volume]) -> None:
        """Add the disk space that volumes take, if their nodes answer in time."""

        async def ask(node: NodeRow) -> Sequence[pb.Volume]:
            stub = volume_pb2_grpc.VolumeServiceStub(self._api.channel_to(node))
            call = stub.ListVolumes(pb.ListVolumesRequest(), **call_options(_USAGE_TIMEOUT_S))
            return (await call_agent(call, node.name)).volumes

        node_ids = {each.node_id for each in volumes}
        answers, _ = await ask_some(
            [row for row in ready_nodes(machine) if row.id in node_ids], ask
        )
        used_bytes = {each.id: each.used_bytes for answer in answers for each in answer}
        for volume in volumes:
            if volume.node_id and volume.id in used_bytes:
                volume.used_bytes = used_bytes[volume.id]

    async def DeleteVolume(
        self, request: pb.DeleteVolumeRequest, context: Context
    ) -> empty_pb2.Empty:
        """Remove a volume with its files."""
        validate_name(request.name, "name")
        command = RemoveVolume(full_name(request.name))

        async def remove(request: pb.DeleteVolumeRequest, left_s: float) -> empty_pb2.Empty:
            machine = self._api.machine()
            _find(machine, request.name)
            await wait_for_pending_deletes(self._api, machine.sandboxes_with(command.name), left_s)
            if row := self._api.machine().volume(command.name):
                check_older_than_call(self._api, f"volume {request.name}", row.create_ms)
            await commit(self._api, once(self._api, request, command), request.ByteSize())
            return empty_pb2.Empty()

        return await serve_once(self._api, request, context, remove, empty_pb2.Empty)


def _network_directory(machine: Machine) -> str:
    """Return the id of the directory with network volumes that all nodes have.

    Raises:
        WrongStateError: No node has one, or nodes have different ones.
    """
    nodes: dict[str, str] = {}
    for row in machine.nodes():
        directory = dict(row.labels).get(NETWORK_VOLUMES_LABEL)
        if directory and row.state is NodeState.READY:
            nodes.setdefault(directory, row.name)
    if not nodes:
        raise WrongStateError(
            "network_storage: no node has a directory for network volumes: start prism-agent with "
            "--network-volumes=DIRECTORY",
            reason="NO_NETWORK_VOLUMES",
        )
    if len(nodes) > 1:
        names = " and ".join(sorted(nodes.values())[:2])
        raise WrongStateError(
            f"network_storage: the nodes {names} have different directories for network "
            "volumes: mount the same file system there, and restart prism-agent on them",
            reason="DIFFERENT_NETWORK_VOLUMES",
        )
    return next(iter(nodes))


def _find(machine: Machine, name: str) -> pb.Volume:
    row = machine.volume(full_name(name))
    if row is None:
        check_project(machine, current_project())
        raise NotFoundError(
            f"name: there is no volume {shorten(name)}",
            field="name",
            metadata={"resource": "volume"},
        )
    return _proto(machine, row)


def _proto(machine: Machine, row: VolumeRow) -> pb.Volume:
    users = machine.sandboxes_with(row.name)
    node = machine.node(row.node_id)
    redundancy = None
    if row.node_id and not row.directory:
        is_ready = node is not None and node.state is NodeState.READY
        redundancy = image_pb2.Redundancy(wanted=1, reachable=1 if is_ready else 0)
    return pb.Volume(
        redundancy=redundancy,
        id=row.id,
        name=plain_name(row.name),
        size_bytes=row.size_bytes,
        node_id=row.node_id,
        node_name=row.node_name,
        create_time=timestamp(row.create_ms),
        network_storage=bool(row.directory),
        sandboxes=[each.name for each in users[:_SANDBOXES_MAX]],
        sandbox_count=len(users),
    )
