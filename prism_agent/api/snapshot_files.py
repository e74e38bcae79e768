"""The service that reads the files of snapshots, and compares them."""

import contextlib
import errno
import logging
import os
import stat
from collections import Counter
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from functools import partial
from typing import Final

from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2 as pb
from prism.snapshot.v1 import files_pb2_grpc

from prism_agent.api.requests import Context
from prism_agent.api.views import Files, FileState, ViewReader, Views
from prism_agent.data.snapshots.snapshot import SnapshotDiskFullError
from prism_agent.data.views.archives import rechunk, write_archive
from prism_agent.data.views.diff import Comparison, Difference, Touched, walk
from prism_agent.data.views.patch import Binaries, write_patch
from prism_agent.data.views.view import PATH_BYTES_MAX, Node, is_missing_on_node, is_within
from prism_agent.data.workers.jobs import job
from prism_agent.guest.files.errors import translate_os_errors
from prism_agent.guest.files.listing import list_page
from prism_contract import direct
from prism_contract.errors import InvalidArgumentError, PrismError, WrongStateError
from prism_contract.limits import KIB, MIB
from prism_contract.names import shorten
from prism_contract.reasons import reason_of_errno
from prism_daemon_base import caller

logger = logging.getLogger(__name__)

#: Target size of one message with changes.
_MESSAGE_BYTES: Final = 128 * KIB
#: An estimate of what a change takes in a message besides its path.
_CHANGE_OVERHEAD_BYTES: Final = 32
#: How much is listed outside `required_paths` in one subtree of the compared path.
_OPTIONAL_SUBTREE_BYTES: Final = 2 * MIB
#: The same for all subtrees together.
_OPTIONAL_BYTES: Final = 16 * MIB
#: A protobuf Timestamp begins with the year 1. A file's time may be earlier.
_TIME_NS_MIN: Final = -62_135_596_800 * 10**9
#: A protobuf Timestamp ends with the year 9999.
_TIME_NS_MAX: Final = 253_402_300_799 * 10**9
_TYPES: Final = {
    stat.S_IFREG: sandbox_pb2.FILE_TYPE_REGULAR,
    stat.S_IFDIR: sandbox_pb2.FILE_TYPE_DIRECTORY,
    stat.S_IFLNK: sandbox_pb2.FILE_TYPE_SYMLINK,
}
_BINARIES: Final = {
    pb.CHANGES_FORMAT_UNSPECIFIED: Binaries.ENCODED,
    pb.CHANGES_FORMAT_PATCH: Binaries.ENCODED,
    pb.CHANGES_FORMAT_PATCH_AS_TEXT: Binaries.AS_TEXT,
    pb.CHANGES_FORMAT_PATCH_WITHOUT_BINARIES: Binaries.NAMED,
}
#: The files that say what git ignores. They can be outside the path of a patch.
_GIT_FILES: Final = b".gitignore", b".git", b"HEAD", b"index", b"commondir", b"exclude"
#: Errors that are caused by the path in a request.
_PATH_ERRNOS: Final = frozenset({errno.ENOENT, errno.ENOTDIR, errno.ELOOP, errno.EACCES})


class SnapshotFileService(files_pb2_grpc.SnapshotFileServiceServicer):
    """Reads the files of snapshots and sandboxes, for control nodes and clients with a grant.

    Requests name a sandbox by its id, and a snapshot by its reference.
    """

    def __init__(self, views: Views) -> None:
        self._views = views

    async def ListChanges(  # type: ignore[override]  # uses context.write and yields nothing
        self, request: pb.ListChangesRequest, context: Context
    ) -> None:
        """Stream the paths that differ."""
        await self._compare(
            request, context, _list_changes, request.required_paths[:], request.with_times
        )
        if (history := self._views.sandboxes.histories.find(request.sandbox)) is not None:
            last_step = max(0, history.writer.next_number - 1)
            await context.write(pb.ListChangesResponse(last_step=last_step))

    async def ReadChanges(  # type: ignore[override]  # uses context.write and yields nothing
        self, request: pb.ReadChangesRequest, context: Context
    ) -> None:
        """Stream a patch or an archive."""
        if request.format != pb.CHANGES_FORMAT_TAR and request.format not in _BINARIES:
            raise InvalidArgumentError(f"format: {request.format} is unknown", field="format")
        await self._compare(request, context, _read_changes, request.format, request.with_ignored)

    async def _compare(
        self,
        request: pb.ListChangesRequest | pb.ReadChangesRequest,
        context: Context,
        read: Callable[..., Iterator[Message]],
        *arguments: object,
    ) -> None:
        path = _validate_path(request.path.encode() or b"/")
        async with self._reading(request.sandbox, request.snapshot, path) as reader:
            try:
                since = await reader.snapshot(request.since) if request.since else None
            except PrismError as error:
                # Only the control plane knows whether the snapshot is gone, or elsewhere.
                raise (direct.refusal() if caller.is_direct() else error) from None
            if request.sandbox:
                new, record = await reader.sandbox(request.sandbox)
                if new.has_digests and isinstance(request, pb.ReadChangesRequest):
                    git_files = _GIT_FILES if request.format in _BINARIES else ()
                    needed = _absolute(new, path), git_files
                    new, record = await reader.with_data(request.sandbox, new, *needed)
                old = since or await reader.initial_files_of(new, record)
            else:
                new = await reader.snapshot(request.snapshot)
                old = since or FileState(new.image, (), new.spec)
            await reader.send(context.write, (old, new), read, _absolute(new, path), *arguments)

    async def ReadSnapshotFile(  # type: ignore[override]  # uses context.write and yields nothing
        self, request: pb.ReadSnapshotFileRequest, context: Context
    ) -> None:
        """Stream a regular file."""
        if request.offset < 0:
            raise InvalidArgumentError("offset: must not be negative", field="offset")
        async with self._snapshot(request.snapshot, request.path.encode()) as (reader, state, path):
            await reader.send(context.write, (state,), _read_file, path, request)

    async def ReadSnapshotArchive(  # type: ignore[override]  # uses context.write, yields nothing
        self, request: pb.ReadSnapshotArchiveRequest, context: Context
    ) -> None:
        """Stream a file or a directory as an archive."""
        name = request.name
        if b"/" in name or 0 in name or name in (b".", b"..") or len(name) > PATH_BYTES_MAX:
            raise InvalidArgumentError("name: is not the name of a file", field="name")
        async with self._snapshot(request.snapshot, request.path) as (reader, state, path):
            await reader.send(context.write, (state,), _read_archive, path, request)

    async def ListSnapshotFiles(
        self, request: pb.ListSnapshotFilesRequest, context: Context
    ) -> sandbox_pb2.ListFilesResponse:
        """Return the entries of a directory."""
        async with self._snapshot(request.snapshot, request.path.encode()) as (reader, state, path):
            return await reader.run(state, _list_files, path, request)

    async def StatSnapshotFile(
        self, request: pb.StatSnapshotFileRequest, context: Context
    ) -> sandbox_pb2.FileInfo:
        """Return the type, size, mode and time of a path."""
        async with self._snapshot(request.snapshot, request.path.encode()) as (reader, state, path):
            return await reader.run(state, _stat, path)

    @contextlib.asynccontextmanager
    async def _snapshot(
        self, reference: str, path: bytes
    ) -> AsyncIterator[tuple[ViewReader, FileState, bytes]]:
        """Return the files of a snapshot, and the absolute form of a path."""
        async with self._reading("", reference, _validate_path(path)) as reader:
            state = await reader.snapshot(reference)
            yield reader, state, _absolute(state, path)

    @contextlib.asynccontextmanager
    async def _reading(
        self, sandbox_id: str, reference: str, path: bytes
    ) -> AsyncIterator[ViewReader]:
        """Wrap `Views.reading`, and turn each OSError into an API error that names the path."""
        try:
            async with self._views.reading(sandbox_id, reference) as reader:
                yield reader
        except OSError as error:
            if is_missing_on_node(error):
                logger.warning("cannot read saved files", extra={"error": str(error)})
                text = f"{shorten(_text(path))}: the node has lost or moved its data: try again"
                raise WrongStateError(text, reason="FILE_EIO") from None
            if error.errno in _PATH_ERRNOS:
                with translate_os_errors(_text(path)):
                    raise
            text = error.strerror or str(error)
            if error.errno in (errno.ENOSPC, errno.EDQUOT):
                raise SnapshotDiskFullError(f"the node cannot store the changes: {text}") from None
            shown = b"/" + error.filename if isinstance(error.filename, bytes) else path
            reason = reason_of_errno(error.errno)
            raise WrongStateError(f"{shorten(_text(shown))}: {text}", reason=reason) from None


@job()
def _list_changes(
    source: Files, path: bytes, required: Sequence[str], with_times: bool
) -> Iterator[pb.ListChangesResponse]:
    with source.comparison() as comparison:
        response = pb.ListChangesResponse()
        size = 0
        top = path.rstrip(b"/")
        if required:
            _limit_outside(
                comparison, top, [_normalize(it.encode()).rstrip(b"/") for it in required]
            )
        for difference in comparison.below(path, with_touched=with_times):
            full_path = top + b"/" + difference.path if difference.path else path
            response.changes.append(_change(full_path, difference))
            if with_times and difference.new and stat.S_ISREG(difference.new.file.mode):
                response.changes[-1].modify_time.FromNanoseconds(_time_ns(difference.new))
            if (size := size + len(full_path) + _CHANGE_OVERHEAD_BYTES) > _MESSAGE_BYTES:
                yield response
                response = pb.ListChangesResponse()
                size = 0
        response.is_truncated = comparison.has_omitted
        yield response


def _limit_outside(comparison: Comparison, top: bytes, required: Sequence[bytes]) -> None:
    """Let a comparison omit large subtrees, except for the required paths."""
    sizes = Counter[bytes]()  # by subtree; the empty name has the sum

    def is_required(relative: bytes) -> bool:
        path = (top + b"/" + relative).rstrip(b"/")
        return any(is_within(path, each) or is_within(each, path) for each in required)

    def omits(relative: bytes) -> bool:
        path = top + b"/" + relative
        subtree = relative.partition(b"/")[0]
        if is_required(relative):
            return False
        if sizes[subtree] > _OPTIONAL_SUBTREE_BYTES or sizes[b""] > _OPTIONAL_BYTES:
            return True
        for each in (subtree, b""):
            sizes[each] += len(path) + _CHANGE_OVERHEAD_BYTES
        return len(path) > PATH_BYTES_MAX

    comparison.omits = omits
    comparison.is_required = is_required


@job()
def _read_changes(
    source: Files, path: bytes, kind: pb.ChangesFormat.ValueType, with_ignored: bool
) -> Iterator[pb.ReadChangesResponse]:
    with source.comparison() as comparison:
        if kind in _BINARIES:
            parts = write_patch(comparison, path, _BINARIES[kind], with_ignored)
        else:
            files = (
                (name or path.rpartition(b"/")[2], new)
                for name, _, new in comparison.below(path)
                if new is not None and (name or not new.is_directory)
            )
            parts = write_archive(comparison.new, files, with_privileges=False)
        yield from (pb.ReadChangesResponse(data=data) for data in rechunk(parts))


@job()
def _read_file(
    source: Files, path: bytes, request: pb.ReadSnapshotFileRequest
) -> Iterator[sandbox_pb2.ReadFileResponse]:
    with source.view() as view:
        if not stat.S_ISREG((node := view.resolve(path)).file.mode):
            what = "a directory" if node.is_directory else "not a regular file"
            text = f"{shorten(request.path)}: this is {what}"
            raise WrongStateError(text, field="path", reason="FILE_NOT_REGULAR")
        with view.open(node) as content:
            for data in content.blocks(request.offset, node.file.size - request.offset):
                yield sandbox_pb2.ReadFileResponse(data=data)


@job()
def _read_archive(
    source: Files, path: bytes, request: pb.ReadSnapshotArchiveRequest
) -> Iterator[sandbox_pb2.ReadArchiveResponse]:
    with source.view() as view:
        files = walk(view, view.resolve(path if request.name else path + b"/"), request.name)
        for data in rechunk(write_archive(view, files, with_privileges=request.with_privileges)):
            yield sandbox_pb2.ReadArchiveResponse(data=data)


@job()
def _list_files(
    source: Files, path: bytes, request: pb.ListSnapshotFilesRequest
) -> Iterator[sandbox_pb2.ListFilesResponse]:
    with source.view() as view:
        top = path.rstrip(b"/") + b"/"
        directory = view.resolve(top)

        def describe(name: bytes) -> sandbox_pb2.FileInfo | None:
            node = view.find(directory, name)
            return None if node is None else _info(top + name, node)

        names = partial(view.names, directory)
        # By its layers, because a name can mean another snapshot later.
        state = source.states[0]
        identity = (request.snapshot, state.image.digest, *state.blobs, top)
        yield list_page(
            request.path, identity, names, describe, request.page_size, request.page_token
        )


@job()
def _stat(source: Files, path: bytes) -> Iterator[sandbox_pb2.FileInfo]:
    with source.view() as view:
        yield _info(path, view.resolve(path, follows=False))


def _validate_path(path: bytes) -> bytes:
    if not path or 0 in path or len(path) > PATH_BYTES_MAX:
        text = f"path: {shorten(_text(path))} is not a path, such as /workspace/main.py"
        raise InvalidArgumentError(text, field="path")
    return path


def _absolute(state: FileState, path: bytes) -> bytes:
    return _normalize(os.path.join(os.fsencode(state.image.config.working_directory), path))


def _normalize(path: bytes) -> bytes:
    return b"/" + b"/".join(name for name in path.split(b"/") if name not in (b"", b"."))


def _text(path: bytes) -> str:
    return path.decode(errors="replace")


def _type(node: Node | None) -> sandbox_pb2.FileType.ValueType:
    return _TYPES.get(stat.S_IFMT(node.file.mode) if node else 0, sandbox_pb2.FILE_TYPE_OTHER)


def _change(path: bytes, difference: Difference) -> pb.Change:
    text = _text(path)
    kind = pb.CHANGE_TYPE_CHANGED
    if difference.old is None or difference.new is None:
        kind = pb.CHANGE_TYPE_ADDED if difference.old is None else pb.CHANGE_TYPE_REMOVED
    elif isinstance(difference, Touched):
        kind = pb.CHANGE_TYPE_TOUCHED
    raw = b"" if text.encode() == path else path
    change = pb.Change(
        path=text, type=kind, file_type=_type(difference.new or difference.old), raw_path=raw
    )
    if difference.old is not None and _type(difference.old) != change.file_type:
        change.replaced_type = _type(difference.old)
    if (new := difference.new) and kind in (pb.CHANGE_TYPE_ADDED, pb.CHANGE_TYPE_CHANGED):
        change.size_bytes = new.file.size if stat.S_ISREG(new.file.mode) else 0
    if difference.new is not None and (difference.old is None or change.replaced_type):
        change.user_id = difference.new.file.uid
    return change


def _info(path: bytes, node: Node) -> sandbox_pb2.FileInfo:
    file = node.file
    target = b"" if node.is_directory else node.file.target
    info = sandbox_pb2.FileInfo(
        path=_text(path),
        type=_type(node),
        size_bytes=file.size or len(target),
        mode=stat.S_IMODE(file.mode),
        link_target=_text(target[:PATH_BYTES_MAX]),
        owner=str(file.uid),
        group=str(file.gid),
        user_id=file.uid,
        group_id=file.gid,
    )
    info.modify_time.FromNanoseconds(_time_ns(node))
    return info


def _time_ns(node: Node) -> int:
    return min(max(node.file.modified_ns, _TIME_NS_MIN), _TIME_NS_MAX)
