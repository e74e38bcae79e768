"""Removes the names of images, their replicas, and the images that nodes have only pulled."""

import asyncio
import contextlib
from functools import partial
from typing import Final

from prism.image.v1 import image_pb2

from prism_contract.errors import NotFoundError, WrongStateError
from prism_contract.image_names import SHARED, add_owner
from prism_control.calls.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_nodes,
    ask_some,
    call_agent,
    call_options,
    find_node,
)
from prism_control.calls.context import ApiContext
from prism_control.calls.forward import Context, time_left_s
from prism_control.calls.retried_removals import check_older_than_call
from prism_control.data import records
from prism_control.data.images.lookup import image_not_found, rows_named, selected_nodes
from prism_control.data.images.references import agent_of
from prism_control.state.machine import Machine
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import SavedRow
from prism_daemon_base import caller

#: Timeout for the removal of an image. An image can have many files.
_REMOVE_TIMEOUT_S: Final = 120.0


class RemovalHandler:
    """Serves DeleteImage on the leader."""

    def __init__(self, api: ApiContext) -> None:
        self._api = api
        #: Without this lock, two concurrent calls could each remove one of the last two replicas.
        self._removing_replica = asyncio.Lock()

    async def serve(
        self, request: image_pb2.DeleteImageRequest, owner: str, context: Context
    ) -> image_pb2.DeleteImageResponse:
        """Remove an owner's image from one node or from the cluster."""
        timeout_s = min(time_left_s(context), _REMOVE_TIMEOUT_S)
        machine = self._api.machine()
        name = add_owner(owner, request.image)
        holder_names = await self._remove_saved(owner, request)
        if holder_names is not None and not request.image.startswith("sha256:"):
            return image_pb2.DeleteImageResponse(node_names=holder_names)
        # The remaining cases are tags of registries, and objects that the catalogue does not know.
        unknown = machine.catalogue.unknown(name)
        agent_request = image_pb2.DeleteImageRequest(image=unknown or name)
        if holder_names is None and caller.retry_age_ms() is not None:
            await self._check_not_pulled_since(request, agent_request.image)

        async def remove(node: NodeRow) -> str:
            call = agent_of(self._api, node).DeleteImage(agent_request, **call_options(timeout_s))
            await call_agent(call, node.name)
            return node.name

        is_shared = any(row.is_named for row in rows_named(machine, SHARED, request.image))
        if holder_names is not None or (is_shared and owner != SHARED):
            removed, _ = await ask_some(selected_nodes(machine, request.node), remove)
            if holder_names is None and not removed:
                raise WrongStateError(
                    f"image {request.image}: all projects share it, so only an operator can remove "
                    "it, with `prismctl image rm --shared`",
                    reason="IMAGE_SHARED",
                )
            return image_pb2.DeleteImageResponse(
                node_names=sorted({*removed, *(holder_names or ())})
            )
        removed, failures = await ask_nodes(machine, request.node, remove)
        other_failures = [each for each in failures if each.reason != "IMAGE_NOT_FOUND"]
        if not removed and any(
            not row.is_named for row in rows_named(machine, owner, request.image)
        ):
            raise WrongStateError(
                f"image {request.image}: it has no name any more, and is deleted after the last "
                "sandbox or snapshot that uses it",
                reason="IMAGE_IN_USE",
            )
        if not removed and not other_failures:
            raise image_not_found(request.image, failures)
        return image_pb2.DeleteImageResponse(node_names=removed, failures=other_failures)

    async def _check_not_pulled_since(
        self, request: image_pb2.DeleteImageRequest, reference: str
    ) -> None:
        """Raise a WrongStateError if a node may have pulled an image since the first attempt.

        A tag has no time of its own, and can be newer than its image. So this compares the time of
        the image's last use, which each pull sets.
        """

        async def ask(node: NodeRow) -> image_pb2.Image:
            get = image_pb2.GetImageRequest(image=reference)
            call = agent_of(self._api, node).GetImage(get, **call_options(AGENT_TIMEOUT_S))
            return await call_agent(call, node.name)

        images, _ = await ask_some(selected_nodes(self._api.machine(), request.node), ask)
        for image in images:
            for copy in image.copies:
                used_ms = copy.last_use_time.ToMilliseconds()
                check_older_than_call(self._api, f"image {request.image}", used_ms)

    async def _remove_saved(
        self, owner: str, request: image_pb2.DeleteImageRequest
    ) -> list[str] | None:
        """Remove names or replicas. Return the nodes that had them; None if nothing is saved."""
        api = self._api
        while rows := [it for it in rows_named(api.machine(), owner, request.image) if it.is_named]:
            check_older_than_call(api, f"image {request.image}", max(it.create_ms for it in rows))
            if request.node:
                return await self._remove_replicas(rows, find_node(api.machine(), request.node))
            holder_names = {
                node.name for row in rows for node in records.holders(api.machine(), row)
            }
            # Remove pulled images with this name too. Otherwise the name would refer to them again.
            await records.drop_tags(api, rows)
            # If the name refers to another image by now, the loop tries again.
            with contextlib.suppress(NotFoundError):
                # After a removal by digest, nodes must still remove the images that they pulled.
                is_complete = not request.image.startswith("sha256:")
                await records.remove_names(api, rows, request if is_complete else None)
                return sorted(holder_names)
        return None

    async def _remove_replicas(self, rows: list[SavedRow], node: NodeRow) -> list[str] | None:
        """Remove images from one node. For a last replica, remove the image's name instead."""
        async with self._removing_replica:
            catalogue = self._api.machine().catalogue
            rows = [row for row in rows if node.id in catalogue.reporters(row.reference)]
            for row in rows:
                if catalogue.holders(row) == [node.id] and not catalogue.store_of(row):
                    await records.remove_names(self._api, [row])
                else:
                    await self._check_other_replica(row, node)
                    await records.drop_copy(self._api, node, row.reference)
                    await records.wait_for_report(self._api, partial(_has_no_replica, node, row))
        return [node.name] if rows else None

    async def _check_other_replica(self, row: SavedRow, node: NodeRow) -> None:
        """Raise a WrongStateError if the removal of a node's replica could lose the image.

        The catalogue cannot tell: it also lists the replicas of nodes that may never return, and
        removed replicas until their nodes have reported again.
        """

        async def ask(other: NodeRow) -> None:
            request = image_pb2.GetImageRequest(image=row.reference)
            call = agent_of(self._api, other).GetImage(request, **call_options(AGENT_TIMEOUT_S))
            await call_agent(call, other.name)

        machine = self._api.machine()
        if machine.catalogue.store_of(row) or node.id not in machine.catalogue.holders(row):
            return
        others = [each for each in records.holders(machine, row) if each.id != node.id]
        answers, _ = await ask_some(others, ask)
        if not answers:
            raise WrongStateError(
                f"node {node.name} has the only reachable replica of this image: try again later, "
                "or remove the image from all nodes"
            )


def _has_no_replica(node: NodeRow, row: SavedRow, machine: Machine) -> bool:
    return row.reference not in machine.catalogue.reported(node.id)
