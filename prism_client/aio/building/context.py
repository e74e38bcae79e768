"""The build context: the files in the build's directory that .dockerignore does not exclude."""

import os
import posixpath
from collections.abc import Iterator, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from prism_client.aio.building.patterns import Patterns, has_wildcard, match_names
from prism_client.aio.copy_paths import resolve_local
from prism_client.errors import ClientError
from prism_contract.names import shorten
from prism_contract.text_files import TextFileError, read_text

#: Maximum nesting depth of directories.
_DEPTH_MAX: Final = 200
#: Maximum number of files that one source of a COPY can match.
MATCHES_MAX: Final = 100_000
#: Maximum number of symbolic links that are followed in one path, as in the kernel.
LINKS_MAX: Final = 40


class Source(NamedTuple):
    """A file or directory that is copied into a sandbox.

    Attributes:
        name: Its path below the destination. If empty, its contents go into the destination.
        content: The content of a new file, or the path on this machine.
    """

    name: str
    content: bytes | Path


class Context:
    """The directory of a build.

    Args:
        root: The directory.
        dockerfile: The Dockerfile. If NAME.dockerignore exists beside it, that file is used instead
            of .dockerignore.

    Raises:
        ClientError: The directory does not exist, or the patterns cannot be read.
    """

    def __init__(self, root: Path, dockerfile: Path) -> None:
        if not root.is_dir():
            raise ClientError(f"{root} is not a directory")
        self._root = Path(resolve_local(root))
        specific = dockerfile.with_name(f"{dockerfile.name}.dockerignore")
        ignore = specific if specific.is_file() else root / ".dockerignore"
        resolve_local(ignore)
        try:
            text = read_text(ignore, keeps_bytes=True) if ignore.is_file() else ""
        except TextFileError as error:
            raise ClientError(error.message) from None
        except OSError as error:
            raise ClientError(f"{ignore}: {error}") from None
        lines = text.splitlines()
        self._ignored = Patterns(line for line in lines if not line.startswith("#"))

    def is_ignored(self, path: str) -> bool:
        """Return whether .dockerignore excludes a path, which is relative to the directory."""
        return self._ignored.match(path)

    def find(self, pattern: str) -> list[Source]:
        """Return the files and directories that match the source of a COPY, with their names.

        As in Docker, `..` and links are resolved with the build's directory as the root, so no path
        can escape from it.

        Raises:
            ClientError: A source without wildcards does not exist.
        """
        return [each for each, _ in self.find_paths(pattern, any_depth=False)]

    def find_paths(self, pattern: str, *, any_depth: bool) -> list[tuple[Source, str]]:
        """Like `find`, but return each match with its path in the build's directory.

        Args:
            pattern: The source.
            any_depth: Whether `**` stands for any number of directories.

        Raises:
            ClientError: A source without wildcards does not exist.
        """
        before, parts = split_source(pattern.replace(os.sep, "/"))
        start = self._resolve(before)
        if start is None:
            raise ClientError(
                f"{shorten(pattern)} is not in the build's directory, or .dockerignore excludes it"
            )
        matches = []
        for path in _glob(start, parts, any_depth):
            relative = posixpath.join(before, *path.relative_to(start).parts)
            # A symbolic link is followed if the Dockerfile names it directly.
            if real := self._resolve(relative):
                matches.append((Source(posixpath.basename(relative), real), relative))
            elif self._is_included(path):
                raise ClientError(f"{relative} is a link to nothing in the build's directory")
        return matches

    def _resolve(self, relative: str) -> Path | None:
        """Return the file that a path resolves to; None if it is missing or ignored."""
        path = self._root
        names = relative.split("/")[::-1]
        links = 0
        while names:
            name = names.pop()
            if name == "..":
                path = path if path == self._root else path.parent
            elif not (path / name).is_symlink():
                path /= name
            elif (links := links + 1) > LINKS_MAX or not self._is_included(path / name):
                return None
            else:
                target = os.readlink(path / name).replace(os.sep, "/")
                path = self._root if target.startswith("/") else path
                names += target.split("/")[::-1]
        # Windows has more ways to escape from a directory, such as drives and junctions.
        is_inside = path.exists() and path.resolve().is_relative_to(self._root)
        return path if is_inside and self._is_included(path) else None

    def _is_included(self, path: Path) -> bool:
        """Return whether a file, or anything in a directory, is not excluded by .dockerignore."""
        if not self._ignores(path):
            return True
        return not path.is_symlink() and any(self.walk(Source("", path)))

    def _ignores(self, path: Path) -> bool:
        """Like `is_ignored`, for a path on this machine. Downloaded files are never ignored."""
        is_inside = path != self._root and path.is_relative_to(self._root)
        return is_inside and self.is_ignored(path.relative_to(self._root).as_posix())

    def _list(self, directory: Path) -> list[os.DirEntry[str]]:
        """Return the entries of a directory. As in Docker, an ignored one may be unreadable."""
        try:
            with os.scandir(directory) as entries:
                return sorted(entries, key=lambda each: os.path.normcase(each.name))
        except PermissionError:
            if self._ignores(directory):
                return []
            raise

    def walk(self, source: Source, exclude: Patterns | None = None) -> Iterator[Source]:
        """Yield a source with everything below it, without ignored files.

        Args:
            source: The source.
            exclude: Patterns of more files to leave out. They match the destination names.

        Raises:
            ClientError: There are too many nested directories.
        """
        if isinstance(source.content, bytes) or source.content.is_symlink():
            yield source
            return
        if source.name:
            yield source
        _check_depth(source)
        if source.content.is_dir():
            yield from self._walk_below(source.name, source.content, exclude)

    def _walk_below(self, name: str, directory: Path, exclude: Patterns | None) -> Iterator[Source]:
        # A file in an ignored directory can be included again.
        has_exceptions = self._ignored.has_exceptions or (exclude and exclude.has_exceptions)
        prefix = None
        if self._ignored and directory.is_relative_to(self._root):
            prefix = "".join(f"{each}/" for each in directory.relative_to(self._root).parts)
        for entry in self._list(directory):
            inner_name = f"{name}/{entry.name}".lstrip("/")
            ignored = prefix is not None and self.is_ignored(prefix + entry.name)
            ignored = ignored or (exclude is not None and exclude.match(inner_name))
            is_directory = entry.is_dir(follow_symlinks=False)
            if ignored and not (is_directory and has_exceptions):
                continue
            inner = Source(inner_name, path := directory / entry.name)
            if not ignored:
                yield inner
            if not entry.is_symlink():
                _check_depth(inner)
            if not is_directory:
                continue
            below = self._walk_below(inner_name, path, exclude)
            if not ignored:
                yield from below
            elif included := list(below):
                yield inner
                yield from included


def _check_depth(source: Source) -> None:
    if source.name.count("/") > _DEPTH_MAX:
        raise ClientError(f"{shorten(source.name)}: more than {_DEPTH_MAX} nested directories")


def split_source(pattern: str) -> tuple[str, list[str]]:
    """Return the relative path before the first wildcard, and the names that follow it."""
    names = [name for name in posixpath.normpath(f"/{pattern}").split("/") if name]
    count = next((number for number, name in enumerate(names) if has_wildcard(name)), len(names))
    return "/".join(names[:count]), names[count:]


def path_with_parents(pattern: str, path: str) -> str:
    """Return a file's path under `--parents`: the whole path, or the part after `/./`.

    Args:
        pattern: The source of the COPY.
        path: A path that it matches.
    """
    before, pivot, _ = pattern.partition("/./")
    parts = [part for part in path.split("/") if part not in ("", ".")]
    start = posixpath.normpath(f"/{before}") if pivot else ""
    left_out = [part for part in start.split("/") if part]
    return "/".join(parts[len(left_out) :])


def _glob(root: Path, parts: Sequence[str], any_depth: bool) -> Iterator[Path]:
    """Yield the paths below a directory that match the parts of a pattern. Follows no links."""
    #: With several `**`, the search can reach the same path and pattern position repeatedly.
    seen: set[tuple[Path, int]] = set()

    def find(path: Path, count: int) -> Iterator[Path]:
        """Yield the matches below `path`, which has matched the first `count` parts."""
        if (path, count) in seen:
            return
        seen.add((path, count))
        if len(seen) > MATCHES_MAX:
            raise ClientError(f"{shorten('/'.join(parts))} matches more than {MATCHES_MAX} files")
        if count == len(parts):
            yield path
        elif path.is_symlink() or not path.is_dir():
            return
        elif parts[count] == "**" and any_depth:
            yield from find(path, count + 1)
            for inner in sorted(path.iterdir()):
                if inner.is_dir() and not inner.is_symlink():
                    yield from find(inner, count)
        else:
            for name in match_names(sorted(os.listdir(path)), parts[count]):
                yield from find(path / name, count + 1)

    yield from find(root, 0)
