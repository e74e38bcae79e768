"""The service for archives of the files in the sandboxes of this node."""

from collections.abc import AsyncIterator, Iterable
from typing import Any

import grpc.aio
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.files import FileService, send_failure
from prism_agent.files import archives
from prism_agent.files.tree import SandboxFiles
from prism_common.archive.problems import Problem
from prism_common.archive.reader import ArchiveError
from prism_common.archive.unpack import Unpacker
from prism_common.errors import InvalidArgumentError, PrismError

_Context = grpc.aio.ServicerContext[Any, Any]


class ArchiveService(FileService):
    """Serves the calls that read and write whole directory trees."""

    async def ReadArchive(
        self, request: sandbox_pb2.ReadArchiveRequest, context: _Context
    ) -> AsyncIterator[sandbox_pb2.ReadArchiveResponse]:
        """Stream a file or a directory as an archive."""
        async with self._sandboxes.open_files(request.sandbox, accepts_stopped=True) as call:
            parts = await call.run(archives.start_reading, request.path, request.name, call.ids)
            while (part := await call.run(archives.next_part, parts, request.path)) is not None:
                yield sandbox_pb2.ReadArchiveResponse(
                    data=part.data,
                    problems=_to_protos(part.problems),
                    is_damaged=part.is_damaged,
                )

    async def WriteArchive(
        self, request_iterator: AsyncIterator[sandbox_pb2.WriteArchiveRequest], context: _Context
    ) -> sandbox_pb2.WriteArchiveResponse:
        """Write the files of an archive into a directory."""
        first = await anext(request_iterator, None)
        if first is None:
            raise InvalidArgumentError(
                "path: missing; the first message must have sandbox and path", field="path"
            )
        try:
            return await self._write_archive(first, request_iterator, context)
        except PrismError as error:
            await send_failure(error, request_iterator, context)
            raise

    async def _write_archive(
        self,
        first: sandbox_pb2.WriteArchiveRequest,
        rest: AsyncIterator[sandbox_pb2.WriteArchiveRequest],
        context: _Context,
    ) -> sandbox_pb2.WriteArchiveResponse:
        async with self._sandboxes.open_files(first.sandbox) as call:
            user = self._sandboxes.execs(first.sandbox, running=False).default_user()
            call.sets_capabilities = first.keep_owners
            found = await call.run(SandboxFiles.find_user, user)
            owners = call.ids.owners((found.uid, found.gid), keep=first.keep_owners)
            unpacker = await call.run(archives.start_writing, first.path, first.name, owners)
            await call.run(archives.write_part, unpacker, first.data, False, first.path)
            async for request in rest:
                if request.sandbox or request.path or request.name:
                    raise InvalidArgumentError(
                        "path: only the first message may have sandbox, path and name", field="path"
                    )
                await call.run(
                    archives.write_part, unpacker, request.data, request.is_damaged, first.path
                )
            if not unpacker.is_complete:
                raise ArchiveError(
                    "the archive is incomplete; the files before its end were written"
                )
            # This sets the attributes of the last directories. The results are final then.
            await call.run(lambda _: unpacker.close())
        return _to_response(unpacker)


def _to_response(unpacker: Unpacker) -> sandbox_pb2.WriteArchiveResponse:
    return sandbox_pb2.WriteArchiveResponse(
        files=unpacker.files,
        size_bytes=unpacker.data_bytes,
        failures=unpacker.failures,
        problems=_to_protos(unpacker.problems),
    )


def _to_protos(problems: Iterable[Problem]) -> list[sandbox_pb2.CopyProblem]:
    return [
        sandbox_pb2.CopyProblem(path=each.path, message=each.message, is_warning=each.is_warning)
        for each in problems
    ]
