"""Lets a node store the images of an archive, and commits them."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Sequence
from typing import Any, Final

from cachetools import FIFOCache
from prism.image.v1 import image_pb2

from prism_contract.errors import (
    WrongStateError,
)
from prism_contract.image_names import (
    short_name,
    split_owner,
    without_tag,
)
from prism_contract.limits import IMPORTED_MAX
from prism_control.calls.agent_answers import WrongAnswerError, check_answer
from prism_control.calls.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_some,
    call_agent,
    call_options,
    find_node,
    only,
    open_call,
    or_failure,
    pass_on,
    ready_nodes,
)
from prism_control.calls.context import (
    ApiContext,
    latest_machine,
)
from prism_control.calls.forward import Context
from prism_control.data import records
from prism_control.data.images.pulls import PullHandler, choose_node, choose_witnesses
from prism_control.data.images.references import (
    agent_of,
    as_saved,
    parse_new_name,
)
from prism_control.data.quota import StoredQuota
from prism_control.state.machine import Machine
from prism_control.state.node_groups import InstanceState
from prism_control.state.nodes import NodeRow
from prism_control.state.objects import FinishSave, Kind, SavedRow
from prism_daemon_base.objects import known_as

_IMPORT: Final = "/prism.image.v1.ImageService/ImportImage"
#: Maximum parts of an archive, of up to 1 MiB each, by which one of the two nodes may be ahead of
#: the other.
_AHEAD_MAX: Final = 4
#: Maximum number of data sets for which the node of the last attempt is remembered.
_ATTEMPTS_MAX: Final = 1000


class ImportHandler:
    """Serves PrepareImport and ImportImage on the leader."""

    def __init__(self, api: ApiContext, quota: StoredQuota, pulls: PullHandler) -> None:
        self._api = api
        self._quota = quota
        self._pulls = pulls
        #: By the name with its owner: the id of the node to which a data set was sent last. The
        #: leader does not ask which nodes have a part of the data set, because a hostile node could
        #: then attract all imports.
        self._last_node_ids: FIFOCache[str, str] = FIFOCache(_ATTEMPTS_MAX)

    async def prepare(
        self, machine: Machine, image: str, named_node: str
    ) -> image_pb2.PrepareImportResponse:
        """Choose the node that probably has most of a data set, and return its base versions.

        Args:
            machine: The latest state.
            image: The new reference, with its owner.
            named_node: The node that the client has chosen; empty if there is none.
        """
        name = short_name(image)
        last = _last_version(machine, name)
        if named_node:
            node = find_node(machine, named_node)
        else:
            usable = {each.id: each for each in ready_nodes(machine) if not each.cordoned}
            holders = machine.catalogue.holders(last) if last else ()
            # The node that has made the last version may not have reported it yet.
            preferred = (self._last_node_ids.get(name), last and last.node_id, *holders)
            node = next((usable[it] for it in preferred if it in usable), None) or choose_node(
                machine
            )
        self._last_node_ids[name] = node.id
        request = image_pb2.PrepareImportRequest(
            image=image, last_version=last.reference if last else ""
        )
        call = agent_of(self._api, node).PrepareImport(request, **call_options(AGENT_TIMEOUT_S))
        answer = await call_agent(call, node.name)
        return image_pb2.PrepareImportResponse(node=node.id, bases=answer.bases)

    async def serve(
        self, first: image_pb2.ImportImageRequest, requests: AsyncIterator[Any], context: Context
    ) -> tuple[list[image_pb2.Image], list[image_pb2.NodeFailure]]:
        """Return the images, or the failure of a node that the client has not chosen.

        Args:
            first: The first request, with the owner and the size limit.
            requests: All requests, beginning with `first`.
            context: The call.
        """
        machine = self._api.machine()
        named_node = first.node
        node = find_node(machine, named_node) if named_node else choose_node(machine)
        # An operator who names a node trusts it.
        witnesses = choose_witnesses(machine, node) if first.shared and not named_node else []
        rows: list[SavedRow] = []

        async def store(node: NodeRow) -> list[image_pb2.Image]:
            with known_as(first.image):
                if witnesses:
                    images = await self._send_to_both(node, witnesses[0], requests, context)
                else:
                    images = await self._send(node, requests, context)
            await self._check_not_stopping(node, context)
            for row in self._imported_rows(images, first, node):
                rows.append(await self._pulls.reuse_identical_image(row, node, context))
            return list(map(as_saved, images, rows))

        async with records.leased(self._api) as lease:
            first.node = ""
            first.lease = lease
            answers, failures = (
                ([await store(node)], []) if named_node else await ask_some([node], store)
            )
            if rows:
                await self._quota.record(FinishSave(lease, tuple(rows)))
                self._last_node_ids.pop(short_name(first.image), None)
        return [image for each in answers for image in each], failures

    async def _send(
        self, node: NodeRow, requests: AsyncIterator[Any], context: Context
    ) -> Sequence[image_pb2.Image]:
        call = open_call(self._api.channel_to(node), _IMPORT, requests, context)
        imported = image_pb2.ImportImageResponse.FromString(await only(pass_on(call, node.name)))
        await check_answer(imported, node.name)
        return imported.images

    async def _send_to_both(
        self, node: NodeRow, witness: NodeRow, requests: AsyncIterator[Any], context: Context
    ) -> Sequence[image_pb2.Image]:
        """Send an archive to two nodes, and return the images if both agree.

        Raises:
            WrongStateError: The nodes disagree, or the witness has failed.
            PrismError: The first node has failed.
        """
        #: A queue for each node that still reads, by node id. None marks the end of the requests.
        queues = {each.id: asyncio.Queue[Any](_AHEAD_MAX) for each in (node, witness)}

        async def copy(request: object) -> None:
            for node_id in (node.id, witness.id):
                if node_id in queues:
                    await queues[node_id].put(request)

        async def read(queue: asyncio.Queue[Any]) -> AsyncIterator[Any]:
            while (request := await queue.get()) is not None:
                yield request

        async def send(each: NodeRow) -> Sequence[image_pb2.Image]:
            try:
                return await self._send(each, read(queues[each.id]), context)
            finally:
                if (queue := queues.pop(each.id)).full():
                    # Unblock `copy`, which may be waiting for room in this queue.
                    queue.get_nowait()

        try:
            async with asyncio.TaskGroup() as tasks:
                primary_task = tasks.create_task(send(node))
                witness_task = tasks.create_task(or_failure(witness, send(witness)))
                async for request in requests:
                    await copy(request)
                await copy(None)
        except ExceptionGroup as errors:
            raise errors.exceptions[0] from None
        if isinstance(second := witness_task.result(), image_pb2.NodeFailure):
            problem = (
                f"no second node has confirmed it (node {witness.name}: {second.message}): to "
                "trust one node alone, name it with --node"
            )
        elif _contents(second) != _contents(primary_task.result()):
            problem = (
                f"the nodes {node.name} and {witness.name} have got different files: one of them "
                "is broken or hostile"
            )
        else:
            return primary_task.result()
        raise WrongStateError(f"image archive: {problem}", reason="IMAGE_NOT_CONFIRMED")

    def _imported_rows(
        self,
        images: Sequence[image_pb2.Image],
        request: image_pb2.ImportImageRequest,
        node: NodeRow,
    ) -> list[SavedRow]:
        """Return the rows of the images that a node has imported for a request.

        Raises:
            WrongAnswerError: The node has given them other names.
        """
        (owner, requested_name) = split_owner(request.image)
        rows = []
        for number, image in enumerate(images):
            name = short_name(next(iter(image.references), ""))
            parse_new_name(split_owner(name)[1])
            has_wrong_name = split_owner(name)[0] != owner or (
                requested_name and name != short_name(request.image)
            )
            if has_wrong_name or number >= IMPORTED_MAX:
                raise WrongAnswerError(f"node {node.name} has stored the image under another name")
            rows.append(records.image_row(self._api, request.lease, name, image, node, number))
        return rows

    async def _check_not_stopping(self, node: NodeRow, context: Context) -> None:
        """Check that the node's group has not stopped it as an empty node during the import."""
        if self._api.machine().instance(node.name) is None:
            return
        instance = (await latest_machine(self._api, context)).instance(node.name)
        if instance is None or instance.state is InstanceState.STOPPING:
            raise WrongStateError(f"node {node.name} is being stopped: import the image again")


def _last_version(machine: Machine, name: str) -> SavedRow | None:
    """Return the image with a name, or else the latest one that differs only in its tag."""
    versions = (
        row
        for row in machine.catalogue.of_owner(split_owner(name)[0])
        if row.kind is Kind.IMAGE and row.is_named and without_tag(row.name) == without_tag(name)
    )
    return max(versions, key=lambda row: (row.name == name, row.create_ms), default=None)


def _contents(images: Iterable[image_pb2.Image]) -> list[tuple[str, ...]]:
    return [(each.digest, each.content_digest, *each.references) for each in images]
