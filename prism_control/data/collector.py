"""The garbage collector: the only task of the leader that deletes saved data.

The state machine decides what is garbage, and never reverses that. So a deletion may be late, be
repeated, or come from a former leader. The collector also releases the references that nothing else
would release: the leases of calls that have ended, and the names of temporary objects.
"""

import asyncio
import contextlib
import logging
import random
from collections.abc import Callable
from typing import Final

from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.image.v1.image_pb2 import ListImagesRequest
from prism.snapshot.v1.snapshot_pb2 import ListSnapshotsRequest

from prism_contract.backoff import Backoff
from prism_contract.errors import PrismError
from prism_contract.image_names import SNAPSHOT
from prism_control.calls.agent_calls import (
    AGENT_TIMEOUT_S,
    ask_some,
    call_agent,
    call_options,
    ready_nodes,
)
from prism_control.calls.context import ApiContext, commit
from prism_control.data.images.references import agent_of
from prism_control.data.recordings import by_recording
from prism_control.data.records import drop_copy
from prism_control.data.snapshots.messages import snapshots_of
from prism_control.scheduler.replicas import replaced_versions
from prism_control.state.archive_commands import RemoveHistories
from prism_control.state.catalogue import Status
from prism_control.state.commands import Command
from prism_control.state.nodes import NodeRow, NodeState, object_store_of
from prism_control.state.objects import EndLeases, RemoveNames, SavedRow
from prism_control.state.stored import Folder, ForgetFolders

logger = logging.getLogger(__name__)

#: Interval between checks of the leases and the nodes, unless a call has left garbage.
_INTERVAL_S: Final = 0.25
#: A node is told again to delete an object after this time, if it still reports it.
_AGAIN_S: Final = 2.0
#: Interval between two listings of a node whose inventory is incomplete.
_FULL_LISTING_INTERVAL_S: Final = 30.0
#: Interval between two searches for expired names.
_NAMES_S: Final = 5.0
#: Items in one command, which keeps its log entry small. The others wait for the next pass.
_ITEMS_MAX: Final = 1000
#: Maximum time that a node needs to report an object that it has stored.
_REPORT_TIMEOUT_MS: Final = 10_000
#: Interval between two sweeps of the object store, while removals succeed.
_STORE_MIN_S: Final = 1.0
#: The interval between sweeps doubles up to this time while no folder can be removed.
_STORE_MAX_S: Final = 300.0
#: Folders that one sweep removes from the object store, all at the same time.
_FOLDERS_MAX: Final = 16
#: Time that an agent gets to remove one folder with all of its files.
_REMOVE_TIMEOUT_S: Final = 600.0


class Collector:
    """Deletes the data of tombstoned objects. Each new leader creates a new instance.

    Args:
        api: This control node.
        is_replicating: Returns whether a replica of the object with a reference is being made.
    """

    def __init__(self, api: ApiContext, is_replicating: Callable[[str], bool]) -> None:
        self._api = api
        self._is_replicating = is_replicating
        #: By node id and reference: the loop time before which the delete is not repeated.
        self._retry_at_s: dict[tuple[str, str], float] = {}

    async def run(self) -> None:
        """Work until cancelled."""
        #: By node id. A node that hangs must not delay the others.
        deleting: dict[str, asyncio.Task[None]] = {}
        has_garbage = self._api.memory.has_garbage
        async with asyncio.TaskGroup() as group:
            group.create_task(self._remove_expired_names())
            group.create_task(self._sweep_unlisted())
            group.create_task(self._sweep_store())
            while True:
                has_garbage.clear()
                await self._end_leases()
                deleting = {key: each for key, each in deleting.items() if not each.done()}
                for node_id, references in self._garbage_on_nodes().items():
                    node = self._api.machine().find_node(node_id)
                    if node.state is NodeState.READY and node_id not in deleting:
                        deleting[node_id] = group.create_task(self._delete(node, references))
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_INTERVAL_S):
                        await has_garbage.wait()

    async def _propose(self, kind: Callable[[tuple[str, ...]], Command], items: list[str]) -> None:
        if items := items[:_ITEMS_MAX]:
            with contextlib.suppress(PrismError):
                # After a failure, the next pass finds the items again.
                await commit(self._api, kind(tuple(items)), 128 * len(items))

    # ── references ──

    async def _end_leases(self) -> None:
        """End the leases of calls that have failed, were cancelled, or ran on a former leader."""
        leases = self._api.machine().catalogue.leases.values()
        holders = self._api.memory.holders
        await self._propose(EndLeases, [it.id for it in leases if it.holder not in holders])

    async def _remove_expired_names(self) -> None:
        while True:
            await asyncio.sleep(_NAMES_S)
            machine = self._api.machine()
            now_ms = self._api.expiry_time_ms()
            memory = self._api.memory
            memory.renewed_steps = {
                key: end_ms for key, end_ms in memory.renewed_steps.items() if end_ms > now_ms
            }
            rows = machine.catalogue.rows.values()
            ended = [row for row in rows if row.is_named and self._has_ended(row, now_ms)]
            ended += replaced_versions(machine, by_recording(rows).values())
            # Skip versions that are being replicated. Otherwise a recording that grows fast would
            # never get its second replica.
            references = [row.reference for row in ended if not self._is_replicating(row.reference)]
            await self._propose(RemoveNames, references)
            histories = (row for it in machine.histories.finished.values() for row in it.values())
            expired = [row.id for row in histories if row.expire_ms <= now_ms]
            await self._propose(RemoveHistories, expired)

    def _has_ended(self, row: SavedRow, now_ms: int) -> bool:
        """Return whether an object has expired, or is temporary and on no node any more."""
        if not (row.is_cache or row.expire_ms):
            return False
        if row.is_durable and not row.is_cache:  # the object store may have its only replica
            return row.expire_ms <= now_ms
        catalogue = self._api.machine().catalogue
        may_exist = catalogue.reporters(row.reference) or catalogue.unlisted(row.node_id)
        expire_ms = self._api.memory.renewed_steps.get(row.reference, row.expire_ms)
        return 0 < expire_ms <= now_ms or (
            not may_exist and now_ms > row.create_ms + _REPORT_TIMEOUT_MS
        )

    # ── nodes ──

    def _garbage_on_nodes(self) -> dict[str, list[str]]:
        """Return the references to delete now, by the ids of the nodes."""
        catalogue = self._api.machine().catalogue
        now_s = asyncio.get_running_loop().time()
        self._retry_at_s = {key: at_s for key, at_s in self._retry_at_s.items() if at_s > now_s}
        by_node: dict[str, list[str]] = {}
        for reference in catalogue.reported_as(Status.TOMBSTONE):
            for node_id in catalogue.reporters(reference):
                if (node_id, reference) not in self._retry_at_s:
                    by_node.setdefault(node_id, []).append(reference)
        return by_node

    async def _sweep_unlisted(self) -> None:
        """Look for garbage on the nodes that have more objects than fit into their inventories."""
        #: By node id: the tokens of the next pages of images and of snapshots. A page is much work
        #: for a node, so each pass reads only one. After the last page, the first one follows.
        tokens: dict[str, tuple[str, str]] = {}

        async def sweep(node: NodeRow) -> None:
            options = call_options(AGENT_TIMEOUT_S)
            image_token, snapshot_token = tokens.get(node.id, ("", ""))
            image_call = agent_of(self._api, node).ListImages(
                ListImagesRequest(page_token=image_token), **options
            )
            images = await call_agent(image_call, node.name)
            snapshot_call = snapshots_of(self._api, node).ListSnapshots(
                ListSnapshotsRequest(page_token=snapshot_token), **options
            )
            snapshots = await call_agent(snapshot_call, node.name)
            tokens[node.id] = images.next_page_token, snapshots.next_page_token
            references = [it for each in images.images for it in each.references]
            references += (SNAPSHOT + it.name for it in snapshots.snapshots)
            status = self._api.machine().catalogue.status
            await self._delete(node, [it for it in references if status(it) is Status.TOMBSTONE])

        while True:
            await asyncio.sleep(_FULL_LISTING_INTERVAL_S)
            machine = self._api.machine()
            incomplete = [
                node for node in ready_nodes(machine) if machine.catalogue.unlisted(node.id)
            ]
            tokens = {node.id: tokens[node.id] for node in incomplete if node.id in tokens}
            await ask_some(incomplete, sweep)

    async def _delete(self, node: NodeRow, references: list[str]) -> None:
        for reference in references:
            try:
                await drop_copy(self._api, node, reference)
            except PrismError as error:
                logger.info("node %s still has %s: %s", node.name, reference, error)
        again_s = asyncio.get_running_loop().time() + _AGAIN_S
        self._retry_at_s.update(((node.id, each), again_s) for each in references)
        # More garbage may have appeared during the deletion.
        self._api.memory.has_garbage.set()

    # ── the object store ──

    async def _sweep_store(self) -> None:
        backoff = Backoff(_STORE_MIN_S, _STORE_MAX_S, jitter=0)
        while True:
            await asyncio.sleep(backoff.next_s())
            async with asyncio.TaskGroup() as group:
                tasks = {
                    each.name: group.create_task(self._remove(each, node))
                    for each, node in self._choose_garbage_folders()
                }
            removed = [name for name, task in tasks.items() if task.result()]
            await self._propose(ForgetFolders, removed)
            if removed or not tasks:
                backoff.reset()

    def _choose_garbage_folders(self) -> list[tuple[Folder, NodeRow]]:
        """Return some garbage, each with a node that can remove it."""
        machine = self._api.machine()
        garbage = machine.catalogue.stored.garbage
        nodes: dict[str, list[NodeRow]] = {}
        for node in ready_nodes(machine) if garbage else ():
            nodes.setdefault(object_store_of(node), []).append(node)
        due = [each for each in garbage.values() if each.store in nodes]
        now_ms = self._api.expiry_time_ms()
        due = [each for each in due if not machine.catalogue.stored.is_held(each.name, now_ms)]
        # An upload that still runs would write into its folder again.
        due = [each for each in due if not self._is_replicating(each.reference)]
        # Choose at random, so that a failing node or folder does not block the others.
        chosen = random.sample(due, min(len(due), _FOLDERS_MAX))
        return [(each, random.choice(nodes[each.store])) for each in chosen]  # noqa: S311

    async def _remove(self, folder: Folder, node: NodeRow) -> bool:
        request = agent_pb2.RemoveFolderRequest(store=folder.store, folder=folder.name)
        agent: agent_pb2_grpc.ObjectStoreServiceAsyncStub
        agent = agent_pb2_grpc.ObjectStoreServiceStub(self._api.channel_to(node))
        try:
            call = agent.RemoveFolder(request, **call_options(_REMOVE_TIMEOUT_S))
            await call_agent(call, node.name)
        except PrismError as error:
            logger.warning("node %s has removed nothing in the object store: %s", node.name, error)
            return False
        return True
