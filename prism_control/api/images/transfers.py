"""ImageTransferService and ChunkService: give a node the data that its sandboxes refer to."""

from collections.abc import AsyncIterator

from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc

from prism_contract.errors import CopyInProgressError
from prism_contract.image_names import check_digest
from prism_control.calls import validation
from prism_control.calls.agent_calls import authenticate_node
from prism_control.calls.context import ApiContext, latest_machine
from prism_control.calls.forward import Context
from prism_control.data.copies.table import CopyTable
from prism_control.data.images.forgeries import ForgeryHandler
from prism_control.data.images.mounts import MountPins
from prism_control.data.images.transfers import TransferHandler
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow


class ImageTransferServicer(
    image_pb2_grpc.ImageTransferServiceServicer, image_pb2_grpc.ChunkServiceServicer
):
    """Implements ImageTransferService and ChunkService on a control node, for agents."""

    def __init__(self, api: ApiContext, copies: CopyTable) -> None:
        self._api = api
        self._transfers = TransferHandler(api, copies)
        self._mounts = MountPins(api, copies)
        self._forgeries = ForgeryHandler(api, copies.first_pulls)

    async def FindImage(
        self, request: pb.FindImageRequest, context: Context
    ) -> pb.FindImageResponse:
        """Find an image or a snapshot for a node that needs it."""
        # Handle this before `check_digest`: the digest of a mount can be the id of a snapshot.
        if request.to_mount:
            _, reader = await self._authenticate(request.node_id, context)
            await self._mounts.pin(reader, request)
            raise CopyInProgressError("the next assignment says which object the name means")
        check_digest(request.digest)
        machine, reader = await self._authenticate(request.node_id, context)
        return await self._transfers.find(machine, reader, request)

    async def ReportForgery(
        self, request: pb.ReportForgeryRequest, context: Context
    ) -> pb.ReportForgeryResponse:
        """Handle the report of a node that has found a forged image."""
        _, reporter = await self._authenticate(request.node_id, context)
        await self._forgeries.report(reporter, request)
        return pb.ReportForgeryResponse()

    async def ReadChunks(  # type: ignore[override]  # encoded already
        self, request: pb.ReadChunksRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Read chunks of a layer or of a disk from a node or a region that has them."""
        check_digest(request.digest)
        # Only the leader may make a source read the object store or a registry.
        request.stored_folder = ""
        request.fetch_missing = False
        machine, reader = await self._authenticate(request.node_id, context)
        request.node_id = reader.id
        async for response in self._transfers.read(machine, reader, request, context):
            yield response

    async def _authenticate(self, node_id: str, context: Context) -> tuple[Machine, NodeRow]:
        """Return the latest state, and the node that calls."""
        machine = await latest_machine(self._api, context)
        node = machine.find_node(validation.check_reference(node_id, "node_id"))
        authenticate_node(node, context)
        return machine, node
