"""Where the files of a data set come from. All methods block, and `read` can run in any thread."""

import os
import stat
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Any, Final, Literal, NamedTuple, Protocol, get_args

from prism_client.errors import ClientError
from prism_contract.errors import InvalidArgumentError
from prism_formats.archive import links
from prism_formats.archive.entry import Kind

#: What an import does with symbolic links; see `AsyncImages.import_dir`.
Links = Literal["inside", "follow", "keep"]
S3: Final = "s3://"
#: Number of concurrent requests to S3. Each takes tens of milliseconds, even for a small object.
_S3_READERS: Final = 32
#: How often one read of an object is tried before its error is raised.
_S3_ATTEMPTS: Final = 4
#: Do not follow a link or block on a pipe that has replaced a file. No platform has all these
#: flags.
_OPEN: Final = sum(getattr(os, each, 0) for each in ("O_NOFOLLOW", "O_NONBLOCK", "O_BINARY"))


class File(NamedTuple):
    """A file, link or directory of a data set.

    Attributes:
        path: Its path in the data set.
        version: Changes whenever the content of a file changes. For a link: its target.
        changed_ns: When a regular file was last changed.
    """

    path: bytes
    kind: Kind
    size: int = 0
    version: bytes = b""
    is_executable: bool = False
    changed_ns: int = 0


class Source(Protocol):
    """The files of a data set. Methods raise a ClientError."""

    #: The number of concurrent reads that is useful for this source.
    readers: int

    def list(self) -> Iterator[File]:
        """Yield all files, in any order."""

    def read(self, file: File, offset: int, size: int) -> bytes:
        """Return a part of a file. It fails if the file has changed since it was listed."""


def open_source(source: str, link_mode: Links = "inside") -> Source:
    """Return a directory, or the objects below s3://BUCKET[/PREFIX]."""
    if link_mode not in (modes := get_args(Links)):
        raise InvalidArgumentError(f"links: use one of {', '.join(modes)}", field="links")
    if not source:
        raise InvalidArgumentError("source: is empty: name a directory, such as .", field="source")
    return _Bucket(source) if source.startswith(S3) else _Directory(source, link_mode)


def _changed(name: str) -> ClientError:
    return ClientError(f"{name} has changed during the import: run it again")


class _Directory:
    """A directory of this machine."""

    readers = 1

    def __init__(self, path: str, link_mode: Links) -> None:
        self._link_mode = link_mode
        with _reading(path):
            self._root = os.path.join(os.fsencode(links.resolve(path)), b"")

    def list(self) -> Iterator[File]:
        waiting = [b""]
        while waiting:
            parent = waiting.pop()
            with _reading(self._root + parent), os.scandir(self._root + parent) as entries:
                for entry in entries:
                    # On Windows, the result of `entry.stat` lacks the inode number.
                    path = parent + entry.name
                    status = os.lstat(self._locate(entry.path))
                    if stat.S_ISDIR(status.st_mode):
                        waiting.append(path + b"/")
                        yield File(path, Kind.DIRECTORY)
                    elif stat.S_ISLNK(status.st_mode):
                        yield File(path, Kind.SYMLINK, 0, self._target(path))
                    elif stat.S_ISREG(status.st_mode):
                        is_executable = bool(status.st_mode & stat.S_IXUSR)
                        changed_ns = status.st_mtime_ns if os.name == "nt" else status.st_ctime_ns
                        size = status.st_size
                        version = _version(status)
                        yield File(path, Kind.FILE, size, version, is_executable, changed_ns)
                    else:
                        raise ClientError(
                            f"{os.fsdecode(entry.path)} is a pipe, a socket or a device: a data "
                            "set can have only files, directories and links"
                        )

    def _locate(self, path: bytes) -> bytes | str:
        return links.resolve(os.fsdecode(path)) if self._link_mode == "follow" else path

    def _target(self, path: bytes) -> bytes:
        target = os.readlink(link := self._root + path)
        named = os.path.normpath(os.path.join(os.path.dirname(path), target))
        if self._link_mode == "inside" and (
            os.path.isabs(named)
            or named.split(os.sep.encode())[0] == b".."
            or not os.path.join(os.path.realpath(link), b"").startswith(self._root)
        ):
            raise InvalidArgumentError(
                f"links: in a sandbox, the link {os.fsdecode(link)} would lead out of the data "
                f'set, to {os.fsdecode(target)}: choose "follow" to import the targets of links, '
                'or "keep" if they exist in the sandbox',
                field="links",
            )
        return target

    def read(self, file: File, offset: int, size: int) -> bytes:
        path = self._root + file.path
        with _reading(path), open(self._locate(path), "rb", buffering=0, opener=_open) as opened:
            opened.seek(offset)
            data = b""
            while len(data) < size and (more := opened.read(size - len(data))):
                data += more
            if len(data) != size or _version(os.fstat(opened.fileno())) != file.version:
                raise _changed(os.fsdecode(path))
        return data


def _open(path: str | bytes, _flags: int) -> int:
    return os.open(path, _OPEN)


def _version(status: os.stat_result) -> bytes:
    # Programs can set the modification time, but not the inode's change time (ctime).
    changed_ns = 0 if os.name == "nt" else status.st_ctime_ns
    return b"%x %x %x" % (status.st_ino, status.st_mtime_ns, changed_ns)


@contextmanager
def _reading(path: str | bytes) -> Iterator[None]:
    try:
        yield
    except OSError as error:
        name = os.fsdecode(error.filename or path)
        raise ClientError(f"{name} cannot be read: {error.strerror or error}") from None


class _Bucket:
    """The objects below a prefix. boto3 finds the credentials and the endpoint on this machine."""

    readers = _S3_READERS

    def __init__(self, url: str) -> None:
        try:
            import boto3
            from botocore import exceptions
            from botocore.config import Config
        except ImportError:
            raise ClientError(
                f"{url}: an import from S3 needs boto3: pip --python {sys.executable} install boto3"
            ) from None
        self._errors: Any = exceptions
        self._bucket, _, prefix = url.removeprefix(S3).partition("/")
        # Add a slash, so that s3://bucket/train does not also match s3://bucket/train-old.
        self._prefix = prefix.rstrip("/") + "/" if prefix.rstrip("/") else ""
        with self._translate_errors(""):
            config = Config(max_pool_connections=_S3_READERS, retries={"mode": "standard"})
            try:
                self._client = boto3.session.Session().client("s3", config=config)
            except ValueError as error:  # such as an AWS_ENDPOINT_URL without a scheme
                raise ClientError(f"{url} cannot be read: {error}") from None

    def list(self) -> Iterator[File]:
        with self._translate_errors(""):
            pages = self._client.get_paginator("list_objects_v2")
            for page in pages.paginate(Bucket=self._bucket, Prefix=self._prefix):
                for each in page.get("Contents", ()):
                    path = each["Key"].removeprefix(self._prefix).encode()
                    if each["Size"] or (path and not path.endswith(b"/")):
                        time_ns = int(each["LastModified"].timestamp()) * 10**9
                        version = each["ETag"].encode()
                        yield File(path, Kind.FILE, each["Size"], version, changed_ns=time_ns)
                    # S3 consoles create such objects for empty folders.
                    elif path:
                        yield File(path[:-1], Kind.DIRECTORY)

    def read(self, file: File, offset: int, size: int) -> bytes:
        path = file.path.decode()
        errors = self._errors
        attempts_left = _S3_ATTEMPTS
        with self._translate_errors(path):
            while True:
                answer = self._client.get_object(
                    Bucket=self._bucket,
                    Key=self._prefix + path,
                    IfMatch=file.version.decode(),
                    Range=f"bytes={offset}-{offset + size - 1}",
                )
                try:
                    data: bytes = answer["Body"].read()
                    break
                # boto3 retries a request only until the response begins.
                except (errors.HTTPClientError, errors.IncompleteReadError):
                    if not (attempts_left := attempts_left - 1):
                        raise
        if len(data) != size:
            raise _changed(self._url(path))
        return data

    def _url(self, path: str) -> str:
        return f"{S3}{self._bucket}/{self._prefix}{path}"

    @contextmanager
    def _translate_errors(self, path: str) -> Iterator[None]:
        try:
            yield
        except (self._errors.ClientError, self._errors.BotoCoreError) as error:
            if getattr(error, "response", None) and (
                error.response.get("Error", {}).get("Code") == "PreconditionFailed"
            ):
                raise _changed(self._url(path)) from None
            raise ClientError(f"{self._url(path)} cannot be read: {error}") from None
