"""The service for archives of the files in the sandboxes of this node."""

from collections.abc import AsyncIterator
from typing import Any

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.files import FileService, uploading
from prism_agent.api.requests import Context, expect_chunks
from prism_agent.guest.files.base import Files
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import validate_user


class ArchiveService(FileService):
    """Serves the calls that read and write whole directory trees."""

    async def ReadArchive(
        self, request: sandbox_pb2.ReadArchiveRequest, context: Context
    ) -> AsyncIterator[Any]:
        """Stream a file or a directory as an archive."""
        async with self._read(request.sandbox, context) as call:
            async for part in call.read_archive(request):
                yield part

    async def WriteArchive(
        self, request_iterator: AsyncIterator[sandbox_pb2.WriteArchiveRequest], context: Context
    ) -> sandbox_pb2.WriteArchiveResponse:
        """Write the files of an archive into a directory."""
        async with uploading(request_iterator, context) as first:
            return await self._write_archive(first, request_iterator, context)

    async def _write_archive(
        self,
        first: sandbox_pb2.WriteArchiveRequest,
        rest: AsyncIterator[sandbox_pb2.WriteArchiveRequest],
        context: Context,
    ) -> sandbox_pb2.WriteArchiveResponse:
        if first.as_edits and first.keep_owners:
            raise InvalidArgumentError("as_edits: leave out keep_owners", field="as_edits")
        if first.owner and first.keep_owners:
            raise InvalidArgumentError("owner: leave out keep_owners", field="owner")
        validate_user(first.owner, "owner")
        expect_chunks(context, sandbox_pb2.WriteArchiveRequest, "data")
        paths = (each.decode(errors="replace") for each in (first.path, first.name) if each)

        async def write(call: Files) -> sandbox_pb2.WriteArchiveResponse:
            user = first.owner or self._sandboxes.execs(first.sandbox, running=False).default_user()
            tree = await call.write_archive(
                first.path, first.name, user, keep_owners=first.keep_owners, as_edits=first.as_edits
            )
            await tree.write(first.data, False)
            async for request in rest:
                if request.sandbox or request.path or request.name:
                    raise InvalidArgumentError(
                        "path: only the first message may have sandbox, path and name", field="path"
                    )
                await tree.write(request.data, request.is_damaged)
            return await tree.finish()

        return await self._change(first, context, ("upload", *paths), write)
