"""The API of a simulated node. Each sandbox has made the same steps, and has the same changes."""

import secrets
import time
from collections.abc import AsyncIterator
from pathlib import Path
from typing import Any, Final

from google.protobuf.empty_pb2 import Empty
from prism.agent.v1 import agent_pb2, agent_pb2_grpc, steps_pb2, steps_pb2_grpc
from prism.image.v1 import image_pb2, image_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2, files_pb2_grpc, snapshot_pb2, snapshot_pb2_grpc

from bench.fleet.sandboxes import Sandboxes, Snapshots
from prism_agent.data.snapshots.snapshot import layers_digest
from prism_contract.errors import NotFoundError
from prism_contract.image_names import SNAPSHOT
from prism_contract.names import generate_id
from prism_daemon_base.grpc_server.server import RpcServer
from prism_formats.archive.entry import END, Entry, Kind, encode, padding

#: The length of an episode: the median of recorded ones.
COMMANDS: Final = 42
#: Where an episode works.
DIRECTORY: Final = "/workspace/task"
#: The only file that an episode changes.
FILE: Final = "log"
#: What that file holds when the episode is graded.
CONTENT: Final = b"solved\n"
_STREAM_BYTES: Final = 20_000
_ENTRY: Final = Entry(
    FILE.encode(), Kind.FILE, 0o644, size=len(CONTENT), modified_ns=time.time_ns()
)
_ARCHIVE: Final = encode(_ENTRY) + CONTENT + padding(len(CONTENT)) + END


class Services(
    agent_pb2_grpc.AgentServiceServicer,
    agent_pb2_grpc.ObjectStoreServiceServicer,
    files_pb2_grpc.SnapshotFileServiceServicer,
    image_pb2_grpc.ImageServiceServicer,
    snapshot_pb2_grpc.SnapshotServiceServicer,
    steps_pb2_grpc.StepServiceServicer,
):
    """Serves the calls of episodes and recoveries. All nodes share the directory `store`."""

    def __init__(self, sandboxes: Sandboxes, snapshots: Snapshots, store: Path) -> None:
        self._sandboxes = sandboxes
        self._snapshots = snapshots
        self._store = store

    def add_to(self, server: RpcServer) -> None:
        server.add(agent_pb2_grpc.add_AgentServiceServicer_to_server, self)
        server.add(agent_pb2_grpc.add_ObjectStoreServiceServicer_to_server, self)
        server.add(files_pb2_grpc.add_SnapshotFileServiceServicer_to_server, self)
        server.add(image_pb2_grpc.add_ImageServiceServicer_to_server, self)
        server.add(snapshot_pb2_grpc.add_SnapshotServiceServicer_to_server, self)
        server.add(steps_pb2_grpc.add_StepServiceServicer_to_server, self)

    # ── commands and files ──

    async def Exec(self, requests: Any, _: Any) -> AsyncIterator[sandbox_pb2.ExecResponse]:
        wanted = await self._sandboxes.find((await anext(aiter(requests))).start.sandbox)
        started = {"exec_id": generate_id("ex"), "exit": {"step": wanted.next_step + COMMANDS}}
        yield sandbox_pb2.ExecResponse(started=started)  # the SDK asks for an `inline_result`

    async def ListChanges(self, request: Any, _: Any) -> AsyncIterator[Any]:
        wanted = await self._sandboxes.find(request.sandbox)
        change = files_pb2.Change(
            path=f"{DIRECTORY}/{FILE}",
            type=files_pb2.CHANGE_TYPE_ADDED,
            file_type=sandbox_pb2.FILE_TYPE_REGULAR,
        )
        yield files_pb2.ListChangesResponse(changes=[change])
        yield files_pb2.ListChangesResponse(last_step=wanted.next_step + COMMANDS)

    async def ReadChanges(self, request: Any, _: Any) -> AsyncIterator[Any]:
        await self._sandboxes.find(request.sandbox)
        yield files_pb2.ReadChangesResponse(data=_ARCHIVE)

    async def WriteArchive(self, requests: Any, _: Any) -> sandbox_pb2.WriteArchiveResponse:
        async for request in requests:
            if request.sandbox:
                await self._sandboxes.find(request.sandbox)
        return sandbox_pb2.WriteArchiveResponse(files=1, size_bytes=len(CONTENT))

    async def MeasureSandboxes(self, request: Any, _: Any) -> Any:
        return sandbox_pb2.MeasureSandboxesResponse()

    # ── snapshots ──

    async def CreateSnapshot(self, request: Any, _: Any) -> snapshot_pb2.Snapshot:
        wanted = await self._sandboxes.find(request.sandbox)
        snapshot = _new_snapshot(request.name, [])
        snapshot.spec.ParseFromString(wanted.spec)
        snapshot.sandbox_id = wanted.sandbox_id
        snapshot.sandbox_name = wanted.name
        snapshot.disk_bytes = snapshot.spec.limits.disk_bytes
        return self._snapshots.put(snapshot)

    async def GetSnapshot(self, request: Any, _: Any) -> snapshot_pb2.Snapshot:
        if (stored := self._snapshots.stored.get(SNAPSHOT + request.name)) is None:
            raise NotFoundError("no such snapshot", reason="SNAPSHOT_NOT_FOUND")
        is_complete = not self._snapshots.is_partial[SNAPSHOT + request.name]
        snapshot = snapshot_pb2.Snapshot(copies=[{}] if is_complete else [])
        snapshot.MergeFrom(stored)
        return snapshot

    async def DeleteSnapshot(self, request: Any, _: Any) -> snapshot_pb2.DeleteSnapshotResponse:
        self._snapshots.remove(SNAPSHOT + request.name)
        return snapshot_pb2.DeleteSnapshotResponse()

    async def PullImage(self, request: Any, _: Any) -> AsyncIterator[image_pb2.PullImageResponse]:
        await self._snapshots.fetch(request.image)
        self._snapshots.put(self._snapshots.stored[request.image])
        yield image_pb2.PullImageResponse()

    async def WriteFolder(self, request: Any, _: Any) -> agent_pb2.WriteFolderResponse:
        return agent_pb2.WriteFolderResponse()

    # ── logs ──

    async def UpdateLogs(self, request: Any, _: Any) -> steps_pb2.UpdateLogsResponse:
        response = steps_pb2.UpdateLogsResponse(removed=range(len(request.removals)))
        for order in request.orders:
            status = response.logs[key := order.log.id]
            status.epoch = order.epoch
            status.is_complete = not self._sandboxes.writers[key]
            status.size_bytes = (1 + self._sandboxes.streams[key]) * _STREAM_BYTES
            for target in (status.targets[it.place] for it in order.targets):
                target.segments = 1
                target.has_caught_up = True
        return response

    async def SummarizeLog(self, request: Any, _: Any) -> steps_pb2.SummarizeLogResponse:
        response = steps_pb2.SummarizeLogResponse(size_bytes=request.log.size_bytes_min)
        for stream in request.streams:
            first = self._sandboxes.first_steps.get(stream.id, 0)
            response.streams.add(
                steps=1 + COMMANDS,
                first_step=first,
                last_step=first + COMMANDS,
                files_step=first + COMMANDS,
                steps_with_files=1 + COMMANDS,
                commands=COMMANDS,
                last_exit_code=0,
                size_bytes=_STREAM_BYTES,
                update_ms=time.time_ns() // 10**6,
                cpu_us=50_000,
                peak_memory_bytes=1 << 20,
                has_ended=request.with_paths,
                changed_paths=[f"{DIRECTORY}/{FILE}"] if request.with_paths else [],
            )
        return response

    async def CheckRecovery(self, request: Any, _: Any) -> Empty:
        await self._sandboxes.find(request.sandbox_id)
        return Empty()

    async def ShareStep(self, request: Any, _: Any) -> steps_pb2.ShareStepResponse:
        return steps_pb2.ShareStepResponse()

    async def SaveStep(self, request: Any, _: Any) -> snapshot_pb2.Snapshot:
        await self._snapshots.fetch(request.step.base)
        below = [it.blob for it in self._snapshots.stored[request.step.base].layers]
        return self._snapshots.put(_new_snapshot(request.name, below))

    async def WriteDraft(self, request: Any, _: Any) -> Empty:
        (self._store / request.log).write_bytes(request.part)
        return Empty()

    async def ReadPart(self, request: Any, _: Any) -> steps_pb2.ReadPartResponse:
        return steps_pb2.ReadPartResponse(part=(self._store / request.log.id).read_bytes())


def _new_snapshot(name: str, below: list[str]) -> snapshot_pb2.Snapshot:
    blobs = [*below, secrets.token_hex(32)]
    snapshot = snapshot_pb2.Snapshot(
        id=generate_id("snap"),
        name=name,
        image="host",
        data_bytes=4096 * len(blobs),
        layers=[{"blob": it, "size_bytes": 4096} for it in blobs],
        added_bytes=4096,
        content_digest=layers_digest(blobs),
        added_to=layers_digest(below) if below else "",
    )
    snapshot.create_time.GetCurrentTime()
    return snapshot
