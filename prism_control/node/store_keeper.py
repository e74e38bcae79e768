"""The leader's duty for the object store: has nodes write copies there, and remove garbage.

The pure module `scheduler.uploads` decides what to write, and `retired_copies` what may go.
"""

import asyncio
import contextlib
import logging
import random
import time
import uuid
from typing import Final

from prism.agent.v1 import agent_pb2, agent_pb2_grpc
from prism.image.v1 import image_pb2

from prism_contract.errors import CopyInProgressError, PrismError
from prism_contract.image_names import SNAPSHOT
from prism_contract.limits import MIB, STORED_NEEDS_MAX
from prism_control.api import records
from prism_control.api.agent_answers import WrongAnswerError
from prism_control.api.agent_calls import call_agent, call_options, ready_nodes
from prism_control.api.context import ApiContext, commit
from prism_control.api.images.search import find_images
from prism_control.api.snapshots.search import find_disk
from prism_control.metrics import LeaderMetrics
from prism_control.node.retired_copies import RetiredCopies
from prism_control.scheduler.uploads import Upload, UploadPlanner, choose_bases, marks_of
from prism_control.state.catalogue import SavedRow
from prism_control.state.model import NodeRow, NodeState, object_store_of
from prism_control.state.stored import (
    BeginUpload,
    FinishUpload,
    Folder,
    ForgetFolders,
    ReleaseCopies,
    StoredCopy,
)

logger = logging.getLogger(__name__)

#: Time between two passes, unless an upload ends earlier.
_INTERVAL_S: Final = 0.25
#: An upload may take this long, and a second more for each MiB. A snapshot needs its image too.
_UPLOAD_S: Final = 3600.0
#: Time between two looks for garbage. It doubles while no folder can be removed.
_SWEEP_MIN_S, _SWEEP_MAX_S = 1.0, 300.0
#: Folders that are removed at the same time, and the time for one.
_SWEPT_MAX, _REMOVE_S = 16, 600.0
#: Retired copies that one command releases.
_RELEASED_MAX: Final = 1000
#: Marks of one copy. Layers are equal from the lowest one on, so the first ones say enough.
_MARKS_MAX: Final = 32


class StoreKeeper:
    """Brings the object store in line with the catalogue. Each new leader creates a new one."""

    def __init__(self, api: ApiContext, metrics: LeaderMetrics) -> None:
        self._api = api
        self._metrics = metrics
        self.planner = UploadPlanner()
        #: Set when an upload has ended.
        self._wake = asyncio.Event()

    async def run(self) -> None:
        """Do this work until cancelled."""
        running: dict[Upload, asyncio.Task[bool]] = {}
        async with asyncio.TaskGroup() as group:
            group.create_task(self._sweep())
            while True:
                now_ms = time.monotonic_ns() // 1_000_000
                for upload, task in list(running.items()):
                    if task.done():
                        del running[upload]
                        succeeded = task.cancelled() or task.result()
                        self.planner.finish(upload, now_ms, succeeded=succeeded)
                    elif not self._is_wanted(upload):
                        task.cancel()
                for upload in self.planner.plan(self._api.machine(), now_ms):
                    running[upload] = group.create_task(self._try_upload(upload))
                self._wake.clear()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_INTERVAL_S):
                        await self._wake.wait()

    # ── write ──

    def _is_wanted(self, upload: Upload) -> bool:
        machine = self._api.machine()
        node, row = machine.node(upload.node_id), machine.catalogue.rows.get(upload.row.reference)
        is_there = node is not None and node.state is not NodeState.LOST
        return is_there and row is not None and row.matches(upload.row)

    async def _try_upload(self, upload: Upload) -> bool:
        try:
            await self._upload(upload, self._api.machine().find_node(upload.node_id))
        except PrismError as error:
            self._metrics.uploads.labels("failed").inc()
            logger.warning(
                "node %s has not written %s to the object store: %s",
                upload.node_id, upload.row.reference, error,
            )  # fmt: skip
            return False
        finally:
            self._wake.set()
        self._metrics.uploads.labels("made").inc()
        return True

    async def _upload(self, upload: Upload, node: NodeRow) -> None:
        api, row = self._api, upload.row
        folder = Folder(uuid.uuid4().hex, upload.store, row.reference, row.create_ms)
        request, marks = await self._describe(row, node)
        request.store, request.folder, request.reference = folder.store, folder.name, row.reference
        request.bases.extend(choose_bases(api.machine().catalogue, upload, marks))
        # First, so that the folder is removed also if this leader never hears of it again.
        await commit(api, BeginUpload(folder, row.id), 512)
        options = call_options(_UPLOAD_S + row.size_bytes / MIB)
        written = await call_agent(self._agent(node).WriteFolder(request, **options), node.name)
        content_digest, needs = written.image_content_digest, tuple(sorted(set(written.needs)))
        records.check_ids(node.name, content_digest, *needs)
        is_same = row.is_snapshot or content_digest == row.content_digest
        if len(needs) > STORED_NEEDS_MAX or not is_same:
            raise WrongAnswerError("it has written something else")
        copy = StoredCopy(folder, needs, marks, request.image_digest, content_digest)
        await commit(api, FinishUpload(copy), 2048)

    async def _describe(
        self, row: SavedRow, node: NodeRow
    ) -> tuple[agent_pb2.WriteFolderRequest, tuple[int, ...]]:
        """Return the digests for the request, and the marks."""
        api = self._api
        while row.is_snapshot:
            try:
                it, _ = await find_disk(api, api.machine(), row.reference.removeprefix(SNAPSHOT))
            except CopyInProgressError:
                await asyncio.sleep(_INTERVAL_S)
                continue
            records.check_ids(node.name, it.image_digest)
            request = agent_pb2.WriteFolderRequest(
                content_digest=it.content_digest, image_digest=it.image_digest
            )
            return request, marks_of((it.sandbox_id, it.name, it.parent, it.image_digest))
        wanted = image_pb2.FindImageRequest(image=row.reference, digest=row.id)
        found = await find_images(api, api.machine(), wanted, [node])
        blobs = [blob for image, _ in found for blob in image.layer_blobs[:_MARKS_MAX]]
        return agent_pb2.WriteFolderRequest(image_digest=row.id), marks_of((row.id, *blobs))

    def _agent(self, node: NodeRow) -> "agent_pb2_grpc.ObjectStoreServiceAsyncStub":
        return agent_pb2_grpc.ObjectStoreServiceStub(self._api.channel_to(node))

    # ── remove ──

    async def _sweep(self) -> None:
        pause_s, retired = _SWEEP_MIN_S, RetiredCopies(self._api)
        while True:
            await asyncio.sleep(pause_s)
            if unread := tuple(retired.unneeded()[:_RELEASED_MAX]):
                with contextlib.suppress(PrismError):  # then the next pass releases them
                    await commit(self._api, ReleaseCopies(unread), 40 * len(unread))
            async with asyncio.TaskGroup() as group:
                tasks = {
                    each.name: group.create_task(self._remove(each, node))
                    for each, node in self._due()
                }
            if removed := tuple(name for name, task in tasks.items() if task.result()):
                with contextlib.suppress(PrismError):  # then they are removed again
                    await commit(self._api, ForgetFolders(removed), 40 * len(removed))
            has_failed = bool(tasks) and not removed
            pause_s = min(2 * pause_s, _SWEEP_MAX_S) if has_failed else _SWEEP_MIN_S

    def _due(self) -> list[tuple[Folder, NodeRow]]:
        """Return some garbage, each with a node that can remove it."""
        machine = self._api.machine()
        garbage = machine.catalogue.stored.garbage
        nodes: dict[str, list[NodeRow]] = {}
        for node in ready_nodes(machine) if garbage else ():
            nodes.setdefault(object_store_of(node), []).append(node)
        due = [each for each in garbage.values() if each.store in nodes]
        # At random, so that no node and no folder that fails holds up the others.
        chosen = random.sample(due, min(len(due), _SWEPT_MAX))
        return [(each, random.choice(nodes[each.store])) for each in chosen]  # noqa: S311

    async def _remove(self, folder: Folder, node: NodeRow) -> bool:
        request = agent_pb2.RemoveFolderRequest(store=folder.store, folder=folder.name)
        try:
            call = self._agent(node).RemoveFolder(request, **call_options(_REMOVE_S))
            await call_agent(call, node.name)
        except PrismError as error:
            logger.warning("node %s has removed nothing in the object store: %s", node.name, error)
            return False
        return True
