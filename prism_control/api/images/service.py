"""ImageService: forwards calls about images to the agents of the nodes that store them."""

import asyncio
import contextlib
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, Final

from google.protobuf.message import Message
from prism.image.v1 import image_pb2, image_pb2_grpc

from prism_common.errors import (
    InvalidArgumentError,
    NotFoundError,
    PermissionDeniedError,
    PrismError,
    WrongStateError,
)
from prism_common.image_names import (
    SHARED,
    add_owner,
    parse_image,
    snapshot_name,
    split_owner,
)
from prism_common.names import HOST_IMAGE, shorten
from prism_control.api import validation
from prism_control.api.agent_answers import check_answer
from prism_control.api.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_nodes,
    call_agent,
    call_options,
    find_node,
    only,
    open_call,
    pass_on,
    read_first,
    ready_nodes,
)
from prism_control.api.context import (
    ApiContext,
    check_project,
    current_project,
    find_exact_sandbox,
    image_owner,
    latest_machine,
)
from prism_control.api.copies.table import CopyTable
from prism_control.api.forward import Context, time_left_s
from prism_control.api.images.pulls import Pulls
from prism_control.api.images.references import agent_of, forget_older, show
from prism_control.api.images.users import wait_unused
from prism_control.api.projects.quota import Room, StoredQuota
from prism_control.api.waiter import SandboxWaiter
from prism_control.state.machine import Machine
from prism_control.state.model import NodeRow
from prism_control.state.node_groups import InstanceState
from prism_daemon import caller
from prism_rpc.call import ServerCall

_SERVICE: Final = "/prism.image.v1.ImageService/"
#: Timeout for the removal of an image. Its files may be many.
_REMOVE_TIMEOUT_S: Final = 120.0
#: Parts of an archive that wait for one node while faster nodes have them already.
_PARTS_AHEAD_MAX: Final = 4


class ImageServicer(image_pb2_grpc.ImageServiceServicer):
    """Implements ImageService on a control node."""

    def __init__(self, api: ApiContext, quota: StoredQuota, copies: CopyTable) -> None:
        self._api = api
        self._quota = quota
        self._pulls = Pulls(api, quota, copies)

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
            call = agent_of(self._api, node).ListImages(
                image_pb2.ListImagesRequest(), **call_options(timeout_s)
            )
            images = (await call_agent(call, node.name)).images
            return [image for image in images if show(image, owner)]

        machine, owner = await self._read(context)
        answers, failures = await ask_nodes(machine, request.node, ask)
        merged = _merge(image for answer in answers for image in answer)
        images = (image for image in merged if _position(image) > after)
        page, token = validation.cut_page(images, size, _position)
        return image_pb2.ListImagesResponse(images=page, next_page_token=token, failures=failures)

    async def GetImage(
        self, request: image_pb2.GetImageRequest, context: Context
    ) -> image_pb2.Image:
        """Return an image with the nodes that have it."""
        _check_image(request.image)
        timeout_s = min(time_left_s(context), AGENT_TIMEOUT_S)

        async def ask(node: NodeRow) -> image_pb2.Image:
            call = agent_of(self._api, node).GetImage(
                image_pb2.GetImageRequest(image=add_owner(owner, request.image)),
                **call_options(timeout_s),
            )
            image = await call_agent(call, node.name)
            show(image, owner)
            return image

        machine, owner = await self._read(context)
        found, failures = await ask_nodes(machine, request.node, ask)
        if not found:
            raise _not_found(request.image, failures)
        # The nodes may have pulled the reference at different times: return the usual image.
        return max(_merge(found), key=lambda image: len(image.copies))

    async def RemoveImage(
        self, request: image_pb2.RemoveImageRequest, context: Context
    ) -> image_pb2.RemoveImageResponse:
        """Remove an image from one node or from all."""
        _check_image(request.image)
        timeout_s = min(time_left_s(context), _REMOVE_TIMEOUT_S)

        machine, owner = await self._read(context, shared=request.shared)
        agent_request = image_pb2.RemoveImageRequest(
            image=add_owner(owner, request.image), reference_only=request.reference_only
        )

        async def find(node: NodeRow) -> image_pb2.Image:
            request = image_pb2.GetImageRequest(image=agent_request.image)
            call = agent_of(self._api, node).GetImage(request, **call_options(AGENT_TIMEOUT_S))
            return await call_agent(call, node.name)

        async def remove(node: NodeRow) -> str:
            call = agent_of(self._api, node).RemoveImage(agent_request, **call_options(timeout_s))
            await call_agent(call, node.name)
            return node.name

        if not request.reference_only:
            await wait_unused(
                self._api.machine, agent_request.image,
                lambda: ask_nodes(machine, request.node, find),
            )  # fmt: skip
        removed, failures = await ask_nodes(machine, request.node, remove)
        others = [each for each in failures if each.reason != "IMAGE_NOT_FOUND"]
        if not removed and not others:
            raise _not_found(request.image, failures)
        return image_pb2.RemoveImageResponse(node_names=removed, failures=others)

    async def ImportImage(  # type: ignore[override]  # leaves messages encoded
        self, request_iterator: AsyncIterator[Any], context: ServerCall
    ) -> image_pb2.ImportImageResponse:
        """Send an archive to one node or to all."""
        first = await read_first(request_iterator, context)
        if first.image:
            parse_image(first.image)
        machine, owner = await self._read(context, shared=first.shared)
        first.image = add_owner(owner, first.image)
        node, first.node = first.node, ""
        copies = {
            row.id: _Copy()
            for row in ([find_node(machine, node)] if node else ready_nodes(machine))
        }
        if not copies:
            raise WrongStateError("no node is READY to store the image: see `prismctl node ls`")

        async def send(row: NodeRow) -> Sequence[image_pb2.Image]:
            with contextlib.closing(copies[row.id]) as copy:
                call = open_call(
                    self._api.channel_to(row), _SERVICE + "ImportImage", copy.read(), context
                )
                response = await only(pass_on(call, row.name))
            imported = image_pb2.ImportImageResponse.FromString(response)
            await check_answer(imported, row.name)
            await self._check_stays(row, context)
            return [image for image in imported.images if show(image, owner)]

        plain = split_owner(first.image)[1]
        async with self._room(machine, plain, shared=first.shared) as room:
            first.size_bytes_max = room.bytes_max
            async with asyncio.TaskGroup() as tasks:
                calls_max = len(copies) or 1
                answer = tasks.create_task(ask_nodes(machine, node, send, calls_max=calls_max))
                await _distribute(first, request_iterator, copies.values())
            answers, failures = answer.result()
            images = _merge(image for each in answers for image in each)
            room.added.update(image.digest for image in images)
        return image_pb2.ImportImageResponse(images=images, failures=failures)

    async def _check_stays(self, node: NodeRow, context: Context) -> None:
        """Check that a node group has not given up a node, which was empty, during an import."""
        if self._api.machine().instance(node.name) is None:
            return
        instance = (await latest_machine(self._api, context)).instance(node.name)
        if instance is None or instance.state is InstanceState.STOPPING:
            raise WrongStateError(f"node {node.name} is being stopped: import the image again")

    async def CommitSandbox(
        self, request: image_pb2.CommitSandboxRequest, context: Context
    ) -> image_pb2.Image:
        """Make an image of a sandbox, on its node."""
        parse_image(request.image)
        machine, owner = await self._read(context)
        row = find_exact_sandbox(machine, request.sandbox)
        row = await SandboxWaiter(self._api).wait_if_starting(row, time_left_s(context))
        node = machine.node(row.node_id)
        if node is None:
            raise WrongStateError(
                f"sandbox {shorten(row.name)} is {row.state.name} and on no node, so it has no disk"
            )
        request.sandbox, request.image = row.id, add_owner(owner, request.image)
        async with self._room(machine, split_owner(request.image)[1]) as room:
            request.size_bytes_max = room.bytes_max
            call = agent_of(self._api, node).CommitSandbox(
                request, **call_options(context.time_remaining())
            )
            image = await call_agent(call, node.name)
            room.added.add(image.digest)
        show(image, owner)
        # The row of the node can have changed meanwhile.
        others = [each for each in ready_nodes(machine) if each.id != node.id]
        await forget_older(self._api, request.image, others)
        return image

    async def ExportImage(  # type: ignore[override]  # encoded already
        self, request: image_pb2.ExportImageRequest, context: Context
    ) -> AsyncIterator[bytes]:
        """Stream an image of one node as an archive."""
        node, owner = await self._find_copy(request.image, request.node, context)
        agent_request = image_pb2.ExportImageRequest(image=add_owner(owner, request.image))
        channel = self._api.channel_to(node)
        call = open_call(channel, _SERVICE + "ExportImage", agent_request, context)
        async for response in pass_on(call, node.name):
            yield response

    async def PushImage(
        self, request: image_pb2.PushImageRequest, context: Context
    ) -> image_pb2.PushImageResponse:
        """Let one node send an image to a registry.

        The credentials of the cluster are for the images of all projects, so only an operator may
        overwrite images with them.
        """
        node, owner = await self._find_copy(request.image, request.node, context)
        is_limited = (
            request.project_logins_only or caller.identity.get().role < caller.Role.OPERATOR
        )
        agent_request = image_pb2.PushImageRequest(
            image=add_owner(owner, request.image),
            target=request.target,
            project_logins_only=is_limited,
        )
        call = agent_of(self._api, node).PushImage(
            agent_request, **call_options(context.time_remaining())
        )
        return await call_agent(call, node.name)

    def _room(
        self, machine: Machine, image: str, *, shared: bool = False
    ) -> contextlib.AbstractAsyncContextManager[Room]:
        """Let the current project store an image; see `StoredQuota.image`."""
        if shared:
            return contextlib.nullcontext(Room())
        return self._quota.image(machine, current_project(), image)

    async def _find_copy(self, image: str, node: str, context: Context) -> tuple[NodeRow, str]:
        """Return a node that has an image, and the owner for the call.

        It is the named node, or the one that got the image last.
        """
        found = await self.GetImage(image_pb2.GetImageRequest(image=image, node=node), context)
        copy = max(found.copies, key=lambda each: each.create_time.ToNanoseconds())
        machine = self._api.machine()
        return machine.find_node(copy.node_id), image_owner(machine)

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
        machine = await latest_machine(self._api, context)
        check_project(machine, current_project())
        return machine, SHARED if shared else image_owner(machine)


class _Copy:
    """The parts of an archive that wait to be sent to one node."""

    def __init__(self) -> None:
        self._parts: asyncio.Queue[Message | bytes | None] = asyncio.Queue(_PARTS_AHEAD_MAX)
        self.is_closed = False

    async def put(self, part: Message | bytes | None) -> None:
        """Add a part, or None for the end; wait while too many are in the queue."""
        if not self.is_closed:
            await self._parts.put(part)

    async def read(self) -> AsyncIterator[Message | bytes]:
        """Yield the parts."""
        while (part := await self._parts.get()) is not None:
            yield part

    def close(self) -> None:
        """Accept no more parts, because the node needs none."""
        self.is_closed = True
        while not self._parts.empty():  # wakes a `put` that waits
            self._parts.get_nowait()
        self._parts.put_nowait(None)  # ends a `read` that waits


async def _distribute(
    first: Message,
    rest: AsyncIterator[bytes],
    copies: Iterable[_Copy],
) -> None:
    """Give all nodes the same parts, at the speed of the slowest. Stop if no node needs more."""
    for copy in copies:
        await copy.put(first)
    async for part in rest:
        for copy in copies:
            await copy.put(part)
        if all(copy.is_closed for copy in copies):
            return
    for copy in copies:
        await copy.put(None)


def _check_image(image: str) -> None:
    """Check that a text is a reference or a digest of an image."""
    if not image.startswith("sha256:"):
        parse_image(image)


def _merge(images: Iterable[image_pb2.Image]) -> list[image_pb2.Image]:
    """Return the images of several nodes, each one once, in order of their references."""
    merged: dict[str, image_pb2.Image] = {}
    for image in images:
        known = merged.setdefault(image.digest, image)
        if known is not image:
            known.copies.extend(image.copies)
            for field in ("references", "shared_references"):
                names, others = getattr(known, field), getattr(image, field)
                names[:] = sorted({*names, *others})
    return sorted(merged.values(), key=_position)


def _position(image: image_pb2.Image) -> str:
    """Return the position of an image in a list. It is unique, because the digest is."""
    return f"{image.references[0] if image.references else ''} {image.digest}"


def _not_found(image: str, failures: Sequence[image_pb2.NodeFailure]) -> PrismError:
    """Return the error if no node has an image, or if some did not answer."""
    silent = [each for each in failures if each.reason != "IMAGE_NOT_FOUND"]
    if silent:
        return WrongStateError(
            f"image {image} was not found, but node {silent[0].node_name} failed: "
            f"{silent[0].message}",
            reason="IMAGE_UNKNOWN",
        )
    return NotFoundError(f"image {image} is on no node", field="image", reason="IMAGE_NOT_FOUND")
