"""The recordings of a project."""

from collections.abc import AsyncIterator, Callable
from typing import IO

from prism.image.v1 import image_pb2
from prism.recording.v1 import recording_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import export_image, import_image, pull_image
from prism_client.arguments import check_text
from prism_client.failures import error_of
from prism_contract.downloads import version_name
from prism_contract.errors import AlreadyExistsError, NotFoundError, WrongStateError
from prism_contract.names import validate_name


async def list_recordings(connection: Connection) -> list[pb.Recording]:
    """Return all recordings of the project, in order of their names."""
    request = pb.ListRecordingsRequest()
    pages = connection.pages(lambda stubs: stubs.recordings.ListRecordings, request)
    return [recording async for page in pages for recording in page.recordings]


async def get_recording(connection: Connection, name: str) -> pb.Recording:
    """Return a recording."""
    request = pb.GetRecordingRequest(name=check_text("name", name))
    return await connection.call(lambda stubs: stubs.recordings.GetRecording, request)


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


async def delete_recording(connection: Connection, name: str) -> None:
    """Delete a recording that no sandbox uses."""
    request = pb.DeleteRecordingRequest(name=check_text("name", name))
    await connection.call(lambda stubs: stubs.recordings.DeleteRecording, request)
