"""The recordings of a project."""

from __future__ import annotations

import os
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from pathlib import Path
from typing import IO

from prism.image.v1 import image_pb2
from prism.recording.v1 import recording_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.models import RecordingInfo
from prism_client.aio.operations.images import export_image, import_image, pull_image
from prism_client.aio.options import check_text
from prism_client.atomic_files import write_atomically
from prism_client.failures import error_of
from prism_contract.downloads import version_name
from prism_contract.errors import AlreadyExistsError, NotFoundError, WrongStateError
from prism_contract.names import validate_name
from prism_contract.threads import run_in_thread


class AsyncRecordings:
    """The recordings of a project. A sandbox with `downloads="record:NAME"` creates one."""

    def __init__(self, connection: Connection) -> None:
        self._connection = connection

    def __repr__(self) -> str:
        return f"<{type(self).__name__}>"

    async def list(self) -> list[RecordingInfo]:
        """Return all recordings, in order of their names."""
        return [RecordingInfo.from_proto(each) for each in await list_recordings(self._connection)]

    async def get(self, name: str) -> RecordingInfo:
        """Return a recording.

        Raises:
            NotFoundError: There is no recording with this name.
        """
        return RecordingInfo.from_proto(await get_recording(self._connection, name))

    async def delete(self, name: str) -> None:
        """Delete a recording.

        Raises:
            NotFoundError: There is no recording with this name.
            WrongStateError: A sandbox uses the recording; the message names the sandbox.
        """
        request = pb.DeleteRecordingRequest(name=check_text("name", name))
        await self._connection.call(lambda stubs: stubs.recordings.DeleteRecording, request)

    async def export(self, name: str, path: str | Path) -> None:
        """Write a recording into one file, for `import_`. The file appears when it is complete.

        Raises:
            NotFoundError: There is no recording with this name.
            WrongStateError: A part of the recording cannot be read now.
        """
        # Not opened in a thread, where a cancellation would leave the file open.
        with write_atomically(Path(path), 0o666) as file:
            async for data in export_recording(self._connection, name):
                await run_in_thread(file.write, data)
            # So that the end of the block does not hold up the event loop.
            await run_in_thread(os.fsync, file.fileno())

    async def import_(self, path: str | Path, name: str) -> RecordingInfo:
        """Create a recording from a file that `export` has written.

        Raises:
            AlreadyExistsError: There is a recording with this name.
        """
        with ExitStack() as stack:  # closes the file even if a cancellation drops the result
            file = await run_in_thread(lambda: stack.enter_context(open(path, "rb")))
            return RecordingInfo.from_proto(await import_recording(self._connection, file, name))


async def list_recordings(connection: Connection) -> list[pb.Recording]:
    """Return all recordings of the project, in order of their names."""
    request = pb.ListRecordingsRequest()
    pages = connection.pages(lambda stubs: stubs.recordings.ListRecordings, request)
    return [recording async for page in pages for recording in page.recordings]


async def get_recording(connection: Connection, name: str) -> pb.Recording:
    """Return a recording."""
    request = pb.GetRecordingRequest(name=check_text("name", name))
    recording: pb.Recording = await connection.call(
        lambda stubs: stubs.recordings.GetRecording, request
    )
    return recording


async def export_recording(connection: Connection, name: str) -> AsyncIterator[bytes]:
    """Yield the archive of a recording. Raises the same errors as `AsyncRecordings.export`."""
    recording = await get_recording(connection, name)
    if recording.problem:
        raise WrongStateError(f"recording {name}: {recording.problem}")
    if recording.redundancy.in_object_store and recording.redundancy.reachable == 1:
        # The only copy is in the object store. Pull it, because only a node can export it.
        async for _ in pull_image(connection, image_pb2.PullImageRequest(image=recording.image)):
            pass
    async for data in export_image(connection, recording.image):
        yield data


async def import_recording(
    connection: Connection,
    file: IO[bytes],
    name: str,
    on_progress: Callable[[int], None] = lambda _: None,
) -> pb.Recording:
    """Implement `AsyncRecordings.import_`. `on_progress` is as for `import_image`."""
    try:
        await get_recording(connection, validate_name(check_text("name", name), "name"))
    except NotFoundError:
        imported = await import_image(connection, file, version_name(name, 1), "", on_progress)
        if imported.failures:
            raise error_of(imported.failures[0]) from None
        return await get_recording(connection, name)
    raise AlreadyExistsError(
        f"name: there is a recording {name!r} already: choose another name, or remove it with "
        f"`prismctl recording rm {name}`",
        field="name",
    )
