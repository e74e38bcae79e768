"""Lets nodes get an image or a snapshot before a sandbox needs it."""

import asyncio
import contextlib
import random
from typing import Final

from prism.image.v1 import image_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_contract.errors import InvalidArgumentError, WrongStateError
from prism_contract.image_names import SNAPSHOT, add_owner, short_name, snapshot_name, split_owner
from prism_control.api import records
from prism_control.api.agent_answers import check_answer
from prism_control.api.agent_calls import (
    call_leader,
    call_options,
    find_node,
    for_each_node,
    or_failure,
    pass_on,
    ready_nodes,
)
from prism_control.api.context import ApiContext, current_project
from prism_control.api.copies.table import CopyTable
from prism_control.api.forward import Context
from prism_control.api.images.references import agent_of, show
from prism_control.api.projects.quota import Room, StoredQuota
from prism_control.scheduler.views import NodeView
from prism_control.state.catalogue import SavedRow
from prism_control.state.machine import Machine
from prism_control.state.model import PULLS_IMAGES_LABEL, NodeRow

_PULL: Final = "/prism.image.v1.ImageService/PullImage"
#: Nodes that pull an image at the same time, so that they do not overload its registry.
_PULLS_MAX: Final = 16
#: Nodes that are asked to confirm a shared image, each if the one before has failed.
_WITNESSES_MAX: Final = 3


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
        # The nodes may ask the leader, which has to know that they may read it.
        if leader := await self._api.forwarder.leader_channel(context):
            async for response in call_leader(leader, _PULL, request, context):
                await context.write(response)
            return
        snapshot, reference = snapshot_name(request.image), add_owner(owner, request.image)
        if snapshot:
            await self._check_latest(machine, owner, snapshot)
        row = machine.catalogue.rows.get(short_name(reference))
        has_regions = bool(self._copies.regions.to_ask(machine, owner))
        has_no_registry = bool(snapshot) or request.image.startswith("localhost/")
        wanted = pb.PullImageRequest(
            image=reference, ask_leader=not row.is_pulled if row else has_no_registry or has_regions
        )
        wanted.accept_cached = request.accept_cached and not request.shared
        if request.shared:
            await self._share(request, wanted, machine, context)
            return
        quota = self._quota.unlimited()
        if not snapshot:
            quota = self._quota.image(machine, current_project(), request.image)
        async with quota as room:
            wanted.size_bytes_max = room.bytes_max
            nodes = (
                ready_nodes(machine) if request.all_nodes else [_choose(machine, request, owner)]
            )
            pulled = await self._pull(
                wanted, nodes, room, context, reports_failures=request.all_nodes
            )
        # If the registry fails later, other nodes can get this image from these.
        if not snapshot and len(room.added) == 1:
            self._api.memory.remember(records.image_row(self._api, reference, *pulled[0]))

    async def _share(
        self,
        request: pb.PullImageRequest,
        wanted: pb.PullImageRequest,
        machine: Machine,
        context: Context,
    ) -> None:
        """Let one node pull an image for all projects, and another confirm it. Then record it."""
        node = find_node(machine, request.node) if request.node else choose_node(machine)
        # An operator who names a node trusts it.
        witnesses = [] if request.node else _choose_witnesses(machine, node)
        with contextlib.ExitStack() as stack:
            for each in (node, *witnesses):
                stack.enter_context(self._api.memory.saving(each.id, short_name(wanted.image)))
            async with self._quota.unlimited() as room:
                pulled = await self._pull(wanted, [node], room, context, reports_failures=False)
                known = self._api.machine().catalogue.rows.get(short_name(wanted.image))
                for image, _ in pulled[:1]:
                    row = records.image_row(self._api, wanted.image, image, node, is_pulled=True)
                    if known is None or (known.is_pulled and not known.matches(row)):
                        await self._confirm(wanted, row, node, witnesses, context)
                        room.rows.append(row)
        if request.all_nodes:
            wanted.ask_leader = True
            others = [each for each in ready_nodes(machine) if each.id != node.id]
            await self._pull(wanted, others, Room(), context, reports_failures=True)

    async def _confirm(
        self,
        wanted: pb.PullImageRequest,
        row: SavedRow,
        first: NodeRow,
        witnesses: list[NodeRow],
        context: Context,
    ) -> None:
        """Check that one of some further nodes gets the same image as the first (docs/adr/0179).

        Raises:
            WrongStateError: One gets another image, or all fail.
        """

        async def pull(node: NodeRow) -> pb.Image:
            options, image = call_options(context.time_remaining()), pb.Image()
            with self._copies.pulling(node.id, wanted.image):
                call = agent_of(self._api, node).PullImage(wanted, **options)
                async for response in pass_on(call, node.name):
                    image = image if response is None else response.image
            return image

        problem, having = "", [(first, row.id)]
        for node in witnesses:
            found = await or_failure(node, pull(node))
            if isinstance(found, pb.NodeFailure):
                problem = (
                    f"no second node has confirmed it (node {node.name}: {found.message}): to "
                    "trust one node alone, name it with --node"
                )
            elif (found.digest, found.content_digest) == (row.id, row.content_digest):
                return
            else:
                problem = (
                    f"the nodes {first.name} and {node.name} have got different files: if the tag "
                    "has just changed, pull again; if their architectures differ, use --node; "
                    "otherwise one of them is broken or hostile"
                )
                having.append((node, found.digest))
                break
        if problem:
            known = self._api.machine().catalogue.rows.get(row.reference)
            for node, digest in having:
                if known is None or known.id != digest:  # the replicas of the old version stay
                    await or_failure(
                        node, records.drop_copy(self._api, node, row.reference, digest)
                    )
            text = f"image {split_owner(wanted.image)[1]}: {problem}"
            raise WrongStateError(text, reason="IMAGE_NOT_CONFIRMED")

    async def _pull(
        self,
        request: pb.PullImageRequest,
        nodes: list[NodeRow],
        room: Room,
        context: Context,
        *,
        reports_failures: bool,
    ) -> list[tuple[pb.Image, NodeRow]]:
        """Let nodes pull, write their progress, and return what each one has got."""
        pulled: dict[str, tuple[pb.Image, NodeRow]] = {}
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
                        pulled[node.id] = response.image, node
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
        return list(pulled.values())

    async def _check_latest(self, machine: Machine, owner: str, name: str) -> None:
        """Check that this region has no copy of a snapshot whose name now belongs to another one.

        Raises:
            WrongStateError: It has one. Snapshots do not change, so it is not replaced.
        """
        here = machine.catalogue.rows.get(add_owner(owner, SNAPSHOT + name))
        if here is None or not here.origin:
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


def choose_node(machine: Machine) -> NodeRow:
    """Return the node for the first copy of an image: if possible one that stays, and has room.

    Raises:
        WrongStateError: No node is READY.
    """

    def rank(node: NodeRow) -> tuple[bool, bool, bool, int]:
        free_bytes = node.capacity.disk_bytes - machine.allocated(node.id).disk_bytes
        is_fixed = machine.instance(node.name) is None
        return (PULLS_IMAGES_LABEL, "") in node.labels, not node.cordoned, is_fixed, free_bytes

    node = max(ready_nodes(machine), key=rank, default=None)
    if node is None:
        raise WrongStateError("no node is READY to store the image: see `prismctl node ls`")
    return node


def _choose_witnesses(machine: Machine, first: NodeRow) -> list[NodeRow]:
    """Return other nodes in a random order, so that no node can make itself the witness."""
    others = [
        node
        for node in ready_nodes(machine)
        if node.id != first.id and (PULLS_IMAGES_LABEL, "") in node.labels
    ]
    return random.sample(others, min(len(others), _WITNESSES_MAX))


def _choose(machine: Machine, request: pb.PullImageRequest, owner: str) -> NodeRow:
    """Return the node of a request; if it names none, one that suits new sandboxes best."""
    if request.node:
        return find_node(machine, request.node)
    image = add_owner(owner, request.image)
    views = (NodeView(row, machine.allocated(row.id), "") for row in machine.nodes())
    suitable = [view for view in views if view.is_schedulable and view.gets_image(image)]
    suitable = [view for view in suitable if not view.is_outdated(image)] or suitable
    if not suitable:
        what = "snapshots" if image.startswith(SNAPSHOT) else "images"
        raise WrongStateError(
            f"no node can pull {what} now: see the nodes with `prismctl node ls`",
            reason="NO_SUITABLE_NODE",
        )
    return max(suitable, key=lambda view: (view.has_image(image), view.score, view.row.id)).row
