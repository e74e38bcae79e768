"""Formats containers as the responses of Docker's `inspect`, `ps` and `stats`."""

import time
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.docker.container import Container
from prism_cli.docker.routes import blanks
from prism_cli.docker.values import format_time
from prism_contract.numerals import is_integer, parse_integer

_UNITS: Final = ((86_400, "days"), (3600, "hours"), (60, "minutes"), (1, "seconds"))


def _networks(container: Container, *, with_names: bool) -> dict[str, Any]:
    """Return a container's endpoints, without addresses: this machine could not reach them."""
    endpoints = {}
    for network, aliases in container.networks.items():
        endpoints[network.name] = endpoint = blanks.ENDPOINT | {"NetworkID": network.id}
        if with_names and network.private:
            endpoint["Aliases"] = names = list(dict.fromkeys((*aliases, container.id[:12])))
            if container.start_ns:
                endpoint["DNSNames"] = list(dict.fromkeys((container.name, *names)))
    return endpoints


def ports_of(container: Container) -> list[dict[str, Any]]:
    """Return the published and the exposed ports of a container, while it runs."""
    ports = [
        {"IP": it.host, "PrivatePort": it.port, "PublicPort": it.host_port, "Type": "tcp"}
        for it in container.ports
    ]
    published = {f"{each.port}/tcp" for each in container.ports}
    for text in container.settings.config["ExposedPorts"] or ():
        port, _, kind = text.partition("/")
        if container.is_running and text not in published and is_integer(port):
            ports.append({"PrivatePort": parse_integer(port), "Type": kind or "tcp"})
    return ports


def _mounts(container: Container) -> list[dict[str, Any]]:
    return [
        {
            "Type": each.kind,
            **({"Name": each.source, "Driver": "local"} if each.kind == "volume" else {}),
            **({"Name": each.source} if each.kind == "image" else {}),
            "Source": each.source if each.kind == "bind" else "",
            "Destination": each.target,
            "Mode": "ro" if each.is_read_only else "",
            "RW": not each.is_read_only,
            "Propagation": "rprivate" if each.kind == "bind" else "",
        }
        for each in container.settings.mounts
        if each.target not in (container.settings.host_config.get("Tmpfs") or ())
    ]


def inspect(container: Container, execs: list[str]) -> dict[str, Any]:
    """Return Docker's ContainerInspectResponse. `execs` has the ids of the unfinished execs."""
    settings = container.settings
    ports: dict[str, Any] = {}
    if container.is_running:
        ports = dict.fromkeys(settings.config["ExposedPorts"] or ())
    for each in container.ports:
        binding = {"HostIp": each.host, "HostPort": str(each.host_port)}
        ports[f"{each.port}/tcp"] = [*(ports.get(f"{each.port}/tcp") or ()), binding]
    policy = settings.restart_policy
    config = blanks.CONFIG | settings.config
    config["Hostname"] = config["Hostname"] or container.id[:12]
    if not config["StopSignal"]:
        del config["StopSignal"]
    return {
        **blanks.CONTAINER,
        "Id": container.id,
        "Name": f"/{container.name}",
        "Created": format_time(container.create_ns),
        "Path": settings.argv[0],
        "Args": settings.argv[1:],
        "Image": container.image_id,
        "Platform": "linux",
        "Driver": "prism",
        "RestartCount": container.restarts,
        "ExecIDs": execs or None,
        "State": {
            "Status": container.status,
            "Running": container.is_running,
            "Paused": container.status == "paused",
            "Restarting": container.status == "restarting",
            "OOMKilled": container.is_out_of_memory,
            "Dead": False,
            # A client would mistake any other value for a process on this machine.
            "Pid": 0,
            "ExitCode": container.exit_code,
            "Error": container.error,
            "StartedAt": format_time(container.start_ns),
            "FinishedAt": format_time(container.end_ns),
            **({"Health": container.health.describe()} if container.health else {}),
        },
        "Config": config,
        "HostConfig": {
            **blanks.HOST_CONFIG,
            **settings.host_config,
            "RestartPolicy": {"Name": policy.name, "MaximumRetryCount": policy.retries},
            "LogConfig": settings.log_config,
        },
        "Mounts": _mounts(container),
        "NetworkSettings": {
            "Ports": ports,
            "Networks": _networks(container, with_names=True),
            **blanks.NETWORK_SETTINGS,
        },
    }


def summary(container: Container) -> dict[str, Any]:
    """Return Docker's ContainerSummary."""
    settings = container.settings
    return {
        "Id": container.id,
        "Names": [f"/{container.name}"],
        "Image": settings.config["Image"],
        "ImageID": container.image_id,
        "Command": " ".join(f"'{it}'" if " " in it else it for it in settings.argv),
        "Created": container.create_ns // 10**9,
        "Labels": settings.config["Labels"],
        "State": container.status,
        "Status": _status(container),
        "Ports": ports_of(container),
        "HostConfig": {"NetworkMode": settings.host_config.get("NetworkMode") or "default"},
        "NetworkSettings": {"Networks": _networks(container, with_names=False)},
        "Mounts": _mounts(container),
    }


def _status(container: Container) -> str:
    if container.status == "created":
        return "Created"
    if container.status in ("exited", "restarting"):
        return f"{container.status.title()} ({container.exit_code}) {_age(container.end_ns)} ago"
    note = container.health.status if container.health else ""
    note = (
        "Paused" if container.status == "paused" else note.replace("starting", "health: starting")
    )
    return f"Up {_age(container.start_ns)}" + (f" ({note})" if note else "")


def _age(time_ns: int) -> str:
    age_s = (time.time_ns() - time_ns) // 10**9
    ages = (f"{age_s // size} {unit}" for size, unit in _UNITS if age_s >= 2 * size)
    return next(ages, "1 second" if age_s else "Less than a second")


def stats(container: Container, usage: pb.SandboxUsage, before: dict[str, Any]) -> dict[str, Any]:
    """Return Docker's statistics, which include the CPU usage of the previous sample."""
    time_ns = usage.measure_time.ToNanoseconds()
    return {
        "id": container.id,
        "name": f"/{container.name}",
        "read": format_time(time_ns),
        "preread": before.get("read", format_time(0)),
        # Clients divide the container's CPU time by the system's CPU time. For one core, the
        # system's CPU time equals the elapsed time.
        "cpu_stats": {
            "cpu_usage": {"total_usage": usage.cpu_time.ToNanoseconds()},
            "system_cpu_usage": time_ns,
            "online_cpus": 1,
        },
        "precpu_stats": before.get("cpu_stats", {"cpu_usage": {"total_usage": 0}}),
        "memory_stats": {
            "usage": usage.memory_bytes,
            "limit": usage.limits.memory_bytes,
            "stats": {},
        },
        "pids_stats": {"current": usage.processes, "limit": usage.limits.processes_max},
        "blkio_stats": blanks.BLOCK_STATS,
        "num_procs": 0,
        "storage_stats": {},
        "networks": {},
    }
