"""Lets nodes get an image or a snapshot before a sandbox needs it."""

import asyncio
import random
from typing import Final

from msgspec.structs import replace
from prism.image.v1 import image_pb2 as pb

from prism_contract.errors import (
    CopyInProgressError,
    InvalidArgumentError,
    PrismError,
    WrongStateError,
)
from prism_contract.image_names import (
    SHARED,
    SNAPSHOT,
    add_owner,
    parse_image,
    short_name,
    snapshot_name,
    split_owner,
)
from prism_control.calls.agent_answers import WrongAnswerError, check_answer
from prism_control.calls.agent_calls import (
    ask_some,
    call_leader,
    call_options,
    find_node,
    for_each_node,
    or_failure,
    pass_on,
    ready_nodes,
)
from prism_control.calls.context import ApiContext, commit, current_project
from prism_control.calls.forward import Context
from prism_control.data import records
from prism_control.data.copies.sources import not_found
from prism_control.data.copies.table import CopyTable
from prism_control.data.images.references import agent_of, confirm, nearest_name, show
from prism_control.data.quota import RemainingQuota, StoredQuota
from prism_control.scheduler.views import NodeView
from prism_control.state.machine import Machine
from prism_control.state.nodes import PULLS_IMAGES_LABEL, NodeRow
from prism_control.state.objects import FinishSave, Kind, SavedRow
from prism_daemon_base.objects import known_as, object_reference

_PULL: Final = "/prism.image.v1.ImageService/PullImage"
#: Maximum number of nodes that pull an image concurrently, so that they do not overload its
#: registry.
_PULLS_MAX: Final = 16
#: Maximum nodes that are asked to confirm a shared image. The next is asked only after a failure.
_WITNESSES_MAX: Final = 3
#: Error reasons that mean that the image is not in the registry.
_NOT_IN_REGISTRY: Final = ("IMAGE_NOT_FOUND", "IMAGE_DENIED")
#: How often another region is asked while it computes the digest of a snapshot.
_POLL_INTERVAL_S: Final = 0.25


class PullHandler:
    """Serves PullImage on a control node."""

    def __init__(self, api: ApiContext, quota: StoredQuota, copies: CopyTable) -> None:
        self._api = api
        self._quota = quota
        self._copies = copies

    async def serve(
        self, request: pb.PullImageRequest, machine: Machine, owner: str, context: Context
    ) -> None:
        """Pull an owner's image or snapshot, and stream each node's progress to the client."""
        if request.node and request.all_nodes:
            raise InvalidArgumentError("node: must be empty with all_nodes", field="node")
        # Only the leader serves this: the nodes may ask it for data, so the leader must know that
        # they are allowed to read the data.
        if leader := await self._api.forwarder.leader_channel(context):
            async for response in call_leader(leader, _PULL, request, context):
                await context.write(response)
            return
        name = short_name(add_owner(owner, request.image))
        if request.shared:
            nodes = [find_node(machine, request.node) if request.node else choose_node(machine)]
        else:
            nodes = (
                ready_nodes(machine) if request.all_nodes else [_choose(machine, request, owner)]
            )
        if not nodes:
            return
        has_no_registry = request.image.startswith((SNAPSHOT, "localhost/"))
        row, note = await self._look_up(name, nodes[0], waits_for_slow_regions=has_no_registry)
        if request.shared and (row is None or row.kind is Kind.PULLED):
            row = await self._share(name, nodes[0], context, is_trusted=bool(request.node))
            nodes = [
                it for it in ready_nodes(machine) if request.all_nodes and it.id != nodes[0].id
            ]
        elif request.all_nodes:
            nodes = ready_nodes(machine)
        if row is None and name.startswith(SNAPSHOT):
            raise not_found(name, note)
        if row is None:
            try:
                await self._pull_tag(request, name, nodes, context)
            except PrismError as error:
                # The registry has failed, so it is now worth waiting for a slow region.
                if note and not has_no_registry:
                    row, note = await self._look_up(name, nodes[0], waits_for_slow_regions=True)
                if row is None:
                    if error.reason in _NOT_IN_REGISTRY and (
                        similar := nearest_name(machine, name)
                    ):
                        error.message += f"; did you mean {similar}?"
                    error.message += note and f"; {note}"
                    raise
        if row is not None and nodes:
            wanted = pb.PullImageRequest(image=row.reference)
            await self._pull(wanted, name, nodes, RemainingQuota(), context, request.all_nodes)

    async def _look_up(
        self, name: str, node: NodeRow, *, waits_for_slow_regions: bool
    ) -> tuple[SavedRow | None, str]:
        """Return the latest object with this name in any region, and a note for error messages."""
        row = self._api.machine().catalogue.resolve(name)
        while row is None or (row.origin and row.name == name):
            try:
                waits = waits_for_slow_regions or row is not None
                note = await self._copies.imports.look_up(name, node, waits_for_slow_regions=waits)
                return self._api.machine().catalogue.resolve(name), note
            except PrismError as error:
                if error.reason != CopyInProgressError.reason:
                    raise
            await asyncio.sleep(_POLL_INTERVAL_S)
        return row, ""

    async def _pull_tag(
        self, request: pb.PullImageRequest, name: str, nodes: list[NodeRow], context: Context
    ) -> None:
        """Let nodes get an image from its registry, for their caches."""
        async with self._quota.pulling(current_project(), name) as remaining_quota:
            wanted = pb.PullImageRequest(
                image=name,
                accept_cached=request.accept_cached,
                size_bytes_max=remaining_quota.bytes_max,
            )
            pulled = await self._pull(
                wanted, name, nodes, remaining_quota, context, request.all_nodes
            )
        # If the registry fails later, other nodes can get the image from the nodes that have pulled
        # it.
        if len(remaining_quota.pulled) == 1:
            image, node = pulled[0]
            self._copies.first_pulls.note(node, name, image.digest)

    async def _share(
        self, name: str, node: NodeRow, context: Context, *, is_trusted: bool
    ) -> SavedRow:
        """Pull an image for all projects. Unless the node is trusted, a second node confirms it."""
        api = self._api
        witnesses = [] if is_trusted else choose_witnesses(api.machine(), node)
        try:
            async with records.leased(api) as lease:
                agent_request = pb.PullImageRequest(
                    image=name, save_as=object_reference(SHARED, lease)
                )
                pulled = await self._pull(
                    agent_request, name, [node], RemainingQuota(), context, False
                )
                if not pulled:
                    raise WrongAnswerError(f"node {node.name} has pulled nothing")
                row = replace(records.image_row(api, lease, name, *pulled[0]), kind=Kind.PULLED)
                existing = api.machine().catalogue.named(name)
                if existing is not None and existing.content == row.content:
                    row = existing
                    witness = node
                else:
                    witness = await self._confirm(row, node, witnesses, context)
                    await commit(api, FinishSave(lease, (row,)), row.row_bytes)
                # The witness has the data already, so this replica costs nothing.
                await or_failure(
                    witness, self._pull_without_progress(witness, row.reference, context)
                )
                await records.announce(api, [row])
                return row
        finally:
            await ask_some((node, *witnesses), lambda each: records.drop_copy(api, each, name))

    async def reuse_identical_image(
        self, row: SavedRow, node: NodeRow, context: Context
    ) -> SavedRow:
        """Return the new image's row. Set `previous` if an identical image has the same name.

        In that case, the node creates a replica of the existing object from its own data. Replacing
        the object would leave a single replica for a while.
        """
        existing = self._api.machine().catalogue.named(row.name)
        if (
            existing is None
            or existing.origin
            or (existing.kind, existing.content) != (row.kind, row.content)
        ):
            return row
        pulled = await or_failure(
            node, self._pull_without_progress(node, existing.reference, context)
        )
        if isinstance(pulled, pb.NodeFailure):
            return row
        await records.wait_for_report(
            self._api, lambda it: node.id in it.catalogue.holders(existing)
        )
        return replace(row, previous=existing.reference)

    async def _pull_without_progress(
        self, node: NodeRow, reference: str, context: Context
    ) -> pb.Image:
        request = pb.PullImageRequest(image=reference)
        image = pb.Image()
        options = call_options(context.time_remaining())
        with self._copies.pulling(node.id, reference):
            call = agent_of(self._api, node).PullImage(request, **options)
            async for response in pass_on(call, node.name):
                image = image if response is None else response.image
        return image

    async def _confirm(
        self,
        row: SavedRow,
        first: NodeRow,
        witnesses: list[NodeRow],
        context: Context,
    ) -> NodeRow:
        """Return a witness that pulls the same image as `first`; `first` if there are no witnesses.

        Raises:
            WrongStateError: A witness gets a different image, or all witnesses fail.
        """
        problem = ""
        for node in witnesses:
            pulled = await or_failure(node, self._pull_without_progress(node, row.name, context))
            if isinstance(pulled, pb.NodeFailure):
                problem = (
                    f"no second node has confirmed it (node {node.name}: {pulled.message}): to "
                    "trust one node alone, name it with --node"
                )
            elif (pulled.digest, pulled.content_digest) == row.content:
                return node
            else:
                problem = (
                    f"the nodes {first.name} and {node.name} have got different files: if the tag "
                    "has just changed, pull again; if their architectures differ, use --node; "
                    "otherwise one of them is broken or hostile"
                )
                break
        if problem:
            text = f"image {row.plain_name}: {problem}"
            raise WrongStateError(text, reason="IMAGE_NOT_CONFIRMED")
        return first

    async def _pull(
        self,
        request: pb.PullImageRequest,
        name: str,
        nodes: list[NodeRow],
        remaining_quota: RemainingQuota,
        context: Context,
        reports_failures: bool,
    ) -> list[tuple[pb.Image, NodeRow]]:
        """Let nodes pull, write their progress, and return the image that each node has pulled."""
        pulled: dict[str, tuple[pb.Image, NodeRow]] = {}
        owner, plain = split_owner(name)
        shown = add_owner(
            split_owner(request.image)[0],
            plain if snapshot_name(plain) else str(parse_image(plain)),
        )
        options = call_options(context.time_remaining())
        # gRPC allows one write at a time.
        lock = asyncio.Lock()

        async def pull(node: NodeRow) -> None:
            with self._copies.pulling(node.id, request.image), known_as(name):
                call = agent_of(self._api, node).PullImage(request, **options)
                async for response in pass_on(call, node.name):
                    await check_answer(response, node.name)
                    if response.HasField("image"):
                        # If the quota is exceeded, all nodes delete what has this name.
                        records.check_ids(node.name, response.image.digest)
                        remaining_quota.pulled[response.image.digest] = response.image.size_bytes
                        pulled[node.id] = response.image, node
                        confirm(self._api.machine(), response.image)
                        response.image.references[:] = {*response.image.references, shown}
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


def choose_node(machine: Machine) -> NodeRow:
    """Return the node for the first copy of an image: preferably a permanent node with free disk.

    Raises:
        WrongStateError: No node is READY.
    """

    def rank(node: NodeRow) -> tuple[bool, bool, bool, int]:
        free_bytes = node.capacity.disk_bytes - machine.allocated(node.id).disk_bytes
        is_permanent = machine.instance(node.name) is None
        return (PULLS_IMAGES_LABEL, "") in node.labels, not node.cordoned, is_permanent, free_bytes

    node = max(ready_nodes(machine), key=rank, default=None)
    if node is None:
        raise WrongStateError("no node is READY to store the image: see `prismctl node ls`")
    return node


def choose_witnesses(machine: Machine, first: NodeRow) -> list[NodeRow]:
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
    name = add_owner(owner, request.image)
    image = machine.catalogue.reference_of(name) or name
    views = (NodeView(row, machine.allocated(row.id), "") for row in machine.nodes())
    suitable = [view for view in views if view.is_schedulable and view.can_fetch_image(image)]
    if not suitable:
        what = "snapshots" if image.startswith(SNAPSHOT) else "images"
        raise WrongStateError(
            f"no node can pull {what} now: see the nodes with `prismctl node ls`",
            reason="NO_SUITABLE_NODE",
        )
    return max(suitable, key=lambda view: (view.has_image(image), view.score, view.row.id)).row
