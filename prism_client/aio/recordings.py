"""The recordings of a project."""

from __future__ import annotations

from contextlib import ExitStack
from pathlib import Path

from prism_client.aio.connection import Connection
from prism_client.aio.models import RecordingInfo
from prism_client.aio.operations.recordings import (
    delete_recording,
    export_recording,
    get_recording,
    import_recording,
    list_recordings,
)
from prism_client.atomic_files import write_atomically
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
        await delete_recording(self._connection, name)

    async def export(self, name: str, path: str | Path) -> None:
        """Write a recording into one file, for `import_`. The file appears when it is complete.

        Raises:
            NotFoundError: There is no recording with this name.
            WrongStateError: A part of the recording cannot be read now.
        """
        with ExitStack() as stack:
            # Not opened in a thread, where a cancellation would leave the file open.
            file = stack.enter_context(write_atomically(Path(path), 0o666))
            async for data in export_recording(self._connection, name):
                await run_in_thread(file.write, data)
            await run_in_thread(stack.close)  # waits for the disk

    async def import_(self, path: str | Path, name: str) -> RecordingInfo:
        """Create a recording from a file that `export` has written.

        Raises:
            AlreadyExistsError: There is a recording with this name.
        """
        with ExitStack() as stack:  # closes the file even if a cancellation drops the result
            file = await run_in_thread(lambda: stack.enter_context(open(path, "rb")))
            return RecordingInfo.from_proto(await import_recording(self._connection, file, name))
