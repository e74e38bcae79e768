"""Routes that create, list, start, stop and remove containers."""

import asyncio
import re
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.container import Container
from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import Call, DockerError, refuse
from prism_cli.docker.images import configuration_of, is_id_of
from prism_cli.docker.routes import views
from prism_cli.docker.routes.volumes import ensure_volume
from prism_cli.docker.settings import (
    ContainerSettings,
    check_unread,
    read_limits,
    read_restart_policy,
)
from prism_cli.docker.values import NAME, Fields, Filters, allows_platform, parse_signal
from prism_client.aio.operations import commands, sandboxes
from prism_client.aio.sandbox import reference_of
from prism_contract.errors import PrismError
from prism_contract.image_names import short_name
from prism_contract.limits import MIB
from prism_contract.numerals import parse_integer

_FILTERS: Final = (
    *("ancestor", "before", "exited", "health", "id", "label", "name", "network", "since"),
    *("expose", "is-task", "publish", "status", "volume"),
)
_STATES: Final = ("created", "dead", "exited", "paused", "removing", "restarting", "running")
#: The interval between two samples of `docker stats`, as in Docker.
_STATS_INTERVAL_S: Final = 1.0
#: Time limit of the command that lists the processes for `docker top`.
_TOP_TIMEOUT_S: Final = 30.0
#: Lists the processes with the shell and `tr`, since many images have no `ps`.
_TOP: Final = r"""for p in /proc/[0-9]*; do
  [ "${p#/proc/}" != $$ ] && [ "$p" != /proc/1 ] && read -r s <"$p/stat" || continue
  set -- ${s##*) }; echo "${p#/proc/} $2 $(tr '\0\n' '  ' <"$p/cmdline")"
done 2>/dev/null"""


def _check_name(engine: Engine, name: str) -> None:
    if not NAME.fullmatch(name):
        raise DockerError(400, f"Invalid container name ({name}), only {NAME.pattern} are allowed")
    if other := engine.names.get(name):
        raise DockerError(
            409,
            f'Conflict. The container name "/{name}" is already in use by container "{other.id}". '
            "You have to remove (or rename) that container to be able to reuse that name.",
        )


@route("POST", "/containers/create")
async def create(engine: Engine, call: Call) -> None:
    """Check the settings of a new container. Its sandbox is created when it is needed."""
    body = Fields(await call.json())
    name = call.text("name").removeprefix("/")
    reference, image = await engine.images.find(body.get("Image", ""))
    configuration = configuration_of(image)
    if not allows_platform(call, architecture := configuration.get("architecture", "")):
        raise DockerError(
            404,
            f"image with reference {body.get('Image', '')} was found but does not match the "
            f"specified platform: wanted {call.text('platform')}, actual: linux/{architecture}",
        )
    settings = ContainerSettings(body, configuration.get("config") or {})
    for mounted in (each for each in settings.spec.mounts if each.image):
        mounted.image, _ = await engine.images.find(mounted.image)  # it can be an id
    writable_sources = {
        it.source for it in settings.mounts if it.kind == "bind" and not it.is_read_only
    }
    for other in engine.containers.values() if writable_sources else ():
        for source in writable_sources & {
            it.source for it in other.settings.mounts if other.is_running
        }:
            settings.warnings.append(
                f"Prism gives each container its own copy of {source}; to share files while "
                "containers run, use a named volume"
            )
    container = Container(
        engine.context, name, settings, (reference, image.digest, image.size_bytes)
    )
    _check_name(engine, container.name)
    for network, aliases in settings.networks.items():
        container.join(engine.networks.find(network), aliases)
    for mount in settings.mounts:
        if mount.kind == "volume" and not mount.is_anonymous:
            await ensure_volume(engine, mount.source, mount.labels)
    _check_name(engine, container.name)  # another request may have taken it meanwhile
    engine.add(container)
    container.emit_event("create")
    for warning in settings.warnings:
        engine.warn(warning)
    call.respond(201, {"Id": container.id, "Warnings": settings.warnings})


@route("GET", "/containers/json")
async def list_containers(engine: Engine, call: Call) -> Any:
    """Return the containers, the newest first."""
    filters = Filters(call, _FILTERS)
    limit = call.number("limit", 0)
    takes_all = call.flag("all") or limit > 0 or filters.values("status")
    for status in set(filters.values("status")).difference(_STATES):
        raise DockerError(400, f"invalid filter 'status={status}'")
    containers = [
        each
        for each in reversed(engine.containers.values())
        if (takes_all or each.is_running) and _matches(engine, each, filters)
    ]
    return [
        views.summary(it) | await _sizes(call, it) for it in containers[: max(limit, 0) or None]
    ]


async def _sizes(call: Call, container: Container) -> dict[str, int]:
    """Return the sizes of a container's files, if the client asks for them."""
    if not call.flag("size"):
        return {}
    if container.box and container.is_running:
        await container.box.measure()
    own_bytes = container.box.disk_bytes if container.box else 0
    return {"SizeRw": own_bytes, "SizeRootFs": own_bytes + container.image_bytes}


def _has_port(container: Container, field: str, text: str) -> bool:
    """Return whether a container has a port in a range such as 80 or 70-80/tcp."""
    match = re.fullmatch(r"([0-9]{1,5})(?:-([0-9]{1,5}))?(?:/(\w+))?", text)
    if match is None:
        raise DockerError(400, f"invalid port specification: {text!r}")
    numbers = range(parse_integer(match[1]), parse_integer(match[2] or match[1]) + 1)
    kind = match[3] or "tcp"
    return any(
        it.get(field, -1) in numbers and it["Type"] == kind for it in views.ports_of(container)
    )


def _matches(engine: Engine, container: Container, filters: Filters) -> bool:
    settings = container.settings
    created_ns = container.create_ns
    image = settings.config["Image"]
    has_exited = container.status == "exited"
    return (
        filters.allow_labels(settings.config["Labels"])
        and filters.allow("id", container.id.startswith)
        and filters.allow(
            "name", lambda it: re.search(it, container.name) or re.search(it, f"/{container.name}")
        )
        and filters.allow_one_of("status", container.status)
        and filters.allow_one_of("health", container.health.status if container.health else "none")
        and filters.allow_one_of("exited", str(container.exit_code) if has_exited else "")
        and filters.allow(
            "ancestor",
            lambda it: short_name(it) == short_name(image) or is_id_of(it, container.image_id),
        )
        and filters.allow_one_of(
            "network", *(key for it in container.networks for key in (it.name, it.id))
        )
        and filters.allow_one_of(
            "volume", *(key for it in settings.mounts for key in (it.source, it.target))
        )
        and filters.allow_truth("is-task", False)
        and filters.allow("expose", lambda it: _has_port(container, "PrivatePort", it))
        and filters.allow("publish", lambda it: _has_port(container, "PublicPort", it))
        and filters.allow("before", lambda it: created_ns < engine.container(it).create_ns)
        and filters.allow("since", lambda it: created_ns > engine.container(it).create_ns)
    )


@route("POST", "/containers/prune")
async def prune(engine: Engine, call: Call) -> Any:
    """Remove the containers that do not run."""
    filters = Filters(call, ("label", "label!", "until"))
    removed = []
    size_bytes = 0
    for each in list(engine.containers.values()):
        has_labels = filters.allow_labels(each.settings.config["Labels"])
        is_stopped = not each.is_running and not each.is_starting
        if is_stopped and has_labels and filters.allow_until(each.create_ns):
            try:
                await each.remove(force=False)
            except PrismError as error:
                engine.warn(f"cannot prune the container {each.name}: {error.message}")
                continue
            size_bytes += each.box.disk_bytes if each.box else 0
            removed.append(each.id)
    return {"ContainersDeleted": removed or None, "SpaceReclaimed": size_bytes}


@route("GET", "/containers/{}/json")
async def inspect(engine: Engine, call: Call, name: str) -> Any:
    """Return the details of a container."""
    container = engine.container(name)
    execs = [key for key in container.execs if engine.execs[key].exit_code is None]
    return views.inspect(container, execs) | await _sizes(call, container)


@route("POST", "/containers/{}/start")
async def start(engine: Engine, call: Call, name: str) -> None:
    """Start a container."""
    if call.text("checkpoint"):
        raise refuse("checkpoints", "use `prismctl snapshot`")
    await engine.container(name).start()


def _read_stop(container: Container, call: Call) -> tuple[float, int]:
    settings = container.settings
    signal = parse_signal(call.text("signal")) if call.text("signal") else settings.stop_signal
    return call.number("t", settings.stop_timeout_s), signal


@route("POST", "/containers/{}/stop")
async def stop(engine: Engine, call: Call, name: str) -> None:
    """Stop a container."""
    container = engine.container(name)
    if not container.is_running:
        raise DockerError(304, "container already stopped")
    await container.stop(*_read_stop(container, call))


@route("POST", "/containers/{}/restart")
async def restart(engine: Engine, call: Call, name: str) -> None:
    """Stop a container, and start it again."""
    container = engine.container(name)
    await container.restart(*_read_stop(container, call))


@route("POST", "/containers/{}/kill")
async def kill(engine: Engine, call: Call, name: str) -> None:
    """Send a signal to the command of a container."""
    await engine.container(name).kill(parse_signal(call.text("signal") or "KILL"))


@route("POST", "/containers/{}/(pause|unpause)")
async def pause(engine: Engine, _: Call, name: str, verb: str) -> None:
    """Pause or resume a container."""
    await engine.container(name).set_paused(verb == "pause")


@route("POST", "/containers/{}/rename")
async def rename(engine: Engine, call: Call, name: str) -> None:
    """Rename a container. On its network, it keeps the name that it had at its first start."""
    container = engine.container(name)
    new = call.text("name").removeprefix("/")
    _check_name(engine, new)
    old = container.name
    container.name = new
    engine.names[new] = engine.names.pop(old)
    container.emit_event("rename", oldName=f"/{old}")


@route("POST", "/containers/{}/update")
async def update(engine: Engine, call: Call, name: str) -> Any:
    """Change the limits or the restart policy of a container."""
    container = engine.container(name)
    body = Fields(await call.json())
    settings = container.settings
    limits = read_limits(body)
    policy = read_restart_policy(body)
    warnings = check_unread(body)
    if settings.is_auto_removed and policy.name != "no":
        raise DockerError(409, "Restart policy cannot be updated because AutoRemove is enabled")
    if container.box is None and container.is_starting and limits.ByteSize():
        raise DockerError(409, f"container {container.id} is starting: update it afterwards")
    if container.box is not None and limits.ByteSize():
        await sandboxes.update(container.box.reference, pb.UpdateSandboxRequest(limits=limits))
    settings.spec.limits.MergeFrom(limits)
    if body.part("RestartPolicy").get("Name", ""):
        settings.restart_policy = policy
    settings.host_config |= {key: value for key, value in body.raw.items() if value}
    container.emit_event("update")
    return {"Warnings": warnings or None}


@route("POST", "/containers/{}/wait")
async def wait(engine: Engine, call: Call, name: str) -> None:
    """Wait for a container to exit. The response headers confirm that the wait has begun."""
    container = engine.container(name)
    runs = container.runs
    conditions = {
        "not-running": lambda: not container.is_running or container.runs > runs,
        "next-exit": lambda: container.runs > runs,
        "removed": lambda: False,
    }
    condition = conditions.get(call.text("condition") or "not-running")
    if condition is None:
        raise DockerError(400, f"invalid condition: {call.text('condition')!r}")
    call.begin()
    await call.cancel_on_disconnect(container.wait_for(condition))
    error = {"Message": container.start_error} if container.start_error else None
    await call.write_json({"StatusCode": container.exit_code, "Error": error})


@route("DELETE", "/containers/{}")
async def remove(engine: Engine, call: Call, name: str) -> None:
    """Remove a container."""
    if call.flag("link"):
        raise refuse("links between containers", "there is none to remove")
    await engine.container(name).remove(force=call.flag("force"))


@route("GET", "/containers/{}/top")
async def top(engine: Engine, call: Call, name: str) -> Any:
    """Return the processes of a container, with their PIDs inside the container."""
    if call.text("ps_args") not in ("", "-ef"):
        raise refuse("options of top", "run ps with `docker exec`")
    result = await commands.run(
        reference_of(engine.container(name).running_box().handle),
        _TOP,
        user="0",
        timeout=_TOP_TIMEOUT_S,
        output_limit=MIB,
        helper=True,
    )
    if result.exit_code and not result.stdout:
        raise DockerError(500, f"cannot list the processes with the image's shell: {result.stderr}")
    rows = [line.strip().split(" ", 2) for line in result.stdout.split("\n")]
    return {"Titles": ["PID", "PPID", "CMD"], "Processes": [it for it in rows if len(it) > 2]}


@route("GET", "/containers/{}/stats")
async def stats(engine: Engine, call: Call, name: str) -> None:
    """Send the resource usage of a container, either once or every second."""
    container = engine.container(name)

    async def measure(before: dict[str, Any]) -> dict[str, Any]:
        sandbox = pb.Sandbox()
        if container.box is not None and container.is_running:
            sandbox = await sandboxes.get(container.box.reference, with_usage=True)
        return views.stats(container, sandbox.usage, before)

    async def send_all(latest: dict[str, Any]) -> None:
        call.begin()
        while container.status != "removed":
            await call.write_json(latest)
            await asyncio.sleep(_STATS_INTERVAL_S)
            latest = await measure(latest)

    first = await measure({})
    if call.flag("stream", default=True):
        await call.cancel_on_disconnect(send_all(first))
        return
    if container.is_running and not call.flag("one-shot"):
        await asyncio.sleep(_STATS_INTERVAL_S)  # the load is the difference of two measurements
        first = await measure(first)
    call.respond(200, first)
