"""The service for the histories on this node."""

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import Any, Final

import grpc.aio
from google.protobuf import empty_pb2
from google.protobuf.message import DecodeError
from msgspec.structs import replace
from prism.agent.v1 import steps_pb2, steps_pb2_grpc
from prism.history.v1 import history_pb2
from prism.snapshot.v1 import snapshot_pb2

from prism_agent.api.snapshots import new_snapshot
from prism_agent.data.disks.disk import DISK
from prism_agent.data.snapshots.messages import to_proto
from prism_agent.data.snapshots.packs import read_steps
from prism_agent.data.snapshots.snapshot import (
    Snapshot,
    SnapshotError,
    SnapshotNotFoundError,
    explain,
)
from prism_agent.data.snapshots.source import ImagesAndSnapshots
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.sandboxes.history import texts
from prism_agent.sandboxes.history.head import Head
from prism_agent.sandboxes.history.histories import Histories
from prism_agent.sandboxes.history.recorder import Recorder
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.limits import MIB
from prism_contract.names import generate_id
from prism_daemon_base.cancellation import join_thread

_Context = grpc.aio.ServicerContext[Any, Any]
#: Maximum size of a page of steps. The last step of a page may exceed it.
_PAGE_BYTES: Final = 2 * MIB


class StepService(steps_pb2_grpc.StepServiceServicer):
    """Serves the histories of this node to control nodes, which check the requests of clients.

    Args:
        histories: The histories of the sandboxes on this node.
        store: The snapshot store, which also stores saved histories.
        images: Fetches saved histories from other nodes.
    """

    def __init__(
        self, histories: Histories, store: SnapshotStore, images: ImagesAndSnapshots
    ) -> None:
        self._histories, self._store, self._images = histories, store, images

    async def SaveHistories(
        self, request: steps_pb2.SaveHistoriesRequest, context: _Context
    ) -> steps_pb2.SaveHistoriesResponse:
        """Save the current state (the head) of the requested histories in the snapshot store."""
        histories, response = self._histories, steps_pb2.SaveHistoriesResponse()
        recorders = [*filter(None, map(histories.find, request.names))]
        histories.set_quota_left(
            {it.handle.record.wanted.project for it in recorders}, request.room_bytes
        )
        versions, failures = list[Snapshot](), dict[str, str]()
        with self._store.layers.holding() as hold:
            for recorder in recorders:
                head, record = recorder.head, recorder.handle.record
                if recorder.serial == recorder.saved_serial:
                    continue
                try:
                    if head is None or not head.packs:
                        raise SnapshotError(recorder.gap or "it has no steps")
                    version = self._head_snapshot(recorder, head, request.names[record.sandbox_id])
                except PrismError as error:
                    failures[record.sandbox_id] = error.message
                    continue
                for blob_id in version.blobs:
                    hold(blob_id)
                versions.append(version)
                recorder.offered_serial = recorder.serial
                saved = response.histories.add(generation=record.generation)
                saved.snapshot.CopyFrom(to_proto(version))
                saved.snapshot.ClearField("spec")
            try:
                write = asyncio.get_running_loop().run_in_executor(
                    None, self._store.put_all, versions
                )
                await join_thread(write)
            except OSError as error:
                # Otherwise no sandbox could be deleted to make room on a full disk.
                text = f"the node cannot store it: {error.strerror or error}"
                failures |= dict.fromkeys((each.sandbox_id for each in versions), text)
                response.Clear()
            finally:
                self._store.on_change()
        histories.confirm(failures)
        return response

    def _head_snapshot(self, recorder: Recorder, head: Head, name: str) -> Snapshot:
        """Return the snapshot record that stores the head of a history.

        It includes the latest files only if the sandbox may be restored from them.
        """
        record = recorder.handle.record
        has_files = recorder.restores_on_node_loss and not head.is_deleted and head.files_step >= 0
        layers = (*(head.files.layers if has_files else ()), *head.packs)
        # If the files and the packs share their chunks, count them only once.
        counted = head.packs if head.files == head.packed else layers
        part = snapshot_pb2.HistoryPart(
            first_step=head.first_step, last_step=head.last_step, packs=len(head.packs),
            files_step=head.files_step if has_files else None, commands=head.commands,
            failed_commands=head.failed_commands, steps_with_files=head.steps_with_files,
            last_exit_code=head.last_exit_code,
        )  # fmt: skip
        disk = self._histories.state.journal.directory(record.sandbox_id) / DISK
        request = snapshot_pb2.CreateSnapshotRequest(
            name=name, kind=snapshot_pb2.SNAPSHOT_KIND_HISTORY
        )
        return replace(
            new_snapshot(self._images, request, record),
            disk_bytes=disk.stat().st_size if disk.is_file() else 0,
            data_bytes=sum(size for _, size in counted),
            layers=tuple((blob_id, size) for blob_id, size in layers),
            has_disk=False,
            needs_disk=has_files and head.files.needs_disk,
            hole_bytes=head.files.hole_bytes if has_files else 0,
            pack_count=len(head.packs),
            history=part.SerializeToString(),
        )

    async def ConfirmHistories(
        self, request: steps_pb2.ConfirmHistoriesRequest, context: _Context
    ) -> empty_pb2.Empty:
        """Record which saved histories the catalogue has accepted or refused."""
        self._histories.confirm(request.refusals)
        return empty_pb2.Empty()

    async def FlushHistory(
        self, request: steps_pb2.FlushHistoryRequest, context: _Context
    ) -> steps_pb2.FlushHistoryResponse:
        """Wait until the catalogue has the steps of a sandbox."""
        if (recorder := self._histories.find(request.sandbox_id)) is None:
            raise NotFoundError(
                f"sandbox {request.sandbox_id} is not on this node", field="sandbox"
            )
        if request.tells_recovery:
            recorder.raise_if_recovered()
        recorder.handle.execs.listed(with_helpers=False)  # see `Recorder.adopt`
        await self._histories.flush(recorder)
        return steps_pb2.FlushHistoryResponse(problem=recorder.problem, gap=recorder.gap)

    async def ListSteps(
        self, request: history_pb2.ListStepsRequest, context: _Context
    ) -> history_pb2.ListStepsResponse:
        """Return a page of the steps of a saved history."""
        layers, version = self._store.layers, await self._find(request.sandbox)

        def read() -> history_pb2.ListStepsResponse:
            response, size = history_pb2.ListStepsResponse(), 0
            for packed in read_steps(layers.chunks, version.packs, request.first_step):
                if len(response.steps) >= request.page_size or size > _PAGE_BYTES:
                    response.next_page_token = str(packed.number)
                    break
                if len(packed.message) < MIB and request.search.encode() in packed.message:
                    with contextlib.suppress(DecodeError):  # another node has written it
                        step = history_pb2.Step.FromString(packed.message)
                        if _has_text(step, request.search):
                            if request.brief:
                                # The paths that match come first, so they stay.
                                step.changed_paths.sort(key=lambda it: request.search not in it)
                                texts.shorten(step)
                            response.steps.append(step)
                            size += step.ByteSize()
            return response

        with self._pin_layers(version):
            await layers.prepare(version.packs)
            return await layers.run(read)

    async def SaveStep(
        self, request: steps_pb2.SaveStepRequest, context: _Context
    ) -> snapshot_pb2.Snapshot:
        """Make a snapshot of the files after a step."""
        version = await self._find(request.history)
        with self._pin_layers(version) as hold:
            if version.image_object:  # other nodes get the image from here too
                image = await self._images.pull(version.reference, lambda _: None)
                await self._images.complete(image, lambda _: None)
            files = await self._store.files_of_step(version, request.step, hold)
            snapshot = replace(
                version, id=generate_id("snap"), name=request.name, layers=files.layers,
                kind=snapshot_pb2.SNAPSHOT_KIND_STEP, needs_disk=files.needs_disk,
                hole_bytes=files.hole_bytes, data_bytes=sum(size for _, size in files.layers),
                pack_count=0, history=b"", is_partial=False,
            )  # fmt: skip
            loop = asyncio.get_running_loop()
            await join_thread(loop.run_in_executor(None, self._store.put, snapshot))
        self._store.on_change()
        return to_proto(snapshot)

    async def _find(self, name: str) -> Snapshot:
        """Return a saved history. If this node does not have it, fetch it first."""
        if self._store.find(name) is None:
            await self._images.fetch(name, lambda _: None)
        if (history := self._store.find(name)) is None:
            raise SnapshotNotFoundError("the history was removed meanwhile")
        return history

    @contextlib.contextmanager
    def _pin_layers(self, version: Snapshot) -> Iterator[Callable[[str], None]]:
        try:
            with self._store.layers.holding(version.blobs) as hold:
                yield hold
        except OSError as error:
            raise explain(version.sandbox_name, error) from None


def _has_text(step: history_pb2.Step, text: str) -> bool:
    return text.encode() in step.output or any(
        text in it for it in (*step.argv, *step.changed_paths)
    )
