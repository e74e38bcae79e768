"""ImageService: the images in the catalogue, and those that nodes have only pulled.

The leader serves all calls that store or remove an image, because it commits these changes.
"""

import hashlib
import time
from collections.abc import AsyncIterator, Sequence
from typing import Any, Final

from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_contract.errors import (
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    WrongStateError,
)
from prism_contract.image_names import SHARED, add_owner, parse_image, snapshot_name
from prism_contract.names import HOST_IMAGE
from prism_control.calls import validation
from prism_control.calls.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_nodes,
    ask_some,
    call_agent,
    call_leader,
    call_options,
    chain,
    only,
    open_call,
    pass_on,
    read_first,
)
from prism_control.calls.context import (
    ApiContext,
    current_project,
    image_owner,
    read_project,
)
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.once import serve_once
from prism_control.data import records
from prism_control.data.copies.sources import find_object, unreachable
from prism_control.data.copies.table import CopyTable
from prism_control.data.images.commits import commit_sandbox
from prism_control.data.images.imports import ImportHandler
from prism_control.data.images.lookup import (
    check_image,
    find_rows,
    image_not_found,
    is_recording,
    list_position,
    merge_images,
    rows_on_node,
    selected_node_id,
    selected_nodes,
    with_snapshot_hint,
)
from prism_control.data.images.pulls import PullHandler
from prism_control.data.images.references import agent_of, confirm, from_rows, parse_new_name, show
from prism_control.data.images.removal import RemovalHandler
from prism_control.data.quota import StoredQuota
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import SavedRow
from prism_daemon_base import caller
from prism_daemon_base.grpc_server.call import ServerCall
from prism_daemon_base.objects import known_as

_SERVICE: Final = "/prism.image.v1.ImageService/"
#: A list has the 10,000 most recently used images of each node, and all saved images. The limit
#: bounds the work that a hostile node can cause.
_NODE_PAGES_MAX: Final = 5


class ImageServicer(image_pb2_grpc.ImageServiceServicer):
    """Implements ImageService on a control node."""

    def __init__(self, api: ApiContext, quota: StoredQuota, copies: CopyTable) -> None:
        self._api = api
        self._quota = quota
        self._pulls = PullHandler(api, quota, copies)
        self._imports = ImportHandler(api, quota, self._pulls)
        self._removals = RemovalHandler(api)

    async def PullImage(  # type: ignore[override]  # uses context.write and yields nothing
        self, request: image_pb2.PullImageRequest, context: Context
    ) -> None:
        """Pull an image on one node or on all, and stream the progress of each."""
        if request.image == HOST_IMAGE:
            raise InvalidArgumentError(
                "image: host is the node's own system, so every node has it", field="image"
            )
        if not snapshot_name(request.image):
            parse_image(request.image)
        elif request.shared:
            raise InvalidArgumentError("shared: projects cannot share snapshots", field="shared")
        machine, owner = await self._read(context, shared=request.shared)
        await self._pulls.serve(request, machine, owner, context)

    async def ListImages(
        self, request: image_pb2.ListImagesRequest, context: Context
    ) -> image_pb2.ListImagesResponse:
        """List the images of one node or of all."""
        size = validation.parse_page_size(request.page_size)
        after = validation.parse_page_token(request.page_token)
        timeout_s = min(time_left_s(context), AGENT_TIMEOUT_S)

        async def ask(node: NodeRow) -> Sequence[image_pb2.Image]:
            deadline_s = time.monotonic() + timeout_s
            visible: list[image_pb2.Image] = []
            page_token = ""
            for _ in range(_NODE_PAGES_MAX):
                call = agent_of(self._api, node).ListImages(
                    image_pb2.ListImagesRequest(page_token=page_token),
                    **call_options(max(deadline_s - time.monotonic(), 0.0)),
                )
                listed = await call_agent(call, node.name)
                visible += (it for it in listed.images if show(confirm(machine, it), owner))
                page_token = listed.next_page_token
                if not page_token:
                    break
            return visible

        machine, owner = await self._read(context)
        answers, failures = await ask_some(selected_nodes(machine, request.node), ask)
        rows = [*machine.catalogue.of_owner(owner), *machine.catalogue.of_owner(SHARED)]
        node_id = selected_node_id(machine, request.node)
        saved = await from_rows(
            machine, rows_on_node(machine, (it for it in rows if it.is_named), node_id), owner
        )
        merged = await merge_images(
            [*(image for answer in answers for image in answer), *saved], node_id
        )
        if request.with_unnamed:
            listed = {image.digest for image in merged}
            rows = [row for row in machine.catalogue.of_owner(owner) if row.id not in listed]
            unnamed = rows_on_node(machine, (row for row in rows if not row.is_named), node_id)
            merged = await merge_images(
                [*merged, *await from_rows(machine, unnamed, owner)], node_id
            )
        images = (it for it in merged if list_position(it) > after and not is_recording(it))
        page, token = validation.cut_page(images, size, list_position)
        return image_pb2.ListImagesResponse(images=page, next_page_token=token, failures=failures)

    async def GetImage(
        self, request: image_pb2.GetImageRequest, context: Context
    ) -> image_pb2.Image:
        """Return an image with the nodes that have it."""
        image = await self._ask_nodes(request, context)
        if not image.config_json and image.redundancy.in_object_store and not request.node:
            machine = self._api.machine()
            for row in find_rows(machine, image_owner(machine), request.image)[:1]:
                for found, _ in await find_object(self._api, row):
                    image.config_json = found.config.decode(errors="replace")
        return image

    async def _ask_nodes(
        self, request: image_pb2.GetImageRequest, context: Context
    ) -> image_pb2.Image:
        """Return an image as the catalogue and the nodes with a copy describe it."""
        request.image = check_image(request.image)
        timeout_s = min(time_left_s(context), AGENT_TIMEOUT_S)

        async def ask(node: NodeRow) -> image_pb2.Image:
            call = agent_of(self._api, node).GetImage(
                image_pb2.GetImageRequest(image=wanted),
                **call_options(timeout_s),
            )
            with known_as(request.image):
                image = await call_agent(call, node.name)
            if not (show(confirm(machine, image), owner) or rows) or not _has_expected_digest(
                image, rows
            ):
                raise NotFoundError(
                    f"image {request.image} is not on node {node.name}",
                    reason="IMAGE_NOT_FOUND",
                    metadata={"resource": "image"},
                )
            return image

        machine, owner = await self._read(context)
        rows = find_rows(machine, owner, request.image)
        wanted = add_owner(owner, request.image)
        # Several objects and tags can have one digest, and a node may have any of them.
        if not (is_by_digest := request.image.startswith("sha256:")):
            wanted = machine.catalogue.reference_of(wanted) or wanted
        if request.node:
            found, failures = await ask_nodes(machine, request.node, ask)
        elif rows:
            found = await records.ask_for_copy(machine, rows[0], ask, is_by_digest=is_by_digest)
            failures = []
        else:
            found, failures = await ask_nodes(machine, "", ask)
        if not found and not rows:
            raise image_not_found(request.image, failures)
        # The nodes may have pulled the reference at different times: return the most common image.
        merged = await merge_images(
            [*found, *await from_rows(machine, rows, owner)],
            selected_node_id(machine, request.node),
        )
        return max(merged, key=lambda image: len(image.copies))

    async def DeleteImage(
        self, request: image_pb2.DeleteImageRequest, context: Context
    ) -> image_pb2.DeleteImageResponse:
        """Remove an image from one node or from the cluster."""
        request.image = check_image(request.image)
        return await serve_once(
            self._api,
            request,
            context,
            lambda request, _left_s: self._remove(request, context),
            image_pb2.DeleteImageResponse,
        )

    async def _remove(
        self, request: image_pb2.DeleteImageRequest, context: Context
    ) -> image_pb2.DeleteImageResponse:
        _, owner = await self._read(context, shared=request.shared)
        return await self._removals.serve(request, owner, context)

    async def ImportImage(  # type: ignore[override]  # leaves messages encoded
        self, request_iterator: AsyncIterator[Any], context: ServerCall
    ) -> image_pb2.ImportImageResponse | bytes:
        """Send an archive to a node; for a shared image also to a second node, which checks it."""
        first = await read_first(request_iterator, context)
        if first.image:
            parse_new_name(first.image)
        requests = chain(first, request_iterator)
        if leader := await self._api.forwarder.leader_channel(context):
            answer: bytes = await only(
                call_leader(leader, _SERVICE + "ImportImage", requests, context)
            )
            return answer
        _, owner = await self._read(context, shared=first.shared)
        first.size_bytes_max = (
            0 if first.shared else await self._quota.room_for_image(current_project(), first.image)
        )
        first.image = add_owner(owner, first.image)
        images, failures = await self._imports.serve(first, requests, context)
        return image_pb2.ImportImageResponse(images=await merge_images(images), failures=failures)

    async def PrepareImport(  # type: ignore[override]  # leaves messages encoded
        self, request: image_pb2.PrepareImportRequest, context: Context
    ) -> image_pb2.PrepareImportResponse | bytes:
        """Choose the node for the import of a data set, and ask it for its base versions."""
        parse_new_name(request.image)
        if leader := await self._api.forwarder.leader_channel(context):
            answer: bytes = await only(
                call_leader(leader, _SERVICE + "PrepareImport", request, context)
            )
            return answer
        machine, owner = await self._read(context, shared=request.shared)
        if request.shared and not request.node:
            return image_pb2.PrepareImportResponse()
        return await self._imports.prepare(machine, add_owner(owner, request.image), request.node)

    async def CommitSandbox(
        self, request: image_pb2.CommitSandboxRequest, context: Context
    ) -> image_pb2.Image:
        """Make an image of a sandbox, on its node."""
        if (name := parse_new_name(request.image)).digest:
            raise InvalidArgumentError(
                f"image: {name} has a digest, which is computed: use NAME:TAG", field="image"
            )
        return await serve_once(
            self._api,
            request,
            context,
            lambda request, _left_s: self._commit(request, context),
            lambda: self.GetImage(image_pb2.GetImageRequest(image=request.image), context),
        )

    async def _commit(
        self, request: image_pb2.CommitSandboxRequest, context: Context
    ) -> image_pb2.Image:
        await self._read(context)
        return await commit_sandbox(self._api, self._quota, self._pulls, request, context)

    async def ExportImage(  # type: ignore[override]  # encoded already
        self, request: image_pb2.ExportImageRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Stream an image of one node as an archive."""
        node, image, name = await self._find_copy(request.image, request.node, context)
        agent_request = image_pb2.ExportImageRequest(image=image, tag=name)
        channel = self._api.channel_to(node)
        call = open_call(channel, _SERVICE + "ExportImage", agent_request, context)
        with known_as(request.image):
            async for response in pass_on(call, node.name):
                yield response

    async def PushImage(
        self, request: image_pb2.PushImageRequest, context: Context
    ) -> image_pb2.PushImageResponse:
        """Let one node send an image to a registry.

        The credentials of the cluster are for the images of all projects, so only an operator may
        overwrite images with them.
        """
        node, image, name = await self._find_copy(request.image, request.node, context)
        is_limited = (
            request.project_logins_only or caller.identity.get().role < caller.Role.OPERATOR
        )
        agent_request = image_pb2.PushImageRequest(
            image=image,
            target=request.target or name,
            project_logins_only=is_limited,
        )
        call = agent_of(self._api, node).PushImage(
            agent_request, **call_options(context.time_remaining())
        )
        return await call_agent(call, node.name)

    async def _find_copy(self, image: str, node: str, context: Context) -> tuple[NodeRow, str, str]:
        """Return a node that has an image, the digest with the owner, and a complete name.

        The node is the one that the request names, or else the one that got the image last.
        """
        try:
            request = image_pb2.GetImageRequest(image=image, node=node)
            found = await self._ask_nodes(request, context)
        except (NotFoundError, InvalidArgumentError) as error:
            raise with_snapshot_hint(self._api.machine(), image, error) from None
        machine = self._api.machine()
        # No node has answered, so the description comes only from the catalogue.
        if not found.config_json:
            if found.redundancy.in_object_store:
                raise WrongStateError(
                    f"image {image}: only the object store has it now: first let a node get it, "
                    f"with `prismctl image pull {image}`"
                )
            rows = find_rows(machine, image_owner(machine), image)
            raise unreachable(machine, rows[0]) if rows else image_not_found(image, ())
        # Prefer a node that has answered. Only its replica has a `last_use_time`.
        copy = max(
            found.copies,
            key=lambda each: (each.HasField("last_use_time"), each.create_time.ToNanoseconds()),
        )
        is_digest = image.startswith("sha256:")
        name = next(iter(found.references), "") if is_digest else str(parse_image(image))
        return machine.find_node(copy.node_id), add_owner(image_owner(machine), found.digest), name

    async def _read(self, context: Context, *, shared: bool = False) -> tuple[Machine, str]:
        """Return the latest state, and the owner of the images of the current project.

        Args:
            context: The call.
            shared: Return the owner of the images that all projects share.

        Raises:
            NotFoundError: There is no such project.
            PermissionDeniedError: The caller may not change what all projects share.
        """
        if shared and caller.identity.get().role < caller.Role.OPERATOR:
            raise PermissionDeniedError(
                "shared: needs the role operator, because it affects all projects",
                metadata={"role": "operator"},
            )
        machine, owner = await read_project(self._api, context)
        return machine, SHARED if shared else owner


def _has_expected_digest(image: image_pb2.Image, rows: Sequence[SavedRow]) -> bool:
    """Return whether an agent's image has the digest of these rows; true if there are no rows."""
    digest = f"sha256:{hashlib.sha256(image.config_json.encode()).hexdigest()}"
    return not rows or image.digest == digest == rows[0].id
