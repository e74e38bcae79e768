"""Copies files of a project into the sandbox of a service."""

import os
import posixpath
import shutil
import tarfile
import tempfile
import time
from collections.abc import Generator
from pathlib import Path

from prism_client.aio.copying import CopyError, run_copy
from prism_client.aio.sandbox import AsyncSandbox, reference_of
from prism_client.arguments import encode_text
from prism_client.compose.model import ComposeError, CopiedFile, Service
from prism_client.spec_texts import parse_mount
from prism_contract.limits import CHUNK_BYTES_MAX
from prism_contract.threads import run_in_thread
from prism_formats.archive.parts import Part


async def copy_files(sandbox: AsyncSandbox, service: Service) -> None:
    """Copy the bound files and directories, the secrets and the configs of a service.

    Raises:
        ComposeError: A file cannot be read.
    """
    paths = [parse_mount(each).path for each in service.options.get("mounts", ())]
    paths += (each.partition(":")[0] for each in service.options.get("volumes", {}).values())
    paths += (each.partition(":")[0] for each in service.options.get("tmpfs", ()))
    for file in service.files:
        source = file.source
        target = file.target
        try:
            if isinstance(source, str) or file.mode is not None:
                await _write(sandbox, file)
            elif source.is_dir():
                below = [
                    path.removeprefix(f"{target}/")
                    for path in paths
                    if path.startswith(f"{target}/")
                ]
                await _copy_directory(sandbox, source, target, {source / path for path in below})
            else:
                await sandbox.files.upload(source, target)
        except OSError as error:
            raise ComposeError(f"services.{service.name}: {target}: {error}") from None


async def make_working_directory(sandbox: AsyncSandbox, service: Service) -> None:
    """Create the `working_dir` of a service for its user, if it is missing."""
    path = posixpath.normpath(service.working_dir)
    if not service.working_dir or await sandbox.files.exists(path):
        return
    if service.user:
        # Only the parents, because a directory that exists keeps its owner.
        await sandbox.files.make_directory(posixpath.dirname(path) or ".")
        await _put(sandbox, path, 0o755, service.user, None)
    else:
        await sandbox.files.make_directory(path)


async def _write(sandbox: AsyncSandbox, file: CopiedFile) -> None:
    """Write a secret or a config."""
    source = file.source
    if isinstance(source, str):
        data = encode_text(file.target, source)
    else:
        data = await run_in_thread(source.read_bytes)
    mode = 0o444 if file.mode is None else file.mode
    if file.owner:
        await sandbox.files.make_directory(posixpath.dirname(file.target))
        await _put(sandbox, file.target, mode, file.owner, data)
    else:
        await sandbox.files.write(file.target, data, mode=mode)


async def _put(sandbox: AsyncSandbox, path: str, mode: int, owner: str, data: bytes | None) -> None:
    """Write a file of another user, or without data a directory. A command may lack the rights."""
    directory, name = posixpath.split(path)
    entry = tarfile.TarInfo(name)
    entry.type = tarfile.DIRTYPE if data is None else tarfile.REGTYPE
    entry.mode = mode
    entry.size = len(data or b"")
    entry.mtime = int(time.time())
    end = bytes(-entry.size % tarfile.BLOCKSIZE + 2 * tarfile.BLOCKSIZE)
    archive = entry.tobuf() + (data or b"") + end

    def parts() -> Generator[Part, None, None]:
        for start in range(0, len(archive), CHUNK_BYTES_MAX):
            yield Part(archive[start : start + CHUNK_BYTES_MAX])

    connection = reference_of(sandbox).connection
    result = await run_copy(
        connection, lambda it: it.upload_parts(parts, sandbox.id, directory, owner=owner)
    )
    if result.failed:
        raise CopyError(result)


async def _copy_directory(
    sandbox: AsyncSandbox, source: Path, target: str, hidden: set[Path]
) -> None:
    """Copy a directory, except the paths that other mounts cover: those must not get the files."""
    if not any(map(os.path.lexists, hidden)):
        await sandbox.files.upload(f"{source}/.", target)
        return

    def ignore(directory: str, names: list[str]) -> list[str]:
        paths = (Path(directory, name) for name in names)
        # `copytree` fails at sockets and pipes.
        return [
            path.name
            for path in paths
            if path in hidden or not (path.is_symlink() or path.is_dir() or path.is_file())
        ]

    with tempfile.TemporaryDirectory() as temporary:
        copy = Path(temporary, "copy")
        await run_in_thread(lambda: shutil.copytree(source, copy, symlinks=True, ignore=ignore))
        await sandbox.files.upload(f"{copy}/.", target)
