"""The leader's task that creates replicas, on nodes and in the object store.

The pure module `scheduler.replicas` decides which ones.
"""

import asyncio
import contextlib
import logging
import uuid
from collections.abc import Callable, Collection
from typing import Final

from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.image.v1 import image_pb2

from prism_contract.errors import PrismError
from prism_contract.image_names import without_tag
from prism_contract.limits import MIB, STORED_NEEDS_MAX
from prism_control.calls.agent_answers import WrongAnswerError
from prism_control.calls.agent_calls import call_agent, call_options, pass_on
from prism_control.calls.context import ApiContext, commit
from prism_control.data import records
from prism_control.data.copies import sources
from prism_control.data.copies.table import CopyTable
from prism_control.data.images.references import agent_of
from prism_control.metrics import LeaderMetrics
from prism_control.scheduler.replicas import (
    ReplicaPlanner,
    ReplicaTask,
    choose_bases,
    fingerprints_of,
)
from prism_control.state.nodes import NodeRow, NodeState
from prism_control.state.objects import SavedRow
from prism_control.state.stored import BeginUpload, FinishUpload, Folder, StoredCopy

logger = logging.getLogger(__name__)

#: Time between two passes, unless a task ends earlier.
_INTERVAL_S: Final = 0.25
#: A copy to a node gets this time, plus one second for each MiB.
_COPY_TIMEOUT_S: Final = 600.0
#: An upload to the object store gets this time, plus one second for each MiB.
_UPLOAD_TIMEOUT_S: Final = 3600.0
#: Maximum layers in the fingerprints of one copy. Related images share their lowest layers, so the
#: first ones are enough.
_LAYER_FINGERPRINTS_MAX: Final = 32


class Replicator:
    """Orders nodes to create missing replicas. Each new leader creates a new instance.

    Args:
        api: This control node.
        copies: Permits nodes to read the objects that they are told to fetch.
        short_nodes: Returns the ids of the nodes that have a shortage.
        metrics: Metrics of the leader.
    """

    def __init__(
        self,
        api: ApiContext,
        copies: CopyTable,
        short_nodes: Callable[[], Collection[str]],
        metrics: LeaderMetrics,
    ) -> None:
        self._api = api
        self._copies = copies
        self._short_nodes = short_nodes
        self._metrics = metrics
        self._running: dict[ReplicaTask, asyncio.Task[bool]] = {}
        #: Set when the catalogue has new rows, or when a task has ended.
        self._wake = api.memory.has_new_rows

    def is_replicating(self, reference: str) -> bool:
        """Return whether a replica of an object is being made, or imported from another region."""
        is_planned = any(task.row.reference == reference for task in self._running)
        return is_planned or self._copies.imports.is_arriving(reference)

    async def run(self) -> None:
        """Work until cancelled."""
        api = self._api
        planner = ReplicaPlanner()
        api.memory.replicas = planner
        async with asyncio.TaskGroup() as group:
            while True:
                now_ms = int(asyncio.get_running_loop().time() * 1000)
                for task, running in list(self._running.items()):
                    if running.done():
                        del self._running[task]
                        succeeded = not running.cancelled() and running.result()
                        planner.finish(task, now_ms, succeeded=succeeded)
                    elif not self._is_wanted(task):
                        running.cancel()
                planner.notice(sorted(api.memory.new_rows))
                api.memory.new_rows.clear()
                for task in planner.plan(api.machine(), now_ms, self._short_nodes()):
                    self._running[task] = group.create_task(self._replicate(task))
                self._metrics.copies_missing.set(planner.wanting_count)
                self._wake.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_INTERVAL_S):
                        await self._wake.wait()

    def _is_wanted(self, task: ReplicaTask) -> bool:
        machine = self._api.machine()
        node = machine.node(task.node_id)
        is_alive = node is not None and node.state is not NodeState.LOST
        return is_alive and task.row.reference in machine.catalogue.rows

    async def _replicate(self, task: ReplicaTask) -> bool:
        """Make a replica, and return whether that has worked."""
        counter = self._metrics.uploads if task.store else self._metrics.copies
        try:
            node = self._api.machine().find_node(task.node_id)
            await (self._upload(task, node) if task.store else self._pull(task.row, node))
        except PrismError as error:
            counter.labels("failed").inc()
            what = "has not written %s to the object store" if task.store else "got no copy of %s"
            logger.warning("node %s %s: %s", task.node_id, what % task.row.name, error)
            return False
        finally:
            self._wake.set()
        counter.labels("made").inc()
        return True

    async def _pull(self, row: SavedRow, node: NodeRow) -> None:
        parent = self._api.machine().catalogue.rows.get(row.parent)
        timeout_s = _COPY_TIMEOUT_S + (row.size_bytes + (parent.size_bytes if parent else 0)) / MIB
        request = image_pb2.PullImageRequest(image=row.reference)
        image = image_pb2.Image()
        with self._copies.pulling(node.id, row.reference):
            call = agent_of(self._api, node).PullImage(request, **call_options(timeout_s))
            async for response in pass_on(call, node.name):
                image = image if response is None else response.image
        if not row.is_snapshot and (image.digest, image.content_digest) != row.content:
            raise WrongAnswerError("it has stored another image")

    async def _upload(self, task: ReplicaTask, node: NodeRow) -> None:
        api = self._api
        row = task.row
        fingerprints = await self._fingerprints(task.row, node)
        folder = Folder(uuid.uuid4().hex, task.store, row.reference)
        request = agent_pb2.WriteFolderRequest(
            store=folder.store,
            folder=folder.name,
            reference=row.reference,
            content_digest=row.content_digest,
            bases=choose_bases(api.machine().catalogue, task, fingerprints),
        )
        # Commit this first, so that the folder is garbage-collected even if this leader fails
        # during the upload.
        await commit(api, BeginUpload(folder), 512)
        agent: agent_pb2_grpc.ObjectStoreServiceAsyncStub
        agent = agent_pb2_grpc.ObjectStoreServiceStub(api.channel_to(node))
        call = agent.WriteFolder(request, **call_options(_UPLOAD_TIMEOUT_S + row.size_bytes / MIB))
        needs = tuple(sorted(set((await call_agent(call, node.name)).needs)))
        records.check_ids(node.name, *needs)
        if len(needs) > STORED_NEEDS_MAX:
            raise WrongAnswerError("it has uploaded different data")
        await commit(api, FinishUpload(StoredCopy(folder, needs, fingerprints)), 2048)

    async def _fingerprints(self, row: SavedRow, node: NodeRow) -> tuple[int, ...]:
        if row.is_snapshot:
            return fingerprints_of((row.sandbox_id, row.reference, row.previous))
        image, _ = await sources.check_node_has_object(self._api, row, node)
        # The versions of a data set share chunks, but no layer.
        return fingerprints_of(
            (row.id, without_tag(row.name), *image.layer_blobs[:_LAYER_FINGERPRINTS_MAX])
        )
