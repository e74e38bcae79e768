"""Lets nodes get an image or a snapshot before a sandbox needs it."""

import asyncio
import contextlib
from typing import Final

import grpc.aio
from prism.image.v1 import image_pb2 as pb
from prism.image.v1 import image_pb2_grpc
from prism.snapshot.v1 import snapshot_pb2

from prism_common.errors import InvalidArgumentError, PrismError, WrongStateError
from prism_common.image_names import SNAPSHOT, add_owner, snapshot_name, split_owner
from prism_common.rpc.status import from_rpc_error
from prism_control.api.agent_answers import check_answer
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    call_options,
    find_node,
    for_each_node,
    or_failure,
    pass_on,
    ready_nodes,
)
from prism_control.api.context import ApiContext, current_project
from prism_control.api.copies.table import CopyTable
from prism_control.api.forward import Context, forwarded_metadata
from prism_control.api.images.references import agent_of, forget_older, show
from prism_control.api.images.search import digest_of, find_images
from prism_control.api.projects.quota import Room, StoredQuota
from prism_control.api.shared_channels import start_call
from prism_control.api.snapshots.search import find_snapshot, with_owner
from prism_control.scheduler.views import NodeView
from prism_control.state.machine import Machine
from prism_control.state.model import NodeRow
from prism_daemon import caller

#: Nodes that pull an image at the same time, so that they do not overload its registry.
_PULLS_MAX: Final = 16


class Pulls:
    """Serves PullImage on a control node."""

    def __init__(self, api: ApiContext, quota: StoredQuota, copies: CopyTable) -> None:
        self._api = api
        self._quota = quota
        self._copies = copies

    async def serve(
        self, request: pb.PullImageRequest, machine: Machine, owner: str, context: Context
    ) -> None:
        """Pull an image or a snapshot of an owner, and write the progress of each node."""
        if request.node and request.all_nodes:
            raise InvalidArgumentError("node: must be empty with all_nodes", field="node")
        snapshot = snapshot_name(request.image)
        ask_leader = bool(snapshot or self._copies.regions.to_ask(machine, owner))
        # The nodes will ask the leader, which has to know that they may read it.
        if ask_leader and (leader := await self._api.forwarder.leader_channel(context)):
            await _pass_on(leader, request, context)
            return
        if snapshot:
            await self._check_latest(machine, owner, snapshot)
        quota: contextlib.AbstractAsyncContextManager[Room] = contextlib.nullcontext(Room())
        if not snapshot and not request.shared:
            quota = self._quota.image(machine, current_project(), request.image)
        wanted = pb.PullImageRequest(image=add_owner(owner, request.image), ask_leader=ask_leader)
        async with quota as room:
            wanted.size_bytes_max = room.bytes_max
            nodes = (
                ready_nodes(machine) if request.all_nodes else [_choose(machine, request, owner)]
            )
            await self._pull(wanted, nodes, room, context, reports_failures=request.all_nodes)
        if ask_leader and not snapshot and room.added:
            older = pb.FindImageRequest(image=wanted.image, local_only=True)
            found = await find_images(self._api, self._api.machine(), older)
            nodes = [
                row for each, row in found if each.origin and digest_of(each) not in room.added
            ]
            await forget_older(self._api, wanted.image, nodes)

    async def _pull(
        self,
        request: pb.PullImageRequest,
        nodes: list[NodeRow],
        room: Room,
        context: Context,
        *,
        reports_failures: bool,
    ) -> None:
        owner, options = split_owner(request.image)[0], call_options(context.time_remaining())
        # gRPC allows one write at a time.
        lock = asyncio.Lock()

        async def pull(node: NodeRow) -> None:
            with self._copies.pulling(node.id, request.image):
                call = agent_of(self._api, node).PullImage(request, **options)
                async for response in pass_on(call, node.name):
                    await check_answer(response, node.name)
                    if response.HasField("image"):
                        room.added.add(response.image.digest)
                        show(response.image, owner)
                    async with lock:
                        await context.write(response)

        async def pull_or_report(node: NodeRow) -> None:
            failure = await or_failure(node, pull(node))
            if isinstance(failure, pb.NodeFailure):
                async with lock:
                    await context.write(
                        pb.PullImageResponse(node_id=node.id, node_name=node.name, failure=failure)
                    )

        if reports_failures:
            await for_each_node(nodes, pull_or_report, _PULLS_MAX)
        else:
            await pull(nodes[0])

    async def _check_latest(self, machine: Machine, owner: str, name: str) -> None:
        """Check that this region has no copy of a snapshot whose name now belongs to another one.

        Raises:
            WrongStateError: It has one. Snapshots do not change, so it is not replaced.
        """
        try:
            here, _ = await find_snapshot(
                self._api, machine, with_owner(owner, name), AGENT_TIMEOUT_S
            )
        except PrismError:
            return
        if not here.origin:
            return
        request = snapshot_pb2.GetSnapshotRequest(name=name)
        search = await self._copies.regions.search(
            machine, owner, "GetSnapshot", request, is_patient=True
        )
        if search.found is not None and search.found[0].id != here.id:
            raise WrongStateError(
                f"snapshot {name}: the region {search.found[1].region} has another one with this "
                f"name now: first remove the copy with `prismctl --region {self._api.region()} "
                f"snapshot rm {name}`"
            )


async def _pass_on(
    leader: grpc.aio.Channel, request: pb.PullImageRequest, context: Context
) -> None:
    """Let the leader serve a pull."""
    stub: image_pb2_grpc.ImageServiceAsyncStub = image_pb2_grpc.ImageServiceStub(leader)
    metadata = forwarded_metadata(caller.metadata.get())
    timeout_s = context.time_remaining()
    call = start_call(
        leader, request, lambda: stub.PullImage(request, timeout=timeout_s, metadata=metadata)
    )
    try:
        async for response in call:
            await context.write(response)
    except grpc.aio.AioRpcError as error:
        raise from_rpc_error(error) from None
    finally:
        call.cancel()


def _choose(machine: Machine, request: pb.PullImageRequest, owner: str) -> NodeRow:
    """Return the node of a request; if it names none, one that suits new sandboxes best."""
    if request.node:
        return find_node(machine, request.node)
    image = add_owner(owner, request.image)
    views = (NodeView(row, machine.allocated(row.id), "") for row in machine.nodes())
    suitable = [view for view in views if view.is_schedulable and view.gets_image(image)]
    if not suitable:
        what = "snapshots" if image.startswith(SNAPSHOT) else "images"
        raise WrongStateError(
            f"no node can pull {what} now: see the nodes with `prismctl node ls`",
            reason="NO_SUITABLE_NODE",
        )
    return max(suitable, key=lambda view: (view.has_image(image), view.score, view.row.id)).row
