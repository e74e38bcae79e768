"""Emulates bind mounts by copying changed files between this machine and a sandbox."""

import asyncio
import os
import posixpath
import secrets
import tarfile
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Generator, Iterable
from contextlib import AbstractContextManager, asynccontextmanager, suppress
from functools import partial
from typing import IO, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.aio.connection import Connection
from prism_client.aio.copying import CopyError, run_copy
from prism_client.aio.operations import files
from prism_client.aio.operations.reference import SandboxRef
from prism_client.errors import ClientError
from prism_client.local_tree import DIRECTORY, FILE, FILES_MAX, LINK, Entry, LocalTree, Tree
from prism_contract.errors import NotFoundError, PrismError, SandboxRestoredError
from prism_contract.threads import run_in_thread
from prism_formats.archive.parts import Part

#: Maximum number of concurrent calls for one mount.
_CALLS_MAX: Final = 8
#: The highest user id that exists in a sandbox.
_USER_ID_MAX: Final = 65_534
#: Limit for the total length of all paths of a mount. A container chooses the paths, and the client
#: keeps them in memory.
_PATHS_LENGTH_MAX: Final = 128 * FILES_MAX
_TOO_MANY: Final = f"there are more than {FILES_MAX:,} files, or long paths; use a volume"
#: The copy of a file that both sides have changed has at most this much of the file's name. With
#: its suffix, it stays within the 255 bytes of a name.
_CONFLICT_NAME_MAX: Final = 50
#: A marker symlink in a sandbox with bind mounts. If it is missing, the sandbox has a new disk.
MARK: Final = "/.prism-mounts"
#: Several mounts can have the same local file. One of these locks, chosen by the file's path, makes
#: the check for a conflict and the write one step. There are many, so that few files share one.
_FILE_LOCKS: Final = tuple(threading.Lock() for _ in range(64))

#: Error messages by path.
_Problems = dict[str, str]


class UncopiedError(ClientError):
    """Some paths of a bind mount could not be copied."""

    def __init__(self, problems: _Problems) -> None:
        super().__init__(_describe(problems))
        self.paths = frozenset(problems)


class Bind:
    """A bind mount of one local file or directory. Callers must make one call at a time.

    Args:
        connection: The connection to the sandbox.
        sandbox: The sandbox. Its disk limit also limits the size of the mount on this machine.
        source: The path on this machine, without symbolic links.
        target: The path in the sandbox.
        others: The targets of all mounts of the sandbox. A nested mount hides a part of this one.
    """

    def __init__(
        self,
        connection: Connection,
        sandbox: pb.Sandbox,
        source: str,
        target: str,
        others: Iterable[str],
    ) -> None:
        self._sandbox = SandboxRef(connection, sandbox.id)
        self._bytes_max = sandbox.spec.limits.disk_bytes
        self._local = LocalTree(source)
        self._target = target
        #: Whether the mount is a file or a directory. As with a real mount, this never changes.
        self._kind = DIRECTORY if os.path.isdir(source) else FILE
        inside = f"{target.rstrip('/')}/"
        self._hidden = {each.removeprefix(inside) for each in others if each.startswith(inside)}
        variants = {it for each in self._hidden for it in self._local.case_variants(each)}
        #: Files that the local file system distinguishes from a hidden path, such as BUILD.
        self._case_variants = variants - self._hidden
        #: The local and the remote file tree after the last copy.
        self._local_state: Tree = {}
        self._remote_state: Tree = {}
        #: The conflicts that no caller has taken yet, and the size of the copies of all conflicts.
        self._conflicts: _Problems = {}
        self._conflict_bytes = 0

    async def resolve_target(self, resolve: Callable[[str], Awaitable[str]]) -> None:
        """If the image has a symbolic link at the target of a directory, use where it leads."""
        if self._kind == DIRECTORY:
            self._target = await resolve(self._target)

    def forget(self) -> None:
        """Reset the sync state for a new disk, whose missing files must not count as deleted."""
        self._local_state = {}
        self._remote_state = {}

    def take_conflict(self) -> str | None:
        """Return a message about the files that both sides have changed since the last call."""
        conflicts = self._conflicts
        self._conflicts = {}
        return f"the mount {self._target}: {_describe(conflicts)}" if conflicts else None

    def _is_hidden(self, path: str) -> bool:
        if path in self._case_variants:
            return False
        # The file system of macOS is case-insensitive: .git and .GIT are the same file.
        return any(path.casefold() == each.casefold() for each in self._hidden)

    def _remote_path(self, path: str) -> str:
        return posixpath.join(self._target, path) if path else self._target

    def _lock(self, path: str) -> AbstractContextManager[object]:
        local = posixpath.normpath(posixpath.join(self._local.source, path))
        return _FILE_LOCKS[hash(local.casefold()) % len(_FILE_LOCKS)]

    # ── To the sandbox ───────────────────────────────────────────────────────────────────────────

    async def push(self) -> None:
        """Copy local changes to the sandbox. The next call retries files that have failed."""
        local = await run_in_thread(self._local.scan, self._is_hidden)
        if "" not in local or local[""].kind != self._kind:
            raise ClientError("it was removed or replaced")
        removed, changed = _compare(self._local_state, local)
        if not removed and not changed:
            return
        if not self._local_state:
            await files.make_directory(self._sandbox, posixpath.dirname(self._target))
        else:
            changed = await self._keep_remote_changes(local, removed, changed)
        problems = await _for_each(_outermost(removed), self._remove_remote)
        new_paths = {
            it
            for it in changed
            if (it in removed or it not in self._local_state) and not self._has_hidden(it)
        }
        top_paths = [each for each in changed if not _is_below(each, new_paths)]
        directories = [
            it for it in top_paths if local[it].kind == DIRECTORY and it not in new_paths
        ]
        problems |= await _for_each(
            directories, lambda it: self._put_remote_directory(it, local[it]), 1
        )
        copied = [each for each in top_paths if local[each].kind != DIRECTORY or each in new_paths]
        problems |= await _for_each(copied, lambda path: self._upload(path, local[path]))
        # Other files may have changed in the sandbox meanwhile. `pull` must still detect them.
        remote, _ = await self._scan_remote()
        for path in (*removed, *changed):
            if path not in problems and not _is_below(path, problems):
                _set(self._local_state, path, local.get(path))
                _set(self._remote_state, path, remote.get(path) if path in local else None)
                if self._has_changed_since_upload(path):
                    self._remote_state[path] = local[path]  # so that `pull` sees a difference
        _raise_first(problems)

    async def _keep_remote_changes(
        self, local: Tree, removed: set[str], changed: list[str]
    ) -> list[str]:
        """Save the sandbox's changes that a push would destroy. Return the paths to push.

        Raises:
            ClientError: A change cannot be saved, so nothing may be pushed.
        """
        remote, unread = await self._scan_remote()
        written = {
            path
            for path, each in remote.items()
            if each.kind == FILE and _was_written(self._remote_state.get(path), each)
        }
        # A new mode or owner on this machine must not undo a write in the sandbox.
        changed = [
            it
            for it in changed
            if it not in written or _was_written(self._local_state.get(it), local[it])
        ]
        # A file can replace a directory that only the sandbox has.
        replaced = removed | {it for it in changed if local[it].kind != DIRECTORY}
        pushed = {*removed, *changed}
        _raise_first({it: why for it, why in unread.items() if it in replaced})

        async def keep(path: str) -> None:
            async with self._read_remote(path, remote[path]) as copy:
                await run_in_thread(self._keep_conflict, path, remote[path], copy)

        lost = [it for it in written if it in pushed or _is_below(it, replaced)]
        _raise_first(await _for_each(lost, keep, 1))
        return changed

    def _keep_conflict(self, path: str, entry: Entry, content: IO[bytes]) -> None:
        """Save the sandbox's version of a file beside the local one, if they differ. Blocks."""
        if not self._local.has_content(path, content):
            if self._conflict_bytes + entry.size_bytes > self._bytes_max:
                raise ClientError("both sides have changed it, and its copies would be too large")
            self._conflict_bytes += entry.size_bytes
            # The copy of a mounted file is the only file that is written outside of the source.
            tree = self._local if path else LocalTree(posixpath.dirname(self._local.source))
            directory, name = posixpath.split(path or posixpath.basename(self._local.source))
            while directory and (tree.find(directory) or entry).kind != DIRECTORY:
                directory = posixpath.dirname(directory)
            name = f"{name[:_CONFLICT_NAME_MAX]}.conflict-{secrets.token_hex(4)}"
            copy = posixpath.join(directory, name)
            content.seek(0)
            tree.put(copy, entry, content)
            self._conflicts[path] = (
                "both sides have changed it; the container's version is in "
                + posixpath.join(tree.source, copy)
            )
        self._remote_state[path] = entry

    def _has_changed_since_upload(self, path: str) -> bool:
        """Return whether the container wrote to a file between its upload and the next scan."""
        sent = self._local_state.get(path)
        found = self._remote_state.get(path)
        if sent is None or found is None or sent.kind != FILE:
            return False
        differs = found.size_bytes != sent.size_bytes or found.modify_ns > sent.modify_ns
        return differs and self._local.find(path) == sent

    def _has_hidden(self, path: str) -> bool:
        return any(_is_below(each, {path}) for each in self._hidden)

    async def _remove_remote(self, path: str) -> None:
        with suppress(NotFoundError):
            if not self._has_hidden(path):
                await files.remove(self._sandbox, self._remote_path(path), recursive=True)
                return
            for child in await self._list_remote(path):
                await self._remove_remote(child)

    async def _put_remote_directory(self, path: str, entry: Entry) -> None:
        owner = self._local.owner(path) if _keeps_owners() else (0, 0)
        await put_directory(
            self._sandbox.connection, self._sandbox.id, self._remote_path(path), entry.mode, owner
        )

    async def _upload(self, path: str, entry: Entry) -> None:
        if entry.kind == LINK:
            await files.make_link(self._sandbox, self._remote_path(path), entry.link_target)
            return
        parent, name = posixpath.split(self._remote_path(path))
        archive = partial(self._local.pack, path, name)
        with suppress(FileNotFoundError):  # it was removed meanwhile
            result = await run_copy(
                self._sandbox.connection,
                lambda it: it.upload_parts(archive, self._sandbox.id, parent),
                keep_owners=_keeps_owners(),
            )
            if result.failed:
                raise CopyError(result)

    # ── From the sandbox ─────────────────────────────────────────────────────────────────────────

    async def pull(self, is_same_disk: Callable[[], Awaitable[bool]]) -> list[str]:
        """Copy changes in the sandbox to this machine. The next call retries failed files.

        Returns:
            The files that the sandbox has written or removed, relative to the source.
        """
        remote, problems = await self._scan_remote()
        if not await is_same_disk():
            raise ClientError("the sandbox has lost its disk")
        if "" not in self._remote_state:
            raise ClientError("the sandbox has not received the files of this machine")
        if "" not in remote or remote[""].kind != self._kind:
            # A real mount can be neither removed nor replaced.
            return []
        removed, changed = await run_in_thread(_compare, self._remote_state, remote, problems)
        written = [
            it
            for it in changed
            if remote[it].kind != DIRECTORY and _was_written(self._remote_state.get(it), remote[it])
        ]
        # First remove the files that block new paths. Other deleted files may have been renamed, so
        # they stay until all copies have arrived.
        replaced = removed & remote.keys()
        await self._remove_local(each for each in removed if _is_below(each, replaced))
        # After a failure, the old copies of renamed files stay permanently. So the allowance for
        # them is capped: they can at most double the disk usage.
        moved_bytes = sum(
            self._local_state[each].size_bytes for each in removed & self._local_state.keys()
        )
        free_bytes = self._bytes_max + min(moved_bytes, self._bytes_max)
        free_bytes -= sum(each.size_bytes for each in self._local_state.values())

        async def download(path: str) -> None:
            nonlocal free_bytes
            added_bytes = (
                remote[path].size_bytes - self._local_state.get(path, Entry(FILE, 0)).size_bytes
            )
            if added_bytes > max(free_bytes, 0):
                raise ClientError("the files would be larger than the disk of the sandbox")
            if path not in self._local_state and len(self._local_state) >= 2 * FILES_MAX:
                raise ClientError(_TOO_MANY)
            free_bytes -= added_bytes
            await self._download(path, remote[path])

        directories = [each for each in changed if remote[each].kind == DIRECTORY]
        problems |= await _for_each(directories, download, 1)
        problems |= await _for_each(
            (it for it in changed if remote[it].kind != DIRECTORY), download
        )
        _raise_first(problems)
        await self._remove_local(removed - replaced)
        return sorted({*written, *removed})

    async def _list_remote(self, path: str) -> Tree:
        entries = {}
        for each in await files.list_directory(self._sandbox, self._remote_path(path)):
            name = posixpath.basename(each.path)
            child = posixpath.join(path, name)
            is_valid_name = name not in ("", ".", "..") and "\0" not in name
            if (
                is_valid_name
                and not self._is_hidden(child)
                and each.type in (DIRECTORY, FILE, LINK)
            ):
                entries[child] = _to_entry(each)
        return entries

    async def _scan_remote(self) -> tuple[Tree, _Problems]:
        """Return all entries in the sandbox, and the directories that could not be listed."""
        try:
            tree = {"": _to_entry(await files.stat(self._sandbox, self._target))}
        except NotFoundError:
            return {}, {}
        waiting = [""] if tree[""].kind == DIRECTORY else []
        problems: _Problems = {}
        length = 0

        async def scan(path: str) -> None:
            nonlocal length
            if len(tree) > FILES_MAX or length > _PATHS_LENGTH_MAX:
                raise ClientError(_TOO_MANY)
            entries = await self._list_remote(path)
            length += sum(map(len, entries))
            tree.update(entries)
            waiting.extend(key for key, each in entries.items() if each.kind == DIRECTORY)

        while waiting:
            level = waiting.copy()
            waiting.clear()
            problems |= await _for_each(level, scan)
        return tree, problems

    async def _remove_local(self, paths: Iterable[str]) -> None:
        """Remove files that have no local changes, and directories that are then empty."""

        def remove() -> None:
            # Compare first: removing a hard link changes the ctime of the file's other names.
            unchanged: Tree = {}
            for path in paths:
                self._remote_state.pop(path, None)
                known = self._local_state.pop(path, None)
                with suppress(OSError):
                    if known is not None and known == self._local.find(path):
                        unchanged[path] = known
            for path in sorted(unchanged, reverse=True):
                with self._lock(path), suppress(OSError):
                    now = self._local.find(path)  # the user may have written to it meanwhile
                    if now and now.modify_ns == unchanged[path].modify_ns:
                        self._local.remove(path)

        await run_in_thread(remove)

    @asynccontextmanager
    async def _read_remote(self, path: str, entry: Entry) -> AsyncIterator[IO[bytes]]:
        """Yield a temporary file with the content of a file of the sandbox."""
        if entry.size_bytes > 2 * self._bytes_max:  # it has holes
            raise ClientError("the files would be larger than the disk of the sandbox")
        parts = files.read_stream(self._sandbox, self._remote_path(path))
        with tempfile.TemporaryFile() as copy:
            async for part in parts:
                # If the file has grown since the scan, the next pull copies it again.
                copy.write(part.data[: entry.size_bytes - copy.tell()])
                if copy.tell() == entry.size_bytes:
                    await parts.aclose()
            copy.seek(0)
            yield copy

    def _is_written_here(self, path: str, current: Entry | None) -> bool:
        """Return whether a local file has new content that the sandbox has not received."""
        is_file = current is not None and current.kind == FILE
        return is_file and _was_written(self._local_state.get(path), current)

    async def _download(self, path: str, entry: Entry) -> None:
        if entry.kind != FILE:
            await run_in_thread(self._store, path, entry, None)
            return
        async with self._read_remote(path, entry) as copy:
            await run_in_thread(self._store, path, entry, copy)

    def _store(self, path: str, entry: Entry, content: IO[bytes] | None) -> None:
        """Write the sandbox's version of a path, unless this machine has its own. Blocks."""
        with self._lock(path):
            current = self._local.find(path)
            if self._is_written_here(path, current):
                if content is None:
                    raise ClientError(
                        "both sides have changed it, and only this machine has a file"
                    )
                # A chown in the sandbox is no conflict.
                if _was_written(self._remote_state.get(path), entry):
                    self._keep_conflict(path, entry, content)
                self._remote_state[path] = entry
                return
            try:
                self._local.put(path, entry, content)
            except OSError:
                # A partly written file must not count as a newer change by the user.
                if content is not None and (written := self._local.find(path)) != current:
                    _set(self._local_state, path, written)
                raise
            self._remote_state[path] = entry
            _set(self._local_state, path, self._local.find(path))


async def mark_disk(connection: Connection, sandbox: str) -> None:
    """Mark the disk of a sandbox as the one that receives the files of its mounts."""
    await files.make_link(SandboxRef(connection, sandbox), MARK, sandbox)


async def is_same_disk(connection: Connection, sandbox: str) -> bool:
    """Return whether a sandbox still has the disk that was marked."""
    try:
        marker = await files.stat(SandboxRef(connection, sandbox), MARK)
    except NotFoundError:
        return False
    return bool(marker.link_target == sandbox)


def _set(tree: Tree, path: str, entry: Entry | None) -> None:
    if entry is None:
        tree.pop(path, None)
    else:
        tree[path] = entry


def _was_written(old: Entry | None, new: Entry | None) -> bool:
    """Return whether a file has other content, and not only another mode or owner."""
    if old is None or new is None:
        return True
    return (
        old.kind != new.kind or old.size_bytes != new.size_bytes or old.modify_ns != new.modify_ns
    )


def _describe(problems: _Problems) -> str:
    path, why = next(iter(problems.items()))
    more = f", and {len(problems) - 1} more" if len(problems) > 1 else ""
    # The name is untrusted and is printed to the user's terminal, so escape it.
    text = f"{path or '.'}: {why}{more}"
    return "".join(it if it.isprintable() else ascii(it)[1:-1] for it in text)


def _raise_first(problems: _Problems) -> None:
    if problems:
        raise UncopiedError(problems)


def _keeps_owners() -> bool:
    return max(os.getuid(), os.getgid()) <= _USER_ID_MAX  # type: ignore[attr-defined, unused-ignore]


async def put_directory(
    connection: Connection, sandbox: str, path: str, mode: int, owner: tuple[int, int] = (0, 0)
) -> None:
    """Give a directory of a sandbox a mode and an owner. It is created if it is missing."""
    parent, name = posixpath.split(path)
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.DIRTYPE
    entry.mode = mode
    entry.uid, entry.gid = owner
    entry.mtime = int(time.time())

    def archive() -> Generator[Part, None, None]:
        yield Part(entry.tobuf() + bytes(2 * tarfile.BLOCKSIZE))

    await run_copy(
        connection, lambda it: it.upload_parts(archive, sandbox, parent), keep_owners=True
    )


def _to_entry(info: pb.FileInfo) -> Entry:
    if info.type == DIRECTORY:
        return Entry(info.type, info.mode & 0o777)
    times = info.modify_time.ToNanoseconds(), info.change_time.ToNanoseconds()
    return Entry(info.type, info.mode & 0o777, info.size_bytes, *times, info.link_target)


def _compare(old: Tree, new: Tree, unread: Collection[str] = ()) -> tuple[set[str], list[str]]:
    """Return the removed or retyped paths, and the new or changed paths with parents first.

    Paths below the directories in `unread` never count as removed.
    """
    removed = {
        path
        for path, each in old.items()
        if (path not in new or new[path].kind != each.kind) and not _is_below(path, unread)
    }
    return removed, sorted(path for path, each in new.items() if old.get(path) != each)


def _is_below(path: str, directories: Collection[str]) -> bool:
    while path and directories:
        path = path.rpartition("/")[0]
        if path in directories:
            return True
    return False


def _outermost(paths: Collection[str]) -> list[str]:
    return [each for each in paths if not _is_below(each, paths)]


async def _for_each(
    paths: Iterable[str], work: Callable[[str], Awaitable[None]], at_once: int = _CALLS_MAX
) -> _Problems:
    """Run a function for all paths, with limited concurrency. A failure does not stop the rest."""
    waiting = iter(paths)
    problems: _Problems = {}
    losses: list[SandboxRestoredError] = []

    async def worker() -> None:
        for path in waiting:
            try:
                await work(path)
            except SandboxRestoredError as loss:
                losses.append(loss)
            except (OSError, PrismError, UnicodeError) as error:
                problems[path] = str(error)

    await asyncio.gather(*(worker() for _ in range(at_once)))
    if losses:
        raise losses[0]
    return problems
