"""Routes for networks."""

import re
from typing import Any, Final

from prism_cli.docker.engine import Engine, route
from prism_cli.docker.http import Call, DockerError, refuse
from prism_cli.docker.networks import Network
from prism_cli.docker.settings import read_aliases
from prism_cli.docker.values import Fields, Filters, format_time

#: Options of a network that can change neither a result nor a protection, and default values.
_HARMLESS_OPTIONS: Final = re.compile(
    r"com\.docker\.network\.(driver\.mtu=.*|bridge\.(name=.*|enable_(icc|ip_masquerade)=true))"
)


def _members(engine: Engine, network: Network) -> dict[str, Any]:
    """Return the containers that run or start on a network."""
    addresses = dict.fromkeys(("EndpointID", "MacAddress", "IPv4Address", "IPv6Address"), "")
    return {
        each.id: {"Name": each.name, **addresses}
        for each in engine.containers.values()
        if network in each.networks and (each.is_running or each.is_starting)
    }


def _describe(engine: Engine, network: Network) -> dict[str, Any]:
    return {
        "Name": network.name,
        "Id": network.id,
        "Created": format_time(network.create_ns),
        "Scope": "local",
        "Driver": network.driver,
        "EnableIPv6": False,
        "IPAM": {"Driver": "default", "Options": None, "Config": []},
        "Internal": network.is_internal,
        "Attachable": network.is_attachable,
        "Ingress": False,
        "ConfigFrom": {"Network": ""},
        "ConfigOnly": False,
        "Containers": _members(engine, network),
        "Options": network.options,
        "Labels": network.labels,
    }


def _emit_event(engine: Engine, network: Network, action: str, **attributes: str) -> None:
    common = {"name": network.name, "type": network.driver}
    engine.events.add("network", action, network.id, common | attributes)


@route("POST", "/networks/create")
async def create(engine: Engine, call: Call) -> None:
    """Create a network."""
    body = Fields(await call.json())
    if not body.get("Name", ""):
        raise DockerError(400, "invalid name: a network needs one")
    if (name := body.get("Name", "")) in ("default", "host"):
        raise DockerError(403, f"{name} is a pre-defined network and cannot be created")
    if body.get("Driver", "") not in ("", "bridge", "default"):
        raise refuse(f"the driver {body.get('Driver', '')!r}", "all networks are like bridge")
    network = Network(
        name,
        is_internal=body.get("Internal", False),
        labels=body.labels(),
        options=body.part("Options").raw,
        is_attachable=body.get("Attachable", False),
    )
    _check_settings(body)
    engine.networks.add(network)
    _emit_event(engine, network, "create")
    call.respond(201, {"Id": network.id, "Warning": ""})


def _check_settings(body: Fields) -> None:
    """Refuse the settings of a new network that were not read, unless they change nothing."""
    addresses = body.part("IPAM")
    is_default = addresses.get("Driver", "") in ("", "default") and not any(addresses.unread())
    if addresses.parts("Config") or not is_default or not body.get("EnableIPv4", True):
        raise refuse("choosing the addresses of a network", "containers reach each other by name")
    for name, value in body.part("Options").raw.items():
        if not _HARMLESS_OPTIONS.fullmatch(f"{name}={value}"):
            raise refuse(f"the option {name} of a network", "all networks are like bridge")
    body.get("CheckDuplicate", False)  # as in Docker, names are always unique
    for field in body.unread():
        if (field.lower(), body.raw[field]) != ("scope", "local"):
            raise refuse(f"{field} of a network", "all networks are like bridge")


@route("GET", "/networks")
async def list_all(engine: Engine, call: Call) -> Any:
    """Return the networks."""
    filters = Filters(call, ("dangling", "driver", "id", "label", "name", "scope", "type"))

    def matches(network: Network) -> bool:
        return (
            filters.allow_labels(network.labels)
            and filters.allow("name", lambda it: re.search(it, network.name))
            and filters.allow("id", network.id.startswith)
            and filters.allow_one_of("driver", network.driver)
            and filters.allow_one_of("scope", "local")
            and filters.allow_one_of("type", "custom" if network.private else "builtin")
            and filters.allow_truth("dangling", _is_unused(engine, network))
        )

    return [_describe(engine, each) for each in engine.networks.by_id.values() if matches(each)]


def _is_unused(engine: Engine, network: Network) -> bool:
    return bool(network.private) and not _members(engine, network)


@route("POST", "/networks/prune")
async def prune(engine: Engine, call: Call) -> Any:
    """Remove the networks on which no container runs."""
    filters = Filters(call, ("label", "label!", "until"))
    removed = []
    for network in list(engine.networks.by_id.values()):
        matches_filters = filters.allow_labels(network.labels) and filters.allow_until(
            network.create_ns
        )
        if matches_filters and _is_unused(engine, network):
            await remove(engine, call, network.id)
            removed.append(network.name)
    return {"NetworksDeleted": removed or None}


@route("GET", "/networks/{}")
async def inspect(engine: Engine, call: Call, name: str) -> Any:
    """Return a network."""
    if call.text("scope") not in ("", "local"):
        raise DockerError(404, f"network {name} not found")
    return _describe(engine, engine.networks.find(name))


@route("DELETE", "/networks/{}")
async def remove(engine: Engine, _: Call, name: str) -> None:
    """Remove a network."""
    network = engine.networks.find(name)
    if not network.private:
        raise DockerError(403, f"{network.name} is a pre-defined network and cannot be removed")
    if _members(engine, network):
        why = f"network {network.name} id {network.id} has active endpoints"
        raise DockerError(403, f"error while removing network: {why}")
    del engine.networks.by_id[network.id]
    _emit_event(engine, network, "destroy")


@route("POST", "/networks/{}/connect")
async def connect(engine: Engine, call: Call, name: str) -> None:
    """Put a container on a network, before its first start."""
    body = Fields(await call.json())
    network = engine.networks.find(name)
    container = engine.container(body.get("Container", ""))
    container.join(network, read_aliases(body.part("EndpointConfig")))
    call.respond(200)


@route("POST", "/networks/{}/disconnect")
async def disconnect(engine: Engine, call: Call, name: str) -> None:
    """Take a container off a network, before its first start."""
    body = Fields(await call.json())
    network = engine.networks.find(name)
    container = engine.container(body.get("Container", ""))
    if network not in container.networks:
        raise DockerError(403, f"container {container.id} is not connected to network {name}")
    if container.box is not None or container.is_starting:
        why = "a sandbox keeps the network that it had at its first start"
        raise refuse("disconnecting a container that has started", why)
    del container.networks[network]
    _emit_event(engine, network, "disconnect", container=container.id)
    call.respond(200)
