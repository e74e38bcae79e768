"""The service for files in the sandboxes of this node."""

import asyncio
import contextlib
import re
from collections.abc import AsyncIterator, Awaitable, Callable, Coroutine, Sequence
from contextlib import AbstractAsyncContextManager
from functools import partial
from typing import Any, Final, TypeVar
from weakref import WeakValueDictionary

import grpc.aio
from prism.agent.v1 import agent_pb2_grpc
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.api.requests import Context, expect_chunks
from prism_agent.api.write_conditions import (
    changed,
    check_condition,
    has_condition,
    require_condition,
)
from prism_agent.gate.model import Exposure, key_of
from prism_agent.guest.files.base import Files, NewFile
from prism_agent.guest.files.checks import check_attributes, split_path
from prism_agent.sandboxes.access import SandboxAccess
from prism_agent.sandboxes.history.histories import or_pending
from prism_contract import limits
from prism_contract.errors import (
    AlreadyExistsError,
    InvalidArgumentError,
    NotFoundError,
    PrismError,
    WrongStateError,
)
from prism_contract.names import generate_id, validate_request_id
from prism_contract.repeats import FileChange
from prism_contract.rpc.chunks import Chunk
from prism_contract.rpc.status import failure_metadata
from prism_contract.threads import join
from prism_daemon_base import caller
from prism_daemon_base.reply_cache import Reply, ReplyCache

_Request = TypeVar("_Request")
_Response = TypeVar(
    "_Response",
    bound=sandbox_pb2.FileInfo
    | sandbox_pb2.RemoveFileResponse
    | sandbox_pb2.WriteArchiveResponse
    | sandbox_pb2.WriteFilesResponse,
)
#: These calls write only whole files, so they can run again after an interruption.
_WholeFiles = sandbox_pb2.WriteFileRequest | sandbox_pb2.WriteFilesRequest
#: Gives a received file its path.
_Finish = Callable[[], Coroutine[Any, Any, sandbox_pb2.FileInfo]]
#: A larger mode is refused, so a request cannot set setuid, setgid or the sticky bit.
_MODE_MAX: Final = 0o777
#: A Timestamp can hold dates up to the year 9999, but the kernel uses 64 bits of nanoseconds.
_SECONDS_MAX: Final = 2**63 // 10**9 - 1
#: Finds the components "." and "..", which a name in a batch must not have.
_INVALID_NAME: Final = re.compile(r"(?:^|/)\.\.?(?:/|\Z)")
#: Time in which a client may send the rest of its data after a write has failed.
_DRAIN_S: Final = 3.0


class FileService(agent_pb2_grpc.AgentServiceServicer):
    """Serves the file calls. Requests name a sandbox by its ID."""

    def __init__(self, sandboxes: SandboxAccess) -> None:
        self._sandboxes = sandboxes
        self._replies = ReplyCache()
        #: By sandbox. Of two conditional writes, the second must see the result of the first.
        self._condition_locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()

    def _read(
        self, sandbox_id: str, context: Context, user: str = ""
    ) -> AbstractAsyncContextManager[Files]:
        """Run a file call that changes nothing. The sandbox may be stopped."""
        return self._sandboxes.open_files(sandbox_id, context, user, accepts_stopped=True)

    def _once(
        self, request: Any, work: Callable[[], Awaitable[Reply]], *what: str
    ) -> Awaitable[Reply]:
        """Run a call, unless this agent has the reply to its request id and its description."""
        if not request.request_id:
            return work()
        key = key_of(validate_request_id(request.request_id), request.sandbox, *what)
        # An upload whose client is cut off hangs until its connection times out.
        return self._replies.once(key, work, waits=not hasattr(request, "data"))

    async def _change(
        self,
        request: FileChange,
        context: Context,
        step: Sequence[str],
        work: Callable[[Files], Awaitable[_Response]],
    ) -> _Response:
        """Run a file call that writes. `step` describes it in the history of the sandbox."""
        if (gate := self._sandboxes.histories.gate(request.sandbox)) is None:
            change = partial(self._record, request, context, step, work)
            return await self._once(request, change, *step)
        key = key_of(validate_request_id(request.request_id or generate_id("rq")), *step)

        async def admit() -> None:
            async with _or_pending(context):
                await gate.admit(key)

        async with gate.scope(admit, key):
            response = await self._record(request, context, step, work, key)
        # Without a request id, a repeat would run again.
        async with _or_pending(context) if request.request_id else contextlib.nullcontext():
            await gate.release(key)
        response.durable_step = gate.durable_step
        return response

    async def _record(
        self,
        request: FileChange,
        context: Context,
        step: Sequence[str],
        work: Callable[[Files], Awaitable[_Response]],
        key: int = 0,
    ) -> _Response:
        user = "" if getattr(request, "as_root", False) else getattr(request, "user", "")
        opening = self._sandboxes.open_files(request.sandbox, context, user)
        if (history := self._sandboxes.histories.find(request.sandbox)) is None:
            async with opening as call:
                return await work(call)
        text = await history.writer.name_call([*step]) if key else ""
        async with _or_pending(context):
            await history.writer.wait_for_files()
        async with opening as call, contextlib.AsyncExitStack() as stack:
            if (gate := self._sandboxes.histories.gate(request.sandbox)) is not None:
                stack.callback(history.drop_call, key)
                # A step that has ended during the wait may get a part of this call's changes.
                exposure = Exposure.OVERLAP if history.writer.has_unread_files() else Exposure.NONE
                exposure = Exposure.NETWORK if gate.can_change_volumes else exposure
                await gate.begin(key, text, exposure)
            is_atomic = isinstance(request, _WholeFiles)
            with history.file_call(*step, call=key, is_atomic=is_atomic) as responses:
                try:
                    response = await work(call)
                except PrismError:
                    await call.end()  # the step must not have the unfinished file
                    raise
                except asyncio.CancelledError:
                    if key:  # its thread must change no file after the step
                        await call.end()
                    raise
                if key:
                    responses.append(response.SerializeToString())
                return response

    async def ReadFile(
        self, request: sandbox_pb2.ReadFileRequest, context: Context
    ) -> AsyncIterator[Any]:
        """Stream a regular file. Data that is appended after the file was opened is not sent."""
        split_path(request.path, "path")
        if request.offset < 0:
            raise InvalidArgumentError("offset: must not be negative", field="offset")
        async with self._read(request.sandbox, context, request.user) as call:
            async for data in call.read(request.path, request.offset):
                yield Chunk(sandbox_pb2.ReadFileResponse(), "data", data)

    async def WriteFile(
        self, request_iterator: AsyncIterator[sandbox_pb2.WriteFileRequest], context: Context
    ) -> sandbox_pb2.FileInfo:
        """Write a file. It replaces an existing one only when all data has arrived."""
        async with uploading(request_iterator, context) as first:
            split_path(first.path, "path")
            _check_mode(first.mode)
            check_attributes(first.attributes)
            check_condition(first)
            modified_ns = _modified_ns(first)
            expect_chunks(context, sandbox_pb2.WriteFileRequest, "data")

            async def write(call: Files) -> sandbox_pb2.FileInfo:
                finish = await _receive_file(first, request_iterator, modified_ns, call)
                if has_condition(first):
                    return await self._finish_if(first, call, finish)
                return await _despite_hang_up(finish)

            return await self._change(first, context, ("write", first.path), write)

    async def _finish_if(
        self, request: sandbox_pb2.WriteFileRequest, call: Files, finish: _Finish
    ) -> sandbox_pb2.FileInfo:
        """Finish a write if its condition holds."""

        async def once(work: _Finish) -> sandbox_pb2.FileInfo:
            # With a gate, only the history knows whether a recovery has kept an earlier attempt.
            if self._sandboxes.histories.gate(request.sandbox) is not None:
                return await work()
            return await self._once(request, work, "finish", request.path)

        async def refuse(error: PrismError) -> sandbox_pb2.FileInfo:
            raise error

        async with self._condition_locks.setdefault(request.sandbox, asyncio.Lock()):
            try:
                await require_condition(request, call)
            except (AlreadyExistsError, WrongStateError) as conflict:
                # An attempt that has lost its client may have made this change itself.
                return await once(partial(refuse, conflict))
            return await _despite_hang_up(partial(once, finish))

    async def WriteFiles(
        self, request: sandbox_pb2.WriteFilesRequest, context: Context
    ) -> sandbox_pb2.WriteFilesResponse:
        """Write small files in their order, and return how many were written."""
        split_path(request.path, "path")
        if request.as_root and request.path.startswith("~"):  # it would not be the user's home
            raise InvalidArgumentError("path: with as_root, it cannot begin with ~", field="path")
        check_attributes(request.attributes)
        if not 0 < len(request.files) <= limits.BATCH_ITEMS_MAX:
            raise InvalidArgumentError(f"files: use 1 to {limits.BATCH_ITEMS_MAX}", field="files")
        # The history and the audit log name only the directory.
        if any(_INVALID_NAME.search(each.name) for each in request.files):
            raise InvalidArgumentError('files: a name has the component "." or ".."', field="files")
        return await self._change(
            request,
            context,
            ("upload", request.path),
            lambda it: _despite_hang_up(partial(it.write_many, request)),
        )

    async def ListFiles(
        self, request: sandbox_pb2.ListFilesRequest, context: Context
    ) -> sandbox_pb2.ListFilesResponse:
        """Return the entries of a directory."""
        async with self._read(request.sandbox, context, request.user) as call:
            return await call.list_directory(
                request.path, request.with_attributes, request.page_size, request.page_token
            )

    async def StatFile(
        self, request: sandbox_pb2.StatFileRequest, context: Context
    ) -> sandbox_pb2.FileInfo:
        """Return the type, size, mode and times of a path."""
        async with self._read(request.sandbox, context, request.user) as call:
            return await call.describe(request.path, request.with_attributes)

    async def MakeDirectory(
        self, request: sandbox_pb2.MakeDirectoryRequest, context: Context
    ) -> sandbox_pb2.FileInfo:
        """Create a directory."""
        _check_mode(request.mode)
        return await self._change(
            request,
            context,
            ("mkdir", request.path),
            lambda it: it.make_directory(request.path, request.parents, request.mode),
        )

    async def MakeLink(
        self, request: sandbox_pb2.MakeLinkRequest, context: Context
    ) -> sandbox_pb2.FileInfo:
        """Create a symbolic link."""
        size = len(request.target.encode())
        if "\0" in request.target or not 0 < size < limits.PATH_LENGTH_MAX:
            raise InvalidArgumentError(
                f"target: use 1 to {limits.PATH_LENGTH_MAX - 1} bytes without NUL", field="target"
            )
        step = "link", request.path, request.target
        return await self._change(
            request, context, step, lambda it: it.make_link(request.path, request.target)
        )

    async def MoveFile(
        self, request: sandbox_pb2.MoveFileRequest, context: Context
    ) -> sandbox_pb2.FileInfo:
        """Rename or move a path."""
        step = "move", request.source_path, request.target_path
        return await self._change(
            request, context, step, lambda it: it.move(request.source_path, request.target_path)
        )

    async def RemoveFile(
        self, request: sandbox_pb2.RemoveFileRequest, context: Context
    ) -> sandbox_pb2.RemoveFileResponse:
        """Remove a file, or a directory with everything in it if `recursive` is set."""

        async def remove(call: Files) -> sandbox_pb2.RemoveFileResponse:
            await call.remove(request.path, request.recursive)
            return sandbox_pb2.RemoveFileResponse()

        return await self._change(request, context, ("remove", request.path), remove)

    async def WatchFiles(
        self, request: sandbox_pb2.WatchFilesRequest, context: Context
    ) -> AsyncIterator[sandbox_pb2.WatchFilesResponse]:
        """Stream the changes in a directory."""
        split_path(request.path, "path")
        async with self._sandboxes.open_file_watch(request.sandbox) as call:
            project = self._sandboxes.reconciler.sandboxes[request.sandbox].wanted.project
            count = partial(self._sandboxes.watched.add, project, request.sandbox)
            async for changes in call.watch(request.path, request.recursive, count):
                yield changes


def _or_pending(context: Context) -> AbstractAsyncContextManager[None]:
    """End a wait for steps before the deadline of a call, so that its client repeats the call."""
    left_s = context.time_remaining()
    return contextlib.nullcontext() if left_s is None else or_pending(left_s / 2)


async def _receive_file(
    first: sandbox_pb2.WriteFileRequest,
    rest: AsyncIterator[sandbox_pb2.WriteFileRequest],
    modified_ns: int | None,
    call: Files,
) -> _Finish:
    try:
        file = await call.create(first.path)
    except NotFoundError:
        if first.if_sha256:  # the file was removed with its directory
            raise changed(first.path) from None
        raise
    await _write(file, first)
    mode = first.mode
    async for request in rest:
        if request.sandbox or request.path or request.user:
            raise InvalidArgumentError(
                "path: only the first message may have the path, the sandbox and the user",
                field="path",
            )
        if has_condition(request):
            raise InvalidArgumentError("only the first message may have a condition")
        _check_mode(request.mode)
        mode = request.mode or mode
        if request.HasField("modify_time"):
            modified_ns = _modified_ns(request)
        await _write(file, request)
    return partial(file.finish, mode, modified_ns, first.attributes)


async def _despite_hang_up(finish: Callable[[], Coroutine[Any, Any, _Response]]) -> _Response:
    # A virtual machine interrupts a call soon after its end, which could leave a file half
    # overwritten.
    return await join(asyncio.get_running_loop().create_task(finish()))


def _check_mode(mode: int) -> None:
    if mode > _MODE_MAX:
        raise InvalidArgumentError(
            f"mode: {mode:o} is out of range: the maximum is 777 (octal)", field="mode"
        )


def _modified_ns(request: sandbox_pb2.WriteFileRequest) -> int | None:
    if not request.HasField("modify_time"):
        return None
    modify_time = request.modify_time
    if not (abs(modify_time.seconds) <= _SECONDS_MAX and 0 <= modify_time.nanos < 10**9):
        raise InvalidArgumentError("modify_time: out of range", field="modify_time")
    return modify_time.seconds * 10**9 + modify_time.nanos


@contextlib.asynccontextmanager
async def uploading(requests: AsyncIterator[_Request], context: Context) -> AsyncIterator[_Request]:
    """Yield the first request of an upload. Send an error of the block to its client at once."""
    if (first := await anext(requests, None)) is None:
        raise InvalidArgumentError(
            "path: missing; the first message must have sandbox and path", field="path"
        )
    try:
        yield first
    except PrismError as error:
        await _send_failure(error, requests, context)
        raise


async def _send_failure(
    error: PrismError, requests: AsyncIterator[object], context: Context
) -> None:
    """Send an error to a client that is still sending, and discard its data until it stops."""
    if caller.is_direct():
        return  # only control nodes look for an early error
    with contextlib.suppress(grpc.aio.BaseError, asyncio.InvalidStateError):
        await context.send_initial_metadata(failure_metadata(error))
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_DRAIN_S):
            async for _ in requests:
                pass


async def _write(file: NewFile, request: sandbox_pb2.WriteFileRequest) -> None:
    data = request.data  # each access to the field of a message copies it
    if len(data) > limits.CHUNK_BYTES_MAX:
        raise InvalidArgumentError(
            f"data: {len(data)} bytes; use up to {limits.CHUNK_BYTES_MAX} in a message",
            field="data",
        )
    if data:
        await file.write(data)
