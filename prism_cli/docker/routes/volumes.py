"""Routes for volumes. Named volumes belong to the cluster's project, and outlive the engine."""

import re
from contextlib import suppress
from typing import Any, Final

from prism.volume.v1 import volume_pb2 as pb

from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import Call, DockerError, refuse
from prism_cli.docker.settings import check_volume_name
from prism_cli.docker.values import NAME, Fields, Filters, format_time, new_id
from prism_client.aio.operations.volumes import (
    create_volume,
    delete_volume,
    get_volume,
    list_volumes,
)
from prism_client.containers.volumes import volume_name
from prism_contract.errors import NotFoundError, WrongStateError
from prism_contract.image_names import is_cache_volume

#: Docker gives this label to volumes that were created without a name.
_ANONYMOUS: Final = "com.docker.volume.anonymous"


def _anonymous(engine: Engine, name: str) -> pb.Volume:
    volume = pb.Volume(name=name)
    volume.create_time.FromNanoseconds(engine.anonymous[name].create_ns)
    return volume


async def _get(engine: Engine, name: str) -> pb.Volume:
    if name in engine.anonymous:
        return _anonymous(engine, name)
    try:
        if not NAME.fullmatch(name):
            raise NotFoundError(name)
        volume = await get_volume(engine.connection, volume_name(name))
    except NotFoundError:
        raise DockerError(404, f"get {name}: no such volume") from None
    if name != volume.name:
        engine.volumes.setdefault(volume.name, (name, {}))
    return volume


async def ensure_volume(engine: Engine, name: str, labels: dict[str, str]) -> pb.Volume:
    """Return a volume. If there is none with this name, create it with these labels."""
    try:
        return await _get(engine, name)
    except DockerError:
        await create_volume(engine.connection, check_volume_name(name))
    engine.volumes[volume_name(name)] = name, labels
    engine.events.add("volume", "create", name, {"driver": "local"})
    volume = await _get(engine, name)
    engine.created.add(volume.id)
    return volume


def _describe(engine: Engine, volume: pb.Volume) -> dict[str, Any]:
    name, labels = engine.volumes.get(volume.name, (volume.name, {}))
    if name in engine.anonymous:
        labels = {_ANONYMOUS: ""}
    return {
        "Name": name,
        "Driver": "local",
        "Mountpoint": "",
        "CreatedAt": format_time(volume.create_time.ToNanoseconds()),
        "Labels": labels or None,
        "Options": None,
        "Scope": "local",
    }


def _users(engine: Engine, volume: pb.Volume) -> list[str]:
    """Return the ids of this engine's containers that mount a volume."""
    if volume.name in engine.anonymous:
        return sorted(engine.anonymous[volume.name].users)
    return [
        container.id
        for container in engine.containers.values()
        if any(each.name == volume.name for each in container.settings.spec.volumes)
    ]


async def _delete(engine: Engine, volume: pb.Volume) -> str:
    await delete_volume(engine.connection, volume.name)
    name, _ = engine.volumes.pop(volume.name, (volume.name, {}))
    engine.events.add("volume", "destroy", name, {"driver": "local"})
    return name


@route("POST", "/volumes/create")
async def create(engine: Engine, call: Call) -> None:
    """Create a volume, or return the one with this name."""
    body = Fields(await call.json())
    name = body.get("Name", "")
    labels = body.labels()
    if body.get("Driver", "") not in ("", "local"):
        raise DockerError(404, f"plugin {body.get('Driver', '')!r} not found: Prism has only local")
    for field in body.unread():
        raise refuse(f"{field} of a volume", "volumes are on the nodes of the cluster")
    volume = await ensure_volume(
        engine, name or new_id(), labels if name else labels | {_ANONYMOUS: ""}
    )
    call.respond(201, _describe(engine, volume))


@route("GET", "/volumes")
async def list_all(engine: Engine, call: Call) -> Any:
    """Return the volumes."""
    filters = Filters(call, ("dangling", "driver", "label", "name"))
    volumes = []
    named = await list_volumes(engine.connection)
    for volume in (*named, *(_anonymous(engine, name) for name in engine.anonymous)):
        each = _describe(engine, volume)
        if (
            not is_cache_volume(volume.name)
            and filters.allow_labels(each["Labels"] or {})
            and filters.allow("name", lambda it, name=each["Name"]: re.search(it, name))  # type: ignore[misc]
            and filters.allow_one_of("driver", "local")
            and filters.allow_truth("dangling", not (_users(engine, volume) or volume.sandboxes))
        ):
            volumes.append(each)
    return {"Volumes": volumes, "Warnings": None}


@route("POST", "/volumes/prune")
async def prune(engine: Engine, call: Call) -> Any:
    """Remove the unused volumes that this engine has created. Other users may need the rest."""
    filters = Filters(call, ("all", "label", "label!"))
    removed = []
    size_bytes = 0
    takes_all = call.version < (1, 42) or not filters.allow_truth("all", False)
    for volume in await list_volumes(engine.connection):
        labels = engine.volumes.get(volume.name, ("", {}))[1]
        matches_filters = (takes_all or _ANONYMOUS in labels) and filters.allow_labels(labels)
        if matches_filters and volume.id in engine.created and not _users(engine, volume):
            with suppress(WrongStateError):  # another sandbox uses it
                removed.append(await _delete(engine, volume))
                size_bytes += volume.used_bytes
    return {"VolumesDeleted": removed, "SpaceReclaimed": size_bytes}


@route("GET", "/volumes/{}")
async def inspect(engine: Engine, _: Call, name: str) -> Any:
    """Return a volume."""
    return _describe(engine, await _get(engine, name))


@route("DELETE", "/volumes/{}")
async def remove(engine: Engine, call: Call, name: str) -> None:
    """Remove a volume with its files."""
    try:
        volume = await _get(engine, name)
    except DockerError:
        if call.flag("force"):
            return
        raise
    if users := _users(engine, volume):
        raise DockerError(409, f"remove {name}: volume is in use - [{', '.join(users)}]")
    await _delete(engine, volume)
