"""Provides the files of `RUN --mount`, which exist in the sandbox only during one command."""

import posixpath
import uuid
from collections.abc import Mapping
from contextlib import AsyncExitStack, suppress
from hashlib import sha256
from typing import Any, Final

from prism_client.aio.building.cache_volumes import CacheVolumes, cache_id
from prism_client.aio.building.context import Source
from prism_client.aio.building.files import StageFiles, resolve
from prism_client.aio.building.packing import HIDDEN, Owner, pack_directories
from prism_client.aio.building.plan import read_mounts
from prism_client.errors import ClientError
from prism_contract.errors import PrismError
from prism_contract.numerals import parse_integer
from prism_contract.text_files import decode_text
from prism_formats.dockerfile import config as settings
from prism_formats.dockerfile.parser import Instruction
from prism_formats.dockerfile.words import expand

_SECRETS: Final = "/run/secrets"
_HIDDEN_OWNER: Final = Owner(mode="711")
_TRUE: Final = ("", "true", "t", "1")


async def mount_all(
    step: Instruction,
    files: StageFiles,
    config: dict[str, Any],
    environment: dict[str, str],
    secrets: Mapping[str, bytes],
    caches: CacheVolumes,
    stack: AsyncExitStack,
) -> None:
    """Put the files of each `--mount` into a sandbox.

    Args:
        step: The instruction.
        files: The files of the sandbox.
        config: The settings of the image.
        environment: The variables of the command. Secrets with the option `env` are added to it.
        secrets: The secrets of the build, by id.
        caches: The caches of earlier builds.
        stack: Gets the callbacks that remove the mounted files and restore the original ones.
    """
    requested: list[tuple[dict[str, str], str]] = []
    for mount in read_mounts(step):
        options = {name: expand(text, environment, step.escape) for name, text in mount.items()}
        target = options.get("target", "")
        if options["type"] == "secret":
            options["id"] = options.get("id") or options.get("source") or posixpath.basename(target)
            if not target and not options.get("env"):
                target = f"{_SECRETS}/{posixpath.basename(options['id'])}"
        if target:
            resolved = await resolve(files.sandbox, settings.resolve(config, target))
            target = resolved.path
            stack.push_async_callback(_remove_parents, files, target, resolved.existing)
        requested.append((options, target))
    # An outer mount comes first, or it would hide the mounts below it.
    requested.sort(key=lambda each: each[1])
    # Other mounts are copies. In a volume, other builds would see them, even secrets. Above a
    # volume, they would hide it.
    copies = [path for options, path in requested if path and options["type"] != "cache"]
    wanted = {
        path: options
        for options, path in requested
        if options["type"] == "cache"
        and path not in ("", "/")
        and not any(each.startswith(f"{path}/") or path.startswith(f"{each}/") for each in copies)
    }
    volumes = await caches.mount(files, wanted, stack)
    mounts = _Mounts(step, files, environment, secrets, stack)
    for options, target in requested:
        if options["type"] != "cache" or target not in volumes:
            await mounts.mount(options, target)
        elif volumes[target]:
            await mounts.fill_cache(options, target)


async def _remove_parents(files: StageFiles, target: str, existing: str) -> None:
    """Remove the directories that were made for a mount, unless the command has filled them."""
    with suppress(PrismError):
        while len(target := posixpath.dirname(target)) > len(existing):
            await files.sandbox.files.remove(target)


async def add_script(files: StageFiles, content: str, stack: AsyncExitStack) -> str:
    """Write a program that each user can run; return its path."""
    path = f"{await files.make_directories(HIDDEN, _HIDDEN_OWNER)}/{uuid.uuid4().hex}"
    await files.send_source(Source("", content.encode()), path, Owner(mode="755"))
    stack.push_async_callback(files.sandbox.files.remove, path)
    return path


class _Mounts:
    def __init__(
        self,
        step: Instruction,
        files: StageFiles,
        environment: dict[str, str],
        secrets: Mapping[str, bytes],
        stack: AsyncExitStack,
    ) -> None:
        self._step = step
        self._files = files
        self._environment = environment
        self._secrets = secrets
        self._stack = stack

    async def mount(self, options: Mapping[str, str], target: str) -> None:
        """Put the files of one `--mount` at `target`, an absolute path that may be empty."""
        kind = options["type"]
        if kind == "secret":
            await self._mount_secret(options, target)
        elif kind == "ssh" and not _is_required(options):
            # Like Docker without an SSH agent, skip the optional mount.
            return
        elif kind not in ("bind", "cache", "tmpfs"):
            raise self._step.error(f"--mount=type={kind} is not supported")
        elif target in ("", "/"):
            raise self._step.error(f"--mount=type={kind} needs a target below /")
        elif kind == "cache":
            await self._mount_cache(options, target)
        else:
            await self._move_aside(target)
            if kind == "tmpfs":
                await self._files.make_directories(target, Owner(mode="1777"))
            else:
                source = options.get("source") or "."
                other = options.get("from", "")
                await self._files.copy_to(
                    self._step, [source], target, Owner(), other, is_owned=False
                )
            self._stack.push_async_callback(
                self._files.sandbox.files.remove, target, recursive=True
            )

    async def _mount_secret(self, options: Mapping[str, str], target: str) -> None:
        name = options["id"]
        if name not in self._secrets:
            if _is_required(options):
                raise self._step.error(
                    f"the secret {name} is missing: use --secret id={name},src=FILE"
                )
            return
        if options.get("env"):
            self._environment[options["env"]] = decode_text(self._secrets[name], f"secret {name}")
            if not target:
                return
        await self._move_aside(target)
        secret = Source("", self._secrets[name])
        await self._files.send_source(secret, target, _owner(options, "400"))
        self._stack.push_async_callback(self._files.sandbox.files.remove, target)

    async def _mount_cache(self, options: Mapping[str, str], target: str) -> None:
        """Put the files of a cache at a path. Between commands, they are stored elsewhere."""
        await self._move_aside(target)
        key = sha256(cache_id(options, target).encode()).hexdigest()
        storage_path = f"{HIDDEN}/cache-{key[:32]}"
        sandbox = self._files.sandbox
        if await sandbox.files.exists(storage_path):
            await sandbox.files.move(storage_path, target)
        else:
            await self._files.make_directories(target, _owner(options, "755"))
            await self.fill_cache(options, target)
        self._stack.push_async_callback(self._move, target, storage_path)

    async def fill_cache(self, options: Mapping[str, str], target: str) -> None:
        """Give a new cache its owner, and the files of `from`."""
        if not options.keys().isdisjoint(("uid", "gid", "mode")):
            parent, name = posixpath.split(target)
            owner = _owner(options, "755")
            await self._files.upload(parent, lambda: pack_directories(name, owner))
        if options.get("from"):
            source = options.get("source") or "/"
            await self._files.copy_to(
                self._step, [source], target, Owner(), options["from"], is_owned=False
            )

    async def _move_aside(self, target: str) -> None:
        """Move the existing file or directory at a path aside until the command has ended."""
        await self._files.make_directories(HIDDEN, _HIDDEN_OWNER)
        if await self._files.sandbox.files.exists(target):
            aside = f"{HIDDEN}/{uuid.uuid4().hex}"
            await self._move(target, aside)
            self._stack.push_async_callback(self._move, aside, target)
        else:
            await self._files.make_directories(posixpath.dirname(target), Owner())

    async def _move(self, source: str, target: str) -> None:
        sandbox = self._files.sandbox
        try:
            await sandbox.files.move(source, target)
        except PrismError as error:
            if error.reason != "FILE_EXDEV":
                raise
            # On a rootless node, a directory of the image cannot be renamed, so `mv` copies it.
            result = await sandbox.exec(["mv", source, target], cwd="/", user="0")
            if result.exit_code:
                raise ClientError(
                    f"--mount: {target} cannot be replaced: {result.stderr}"
                ) from None


def _is_required(options: Mapping[str, str]) -> bool:
    return options.get("required", "false").lower() in _TRUE


def _owner(options: Mapping[str, str], mode: str) -> Owner:
    return Owner(
        parse_integer(options.get("uid", "0")),
        parse_integer(options.get("gid", "0")),
        options.get("mode", mode),
    )
