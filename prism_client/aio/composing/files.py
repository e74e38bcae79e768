"""Copies files of a project into the sandbox of a service."""

import os
import shutil
import tempfile
from pathlib import Path

from prism_client.aio.sandbox import AsyncSandbox
from prism_client.compose.model import ComposeError, Service
from prism_client.spec_texts import parse_mount
from prism_contract.threads import run_in_thread


async def copy_files(sandbox: AsyncSandbox, service: Service) -> None:
    """Copy the bound files and directories, the secrets and the configs of a service.

    Raises:
        ComposeError: A file cannot be read.
    """
    paths = [parse_mount(each).path for each in service.options.get("mounts", ())]
    paths += (each.partition(":")[0] for each in service.options.get("volumes", {}).values())
    for file in service.files:
        source = file.source
        target = file.target
        try:
            if isinstance(source, str) or file.is_public:
                data = source if isinstance(source, str) else await run_in_thread(source.read_bytes)
                await sandbox.files.write(target, data, mode=0o444)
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
