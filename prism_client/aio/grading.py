"""Takes the allowed changes out of a model's sandbox, and puts them into a clean one.

The model controls the list of changes and the archives, so they are never forwarded. Instead this
module writes a new archive, which has only validated paths, the contents of files and links.

A submission is plain data in the client. So the model's sandbox can be deleted first, and a full
cluster does not deadlock. The list and the archives can be of different moments, which gives the
model nothing, because each file is checked by itself.
"""

import heapq
import posixpath
import re
from collections.abc import Callable, Collection, Mapping, Sequence
from contextlib import aclosing, suppress
from dataclasses import dataclass, field, replace
from fnmatch import fnmatchcase
from functools import partial
from typing import Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2
from prism.snapshot.v1 import files_pb2 as pb
from prism.snapshot.v1 import snapshot_pb2

from prism_client.aio.connection import Connection, Reconnection
from prism_client.aio.files import AsyncFiles
from prism_client.aio.grading_links import (
    ReadLink,
    SubmissionError,
    SubmittedLink,
    TaskLinks,
    choose_links,
    real_paths,
)
from prism_client.aio.history_models import StepReference
from prism_client.aio.operations.images import apply_snapshot, get_snapshot
from prism_client.aio.operations.lifecycle import delete_quietly, start_sandbox
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.snapshot_files import list_changes, read_changes
from prism_client.aio.options import SandboxOptions, make_request, start_timeout_s
from prism_client.aio.snapshot_files import path_of
from prism_client.aio.streams.archives import send
from prism_client.aio.watching import wait_for_start
from prism_client.arguments import check_text
from prism_contract.errors import InvalidArgumentError, NotFoundError, PrismError, WrongStateError
from prism_contract.limits import CHUNK_BYTES_MAX, MIB
from prism_formats.archive.entry import END, Entry, Kind, encode, padding
from prism_formats.archive.parts import Part
from prism_formats.archive.reader import ArchiveReader

#: Default size limit for the files of a submission, which this process keeps in memory.
SUBMISSION_BYTES_MAX: Final = 64 * MIB
#: Limit for the number of paths in a submission. Each removal can need a call.
_PATHS_MAX: Final = 10_000
#: Limit for the bytes of an archive that are not file contents.
_HEADERS_BYTES_MAX: Final = 32 * MIB
#: Settings that a grader does not inherit: they would connect it to the model's sandbox or to the
#: network, or start it without the submitted files.
_NOT_INHERITED: Final = (
    "network", "downloads", "volumes", "secrets", "model", "on_node_loss", "on_preemption",
)  # fmt: skip
#: The errors for a grader whose snapshot was looked up only at its start, by the cause.
_SNAPSHOT_ERRORS: Final = {
    "SNAPSHOT_NOT_FOUND": NotFoundError,
    "SNAPSHOT_REPLACED": WrongStateError,
}
_FILE: Final = sandbox_pb2.FILE_TYPE_REGULAR
_LINK: Final = sandbox_pb2.FILE_TYPE_SYMLINK
#: The directory of a pattern, up to the first name with a wildcard.
_BEFORE_WILDCARD: Final = re.compile(r"(/[^/*?[]+(?=/|$))*")


class SubmittedFile(NamedTuple):
    """A regular file of a submission."""

    data: bytes
    is_executable: bool


@dataclass(frozen=True)
class Submission:
    """The changes of a model that are to be graded. All paths are absolute.

    A grader gets the data of regular files, new directories, symbolic links and removals. It gets
    no special files, set-id bits, extended attributes, or names that are not UTF-8.

    - An edited file keeps its owner and its permissions from the task; the model decides only
      whether it is executable. A new file has the mode 644 or 755. It belongs to the image's user,
      unless a user other than root owned both the file and its directory.
    - Submitted files are newer than those of the task, and their times keep their order. So `make`
      builds what was out of date in the model's sandbox.
    - A hard link becomes a copy. A symbolic link must lead only through allowed paths, or to an
      executable file of the task, as in a virtual environment. Any other link, also one to a mount
      of the grader, is a `SubmissionError`. So exclude the links that your tools make, such as
      `bazel-*`, and the paths to which you copy expected answers.
    - If the model has removed a directory, the excluded files and the grader's mounts in it stay.
      Only `__pycache__` is removed too, because Python could still import it.
    - More than 64 MiB (`limit`) or 10,000 paths are a `SubmissionError`. Excluded files in the
      allowed paths can count towards the size.
    - Root in a virtual machine can fake its changes. That cannot raise the reward of a grader, but
      it can keep a path out of `ignored`.

    Attributes:
        snapshot: Name of the task's snapshot.
        snapshot_id: Id of that snapshot. Unlike the name, it is never used again.
        files: The files that were added or changed, each with `data` and `is_executable`.
        directories: The new directories.
        removed: The paths that were removed, or replaced by a file of another type.
        ignored: The other changes, unless `exclude` names them: those outside the allowed paths,
            and special files. A grader does not get them.
        parent: The last step of the model's sandbox, which becomes the parent of the grader. None
            if that sandbox has no history.
        settings: The settings that a grader inherits from the snapshot, encoded.
        is_truncated: Whether `ignored` lacks some paths, because they are too many or too long.
        times: The modification times of `files` in nanoseconds, and of the allowed files of which
            only the time has changed. A grader keeps their order.
        owners: The user ids of new paths. A grader uses an id only in a directory of that user.
        history_s: How long the history of the model's sandbox is kept; 0 if it has none.
        links: The new and changed symbolic links, each with `path` and `target`.
    """

    snapshot: str
    snapshot_id: str
    files: Mapping[str, SubmittedFile] = field(repr=False)
    directories: Sequence[str]
    removed: Sequence[str]
    ignored: Sequence[str]
    parent: StepReference | None = None
    settings: bytes = field(default=b"", repr=False)
    is_truncated: bool = False
    times: Mapping[str, int] = field(default_factory=dict, repr=False)
    owners: Mapping[str, int] = field(default_factory=dict, repr=False)
    history_s: float = 0.0
    links: Sequence[SubmittedLink] = field(default=(), repr=False)


# ── out of the model's sandbox ──


async def take_submission(
    connection: Connection,
    sandbox: str,
    since: str,
    paths: Sequence[str],
    exclude: Sequence[str],
    limit: int,
    origin: snapshot_pb2.Snapshot | None,
) -> Submission:
    """Implement `AsyncSandbox.submission`. The sandbox has started from `origin`."""
    if not check_text("since", since):
        raise InvalidArgumentError("since: name the snapshot of the task", field="since")
    named = _checked_paths(paths)
    allowed = _tops(named)
    patterns = _checked_patterns(exclude)
    snapshot = origin if origin and origin.name == since else await get_snapshot(connection, since)
    try:
        # Compare from the root, because the node would follow symbolic links in any other path.
        request = pb.ListChangesRequest(
            sandbox=sandbox, since=since, since_object_id=snapshot.object_id, path="/"
        )
        request.required_paths.extend(allowed)
        request.with_times = True
        listed = await list_changes(connection, request)
        task = TaskLinks(connection, since)
        if listed.changes:
            read = task.with_changes(listed)
            allowed = _tops([it for each in named for it in await real_paths("paths", each, read)])
            patterns = [it for each in patterns for it in await _real_patterns(each, read)]
        if listed.is_truncated and allowed != request.required_paths:
            request.required_paths[:] = allowed
            listed = await list_changes(connection, request)
        changes = [it for it in listed.changes if it.type != pb.CHANGE_TYPE_TOUCHED]
        accepted = _choose(changes, allowed, patterns)
        wanted = {
            it.path
            for it in accepted
            if it.file_type == _FILE and it.type != pb.CHANGE_TYPE_REMOVED
        }
        new_links = [it for it in accepted if _is_new_link(it)]
        # The node would follow an allowed path that is itself a link.
        wanted |= {it.path for it in new_links if it.path not in allowed}
        reader = _FileReader(wanted, limit)
        for top in allowed:
            if any(_is_in(path, (top,)) for path in wanted):
                # Check this first, because the node must store the data before it sends any.
                if sum(it.size_bytes for it in listed.changes if _is_in(it.path, (top,))) > limit:
                    raise SubmissionError(f"the changed files have more than {limit} bytes")
                await reader.read(connection, request, top)
        # A program that still runs can have replaced a file since the list was made.
        accepted = [
            it
            for it in accepted
            if not _is_new_link(it) and (it.path in reader.files or it.path not in wanted)
        ]
        files = {it.path: reader.files[it.path] for it in accepted if it.path in reader.files}
        targets = {it.path: reader.links[it.path] for it in new_links if it.path in reader.links}
        is_excluded = partial(_is_excluded, patterns=patterns, known={})
        may_pass = _link_rule(allowed, patterns)
        links = await choose_links(targets, accepted, task, may_pass, is_excluded)
    except PrismError as error:
        raise _classify_error(error) from None
    excluded: dict[str, bool] = {}
    allowed_links = [
        it
        for it in changes
        if _is_new_link(it) and _is_in(it.path, allowed)
        if not _is_excluded(it.path, patterns, excluded)
    ]
    _check_links(allowed_links, {it.path for it in links})
    accepted += allowed_links
    accepted_paths = {it.path for it in accepted}
    others = (path for path in map(path_of, changes) if path not in accepted_paths)
    return Submission(
        snapshot=str(since),
        snapshot_id=snapshot.id,
        files=files,
        directories=[it.path for it in accepted if _is_new_directory(it)],
        removed=[
            it.path
            for it in accepted
            if it.type == pb.CHANGE_TYPE_REMOVED or it.replaced_type or _is_changed_link(it)
        ],
        ignored=[path for path in others if not _is_excluded(path, patterns, excluded)],
        parent=StepReference(sandbox, listed.last_step) if listed.HasField("last_step") else None,
        settings=snapshot.spec.SerializeToString(),
        is_truncated=listed.is_truncated,
        times=_times(listed.changes, files, allowed, patterns),
        owners={it.path: it.user_id for it in accepted if it.user_id},
        links=links,
    )


async def _real_patterns(pattern: str, read: ReadLink) -> list[str]:
    """Return a pattern of `exclude`, also with the links of the task followed."""
    match = _BEFORE_WILDCARD.match(pattern)
    if match is None or not match[0]:
        return [pattern]
    rest = pattern[match.end() :]
    return [it.rstrip("/") + rest for it in await real_paths("exclude", match[0], read)]


def _link_rule(allowed: Collection[str], patterns: Sequence[str]) -> Callable[[str], bool]:
    """Return a function that says whether a link of the model may lead to a path."""
    excluded: dict[str, bool] = {}

    def may_pass(path: str) -> bool:
        # A link to a directory would give its excluded files another name.
        has_excluded = any(_is_in(each, (path,)) for each in patterns)
        return _is_in(path, allowed) and not (
            has_excluded or _is_excluded(path, patterns, excluded)
        )

    return may_pass


def _check_links(links: Sequence[pb.Change], chosen: Collection[str]) -> None:
    """Raise `SubmissionError` if a grader would lack a link, which could change the reward."""
    if refused := next((it for it in links if it.path not in chosen), None):
        what = "is" if refused.type == pb.CHANGE_TYPE_ADDED else "was replaced by"
        raise SubmissionError(
            f"{refused.path} {what} a link that a grader may not get; allow its target, or "
            "exclude the link"
        )


def _times(
    changes: Sequence[pb.Change], files: Collection[str], allowed: list[str], patterns: list[str]
) -> dict[str, int]:
    """Return `Submission.times`. If an edit was undone after a build, only its time shows that."""
    times = {it.path: it.modify_time.ToNanoseconds() for it in changes if it.path in files}
    excluded: dict[str, bool] = {}
    touched = (
        (it.modify_time.ToNanoseconds(), it.path)
        for it in changes
        if it.type == pb.CHANGE_TYPE_TOUCHED and not it.raw_path
        if _is_in(it.path, allowed) and not _is_excluded(it.path, patterns, excluded)
    )
    return times | {path: time_ns for time_ns, path in heapq.nlargest(_PATHS_MAX, touched)}


def _checked_paths(paths: Sequence[str]) -> list[str]:
    """Return the allowed paths in their normal form."""
    if isinstance(paths, str):
        raise TypeError(f"paths: {paths!r} must be in a list: [{paths!r}]")
    if not paths or not all(check_text("paths", each).startswith("/") for each in paths):
        raise InvalidArgumentError('paths: give absolute paths, such as ["/repo"]', field="paths")
    if pattern := next((each for each in paths if "*" in each), ""):
        text = f"paths: {pattern!r} is a pattern; name its directory, and use `exclude`"
        raise InvalidArgumentError(text, field="paths")
    return sorted({_normalize(each) for each in paths})


def _normalize(path: str) -> str:
    """Return an absolute path as the cluster stores it. `normpath` keeps two leading slashes."""
    return posixpath.normpath("/" + path.lstrip("/"))


def _tops(paths: Collection[str]) -> list[str]:
    """Return the paths without those that are below another one."""
    tops: list[str] = []
    for each in sorted(paths, key=lambda it: it.split("/")):  # contents follow their directory
        if not _is_in(each, tops[-1:]):
            tops.append(each)
    return sorted(tops)


def _checked_patterns(exclude: Sequence[str]) -> list[str]:
    if isinstance(exclude, str):
        raise TypeError(f"exclude: {exclude!r} must be in a list: [{exclude!r}]")
    patterns = [check_text("exclude", each).rstrip("/") for each in exclude]
    if any(given and not each for given, each in zip(exclude, patterns, strict=True)):
        raise InvalidArgumentError("exclude: '/' would exclude all changes", field="exclude")
    for each in patterns:
        if "/" in each and each != _normalize(each):
            text = f"exclude: {each!r} is neither a name nor a plain absolute path"
            raise InvalidArgumentError(text, field="exclude")
    return patterns


def _choose(
    changes: Sequence[pb.Change], allowed: Collection[str], patterns: Sequence[str]
) -> list[pb.Change]:
    """Return the changes that a grader gets. Each directory is listed before its contents."""
    accepted: list[pb.Change] = []
    #: The directories that must not be removed, because the removal of something inside them is
    #: ignored.
    protected: set[str] = set()
    excluded: dict[str, bool] = {}
    for change in reversed(changes):
        path = change.path
        is_removed = change.type == pb.CHANGE_TYPE_REMOVED
        is_allowed = _is_in(path, allowed) and not _is_excluded(path, patterns, excluded)
        if not is_allowed or change.raw_path or path in protected:
            # Python's cache goes with its package: Python would import the remaining directory.
            is_kept = (not is_allowed or path in protected) and "/__pycache__/" not in f"{path}/"
            if is_removed and is_kept:
                protected.add(posixpath.dirname(path))
        elif is_removed or change.file_type in (_FILE, _LINK) or _is_new_directory(change):
            accepted.append(change)
        if len(accepted) > _PATHS_MAX:
            raise SubmissionError(f"more than {_PATHS_MAX} of the allowed paths have changed")
    return accepted[::-1]


def _is_new_link(change: pb.Change) -> bool:
    return change.file_type == _LINK and change.type != pb.CHANGE_TYPE_REMOVED


def _is_changed_link(change: pb.Change) -> bool:
    return change.file_type == _LINK and change.type == pb.CHANGE_TYPE_CHANGED


def _is_new_directory(change: pb.Change) -> bool:
    """Return whether a directory is new. An existing one keeps its mode and its owner."""
    is_new = change.type == pb.CHANGE_TYPE_ADDED or bool(change.replaced_type)
    return is_new and change.file_type == sandbox_pb2.FILE_TYPE_DIRECTORY


def _is_excluded(path: str, patterns: Sequence[str], known: dict[str, bool]) -> bool:
    """Return whether a pattern matches a path or a directory above it.

    `known` caches the results. Otherwise deep directories would block the event loop for minutes.
    """
    unknown = []
    while path and path not in known:
        unknown.append(path)
        path = path.rpartition("/")[0]
    is_excluded = known.get(path, False)
    for each in reversed(unknown):
        known[each] = is_excluded = is_excluded or any(_matches(each, it) for it in patterns)
    return is_excluded


def _matches(path: str, pattern: str) -> bool:
    text = path if pattern.startswith("/") else posixpath.basename(path)
    # As a pattern, a name such as `[id].ts` does not match itself.
    return text == pattern or fnmatchcase(text, pattern)


def _is_in(path: str, tops: Collection[str]) -> bool:
    return any(path == top or path.startswith(top.rstrip("/") + "/") for top in tops)


def _classify_error(error: PrismError) -> PrismError:
    is_caused_by_model = error.origin == "sandbox" and not error.cause
    return SubmissionError(error.message) if is_caused_by_model else error


class _FileReader:
    """Reads the data of regular files and links from the archives of a sandbox's changes.

    Args:
        wanted: The paths of the files.
        limit: The largest size of all files in the archives. Holes and hard links count as data.
    """

    def __init__(self, wanted: Collection[str], limit: int) -> None:
        self.files: dict[str, SubmittedFile] = {}
        self.links: dict[str, str] = {}
        self._wanted = wanted
        self._limit = limit
        self._size = 0
        #: For the current archive: the directory to which its names are relative, and its files,
        #: for hard links.
        self._directory = ""
        self._files_by_name: dict[bytes, SubmittedFile] = {}
        self._entry = Entry(b"", Kind.OTHER)
        self._data = bytearray()

    async def read(self, connection: Connection, listed: pb.ListChangesRequest, top: str) -> None:
        """Read the changes in one allowed path."""
        self._directory = posixpath.dirname(top) if top in self._wanted else top
        self._files_by_name = {}
        request = pb.ReadChangesRequest(
            sandbox=listed.sandbox,
            since=listed.since,
            since_object_id=listed.since_object_id,
            path=top,
            format=pb.CHANGES_FORMAT_TAR,
        )
        reader = ArchiveReader(self)
        files = dict(self.files)
        size = self._size

        def reset() -> None:
            nonlocal reader
            reader = ArchiveReader(self)
            self.files = dict(files)
            self._size = size
            self._files_by_name = {}
            self._data = bytearray()

        try:
            async with aclosing(read_changes(connection, request, reset)) as responses:
                async for response in responses:
                    reader.feed(response.data)
                    if reader.position > self._limit + _HEADERS_BYTES_MAX:
                        raise SubmissionError(f"too many paths have changed in {top}")
        except NotFoundError as error:
            # FILE_NOT_FOUND is ignored: the path was removed after the changes were listed.
            if error.reason != "FILE_NOT_FOUND":
                raise
        except InvalidArgumentError as error:
            # INVALID_ARCHIVE means that a file has too many extended attributes.
            if error.reason != "INVALID_ARCHIVE":
                raise
            raise SubmissionError(f"the files in {top} cannot be read: {error.message}") from None

    def begin(self, entry: Entry) -> None:
        self._entry = entry
        self._data = bytearray()
        if entry.kind is Kind.FILE:
            self._count(entry.size)
        elif entry.kind is Kind.SYMLINK and self._path() in self._wanted:
            with suppress(UnicodeDecodeError):
                if (target := entry.target.decode()) and "\0" not in target:
                    self.links[self._path()] = target
        elif (
            entry.kind is Kind.HARD_LINK
            and (file := self._files_by_name.get(entry.target)) is not None
        ):
            self._count(len(file.data))
            self._keep(file)

    def write(self, data: memoryview) -> None:
        self._data += data

    def end(self) -> None:
        entry = self._entry
        data = self._data
        if entry.extents is not None:
            data = bytearray(entry.size)
            at = 0
            for offset, size in zip(entry.extents[::2], entry.extents[1::2], strict=True):
                data[offset : offset + size] = self._data[at : at + size]
                at += size
        self._files_by_name[entry.path] = file = SubmittedFile(
            bytes(data), bool(entry.mode & 0o111)
        )
        self._keep(file)

    def _count(self, size: int) -> None:
        self._size += size
        if self._size > self._limit:
            raise SubmissionError(f"the changed files have more than {self._limit} bytes")

    def _keep(self, file: SubmittedFile) -> None:
        if (path := self._path()) in self._wanted:
            self.files[path] = file

    def _path(self) -> str:
        return posixpath.join(self._directory, self._entry.path.decode(errors="surrogateescape"))


# ── into the grader ──


async def start_grader(
    connection: Connection, submission: Submission, options: SandboxOptions
) -> tuple[Connection, sandbox_pb2.Sandbox]:
    """Implement `AsyncPrism.create_grader`. Return the arguments for `AsyncSandbox`."""
    if options.get("snapshot"):
        raise InvalidArgumentError("snapshot: the submission names it already", field="snapshot")
    request = make_request("host", options)
    mounted = [it.path for it in request.spec.mounts] + [it.path for it in request.spec.volumes]
    hidden = [_normalize(path) for path in mounted]
    snapshot = snapshot_pb2.Snapshot(spec=sandbox_pb2.SandboxSpec.FromString(submission.settings))
    if not submission.settings:  # the caller has made the submission
        snapshot = await get_snapshot(connection, submission.snapshot)
    for name in _NOT_INHERITED:
        snapshot.spec.ClearField(name)
    if submission.history_s:
        # Its output explains the reward. With these steps, it can also outlive its node.
        snapshot.spec.history.FromNanoseconds(round(submission.history_s * 1e9))
        snapshot.spec.on_node_loss = sandbox_pb2.ON_NODE_LOSS_RESTORE
    apply_snapshot(snapshot, request)
    hidden += [_normalize(it.path) for it in request.spec.mounts if it.image]  # inherited
    if request.spec.HasField("start_command"):
        request.spec.start_command.on_demand = True  # a server must load the submitted files
    if (parent := submission.parent) is not None:
        request.spec.parent.sandbox_id = parent.sandbox_id
        request.spec.parent.step = parent.step
    request.snapshot_id = submission.snapshot_id
    request.wait_until = sandbox_pb2.WAIT_UNTIL_STARTED
    try:
        connection, sandbox = await start_sandbox(connection, request, start_timeout_s(options))
    except PrismError as error:
        if (kind := _SNAPSHOT_ERRORS.get(error.cause or "")) is None:
            raise
        raise kind(error.message, reason=error.cause or "") from None
    regional = connection.to(sandbox)
    try:
        sandbox = await wait_for_start(regional, sandbox)
        # A directory above a mount cannot be removed, but its other contents can.
        removed = {it for it in submission.removed if not any(_is_in(at, (it,)) for at in hidden)}
        for path in sorted(removed):
            if posixpath.dirname(path) not in removed and not _is_in(path, hidden):
                await _remove(AsyncFiles(SandboxRef(regional, sandbox.id)), path)
        try:
            await _write(regional, sandbox, submission, hidden)
        except PrismError as error:
            if error.origin != "sandbox" or error.cause:
                raise
            # The disk has the task's databases, and may have no room for two versions of them.
            empty = {path: it._replace(data=b"") for path, it in submission.files.items()}
            await _write(regional, sandbox, replace(submission, files=empty), hidden)
            await _write(regional, sandbox, submission, hidden)
    except BaseException as error:
        await delete_quietly(regional, sandbox.id)
        if isinstance(error, PrismError):
            raise _classify_error(error) from None
        raise
    return connection, sandbox


async def _remove(files: AsyncFiles, path: str) -> None:
    try:
        await files.remove(path, recursive=True)
    except PrismError as error:
        # An attempt whose response was lost may have removed it. That is not the model's fault.
        if error.reason != "FILE_NOT_FOUND":
            raise


def _links_beside(links: Sequence[SubmittedLink], mounts: Collection[str]) -> list[SubmittedLink]:
    """Return the links outside the grader's mounts.

    Raises:
        SubmissionError: A link leads to a mount, which can have the expected answers.
    """
    outside = [it for it in links if not _is_in(it.path, mounts)]
    for link in outside:
        is_above = any(_is_in(each, link.route[-1:]) for each in mounts)
        if is_above or any(_is_in(each, mounts) for each in link.route):
            raise SubmissionError(f"the link {link.path} leads to a mount of the grader")
    return outside


async def _write(
    connection: Connection,
    sandbox: sandbox_pb2.Sandbox,
    submission: Submission,
    hidden: Collection[str],
) -> None:
    """Write the files and directories. The node follows no symbolic link in their paths."""
    # For `make`, the files are newer than those of the task, and keep their order.
    pieces = list[bytes]()
    start_ns = sandbox.create_time.ToNanoseconds()
    times = submission.times
    directories = {*submission.directories}
    ranks = {time_ns: rank for rank, time_ns in enumerate(sorted({*times.values()}))}
    links = {it.path: it.target for it in _links_beside(submission.links, hidden)}
    paths = {*directories, *submission.files, *times, *links}
    for path in sorted(paths, key=lambda it: it.split("/")):
        if _is_in(path, hidden):
            continue
        time_ns = start_ns + 1000 * (ranks[times[path]] if path in times else len(ranks))
        entry = Entry(path[1:].encode(), Kind.DIRECTORY, 0o755, modified_ns=time_ns)
        data = b""
        entry.uid = submission.owners.get(path, 0)
        if (file := submission.files.get(path)) is not None:
            data = file.data
            entry.kind = Kind.FILE
            entry.size = len(file.data)
            entry.mode = 0o755 if file.is_executable else 0o644
        elif path in links:
            entry.kind = Kind.SYMLINK
            entry.target = links[path].encode()
        elif path not in directories:  # set only the time
            entry.kind = Kind.HARD_LINK
            entry.target = entry.path
        pieces += encode(entry), data, padding(len(data))
    if not pieces:
        return
    archive = b"".join((*pieces, END))
    reconnection = Reconnection(connection, on_sandbox=True)
    first = sandbox_pb2.WriteArchiveRequest(sandbox=sandbox.id, path=b"/", as_edits=True)
    while True:
        offsets = range(0, len(archive), CHUNK_BYTES_MAX)
        parts = (Part(archive[at : at + CHUNK_BYTES_MAX]) for at in offsets)
        try:
            written = await send(connection, first, parts, lambda _: None)
            break
        except PrismError as error:
            await reconnection.wait(error)
    if written.failures:
        problem = next((it for it in written.problems if not it.is_warning), None)
        why = f": /{problem.path.decode(errors='replace')}: {problem.message}" if problem else ""
        raise SubmissionError(f"{written.failures} files cannot be written to the grader{why}")
