"""Volumes that belong to one attempt of a task, and are removed with its sandboxes."""

import asyncio
import logging
import os
from collections import defaultdict
from collections.abc import Iterable
from dataclasses import replace
from pathlib import Path
from typing import Final

from prism_client import AsyncPrism, NotFoundError, PrismError
from prism_client.compose.model import ComposeError, Project, Service
from prism_client.failures import Deadline

#: How long to wait until deleted sandboxes release their volumes.
_RELEASE_TIMEOUT_S: Final = 60.0
#: Time between two checks during that wait.
_RELEASE_INTERVAL_S: Final = 0.05

_log = logging.getLogger(__name__)


def own_volumes(project: Project, prefix: str) -> tuple[Project, list[str]]:
    """Return a project whose volumes no other attempt uses, and their names.

    Volumes with `external: true` or a name of their own stay as they are: attempts share them. A
    directory that several services mount becomes a volume too, if one of them can write to it.

    The new names begin with `prefix`.

    Raises:
        ComposeError: Services need different files at one path of a directory that they share.
    """
    names: dict[str | Path, str] = {}
    services = []
    for service in project.services:
        for bind in service.writable_binds:
            _log.warning("Prism: each attempt has its own copy of %s", bind.source)
        volumes = service.options.get("volumes", {})
        for name in volumes:
            if name not in project.shared_volumes:
                names.setdefault(name, f"{prefix}-{len(names) + 1}")
        renamed = {names.get(name, name): path for name, path in volumes.items()}
        options = {**service.options, "volumes": renamed} if renamed else service.options
        services.append(replace(service, options=options))
    users = defaultdict[Path, dict[int, str]](dict)
    for number, service in enumerate(services):
        for target, source in service.directories.items():
            # A sandbox can mount a volume only once, so a writable mount takes precedence.
            if number not in users[source] or _can_write(service, target):
                users[source][number] = target
    for source, targets in users.items():
        writers = [each for each, path in targets.items() if _can_write(services[each], path)]
        if writers and len(targets) > 1:
            _check_files(source, [(services[each], path) for each, path in targets.items()])
            name = names[source] = f"{prefix}-{len(names) + 1}"
            for number, target in targets.items():
                services[number] = _share(services[number], target, name, number == writers[0])
    return replace(project, services=tuple(services)), list(names.values())


def _can_write(service: Service, target: str) -> bool:
    return f"{target}:nocopy" in service.options["mounts"]


def _check_files(source: Path, users: list[tuple[Service, str]]) -> None:
    """Check that no mounted file replaces the file of another service in a shared directory.

    Args:
        source: The directory on this machine.
        users: Each service that mounts it, with the path in its sandbox.
    """
    mounted = [
        {
            file.target.removeprefix(f"{target}/"): file.source
            for file in service.files
            if file.target.startswith(f"{target}/") and file.target not in service.directories
        }
        for service, target in users
    ]
    for name in sorted({name for files in mounted for name in files}):
        original = source / name
        exists = os.path.exists(original)
        if len({files.get(name, original) for files in mounted if exists or name in files}) > 1:
            services = ", ".join(service.name for service, _ in users)
            raise ComposeError(
                f"the services {services} share one copy of {source}, so they cannot have "
                f"different files at {name}: mount the file outside of that directory"
            )


def _share(service: Service, target: str, volume: str, provides_files: bool) -> Service:
    """Return a service that has a volume instead of its own copy of a directory."""
    modes = "nocopy" if _can_write(service, target) else "nocopy,ro"
    options = {
        **service.options,
        "mounts": [each for each in service.options["mounts"] if each.partition(":")[0] != target],
        "volumes": {**service.options.get("volumes", {}), volume: f"{target}:{modes}"},
    }
    files = tuple(each for each in service.files if provides_files or each.target != target)
    return replace(service, options=options, files=files)


async def remove_volumes(names: Iterable[str]) -> None:
    """Remove volumes as soon as their sandboxes, which are being deleted, no longer use them."""
    if not (names := list(names)):
        return
    async with AsyncPrism() as prism:
        deadline = Deadline(_RELEASE_TIMEOUT_S)
        for name in names:
            try:
                while deadline.left_s and (await prism.volumes.get(name)).sandboxes:  # noqa: ASYNC110
                    await asyncio.sleep(_RELEASE_INTERVAL_S)
                await prism.volumes.delete(name)
            except NotFoundError:
                # The volume does not exist, because its sandbox was not created.
                continue
            except PrismError as error:
                _log.warning("Prism: the volume %s was not deleted: %s", name, error)
