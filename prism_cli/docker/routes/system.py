"""The daemon itself: its version, its description, and its events."""

import asyncio
import re
import time
from collections import Counter
from contextlib import suppress
from typing import Any, Final

from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import API_VERSION, API_VERSION_MIN, Call
from prism_cli.docker.routes import blanks
from prism_cli.docker.values import Filters, format_time, time_parameter
from prism_contract import __version__

#: The Docker release that has this API version. Clients compare it with their minimum version.
_DOCKER_VERSION: Final = "25.0.0"
#: `info` names architectures as the kernel does.
_MACHINES: Final = {"amd64": "x86_64", "arm64": "aarch64"}


@route("GET HEAD", "/_ping")
async def ping(_: Engine, call: Call) -> None:
    """Answer at once. The headers say which version of the API the engine has."""
    call.respond(200, b"OK", {"Swarm": "inactive"})


@route("GET", "/version")
async def version(engine: Engine, _: Call) -> Any:
    """Return the versions."""
    details = {
        "ApiVersion": API_VERSION,
        "MinAPIVersion": API_VERSION_MIN,
        "Os": "linux",
        "Arch": await engine.architecture(),
        **dict.fromkeys(("BuildTime", "GitCommit", "GoVersion", "KernelVersion"), ""),
    }
    components = [
        {"Name": "Engine", "Version": _DOCKER_VERSION, "Details": details},
        {"Name": "Prism", "Version": __version__, "Details": {}},
    ]
    platform = {"Name": f"Prism {__version__}"}
    return {**details, "Version": _DOCKER_VERSION, "Platform": platform, "Components": components}


@route("GET", "/info")
async def info(engine: Engine, _: Call) -> Any:
    """Describe the cluster as one large machine."""
    nodes = await engine.nodes()
    architecture = await engine.architecture()
    counts = Counter(each.status for each in engine.containers.values())
    return {
        **blanks.INFO,
        "ID": engine.id,
        "Name": "prism",
        "ServerVersion": _DOCKER_VERSION,
        "OperatingSystem": f"Prism {__version__}",
        "OSType": "linux",
        "Architecture": _MACHINES.get(architecture, architecture),
        "Driver": "prism",
        "Containers": len(engine.containers),
        "ContainersRunning": counts["running"],
        "ContainersPaused": counts["paused"],
        "ContainersStopped": counts["created"] + counts["exited"] + counts["restarting"],
        "Images": len(await engine.images.all()),
        "NCPU": sum(each.capacity.cpu_millicores for each in nodes) // 1000,
        "MemTotal": sum(each.capacity.memory_bytes for each in nodes),
        **dict.fromkeys(("MemoryLimit", "CpuCfsPeriod", "CpuCfsQuota", "PidsLimit"), True),
        "IndexServerAddress": "https://index.docker.io/v1/",
        "LoggingDriver": "json-file",
        "Plugins": {
            "Volume": ["local"],
            "Network": ["bridge", "null"],
            "Log": ["json-file", "local"],
            "Authorization": None,
        },
        "Runtimes": {"runc": {}, "runsc": {}},
        "DefaultRuntime": "runc",
        "Swarm": blanks.SWARM,
        "RegistryConfig": {"IndexConfigs": {}, "InsecureRegistryCIDRs": [], "Mirrors": []},
        "SystemTime": format_time(time.time_ns()),
    }


@route("GET", "/events")
async def events(engine: Engine, call: Call) -> None:
    """Send the events from `since` to `until`."""
    kinds = ("container", "image", "network", "volume")
    filters = Filters(call, (*kinds, "type", "event", "label", "scope"))
    since_ns = time_parameter(call, "since")
    until_ns = time_parameter(call, "until")

    async def send(event: dict[str, Any]) -> None:
        actor = event["Actor"]["ID"]
        attributes = event["Actor"]["Attributes"]
        image = attributes.get("name" if event["Type"] == "image" else "image", "")
        repository = re.sub(r"(:[^/@]*)?(@.*)?$", "", image)

        def is_about(value: str) -> bool:
            return bool(actor.startswith(value) or value == attributes.get("name"))

        if (
            since_ns <= event["timeNano"] <= (until_ns or event["timeNano"])
            and filters.allow_one_of("type", event["Type"])
            and filters.allow_one_of("event", event["Action"], event["Action"].partition(":")[0])
            and filters.allow_one_of("scope", "local")
            and filters.allow_labels(attributes)
            and filters.allow_one_of("image", actor, image, repository)
            and all(filters.allow(kind, is_about) for kind in kinds if kind != "image")
        ):
            await call.write_json(event)

    async def follow(seen: int) -> None:
        remaining_s = (until_ns - time.time_ns()) / 1e9 if until_ns else None
        with suppress(TimeoutError):
            async with asyncio.timeout(remaining_s):
                async for event in engine.events.follow(seen):
                    await send(event)

    seen = engine.events.count
    past = engine.events.after(0) if since_ns or until_ns else []
    call.begin()
    for event in past:
        await send(event)
    await call.cancel_on_disconnect(follow(seen))
