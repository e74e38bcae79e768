"""`prismctl create --compose`."""

import sys
from collections.abc import Sequence
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.settings import Settings
from prism_cli.terminal.errors import print_message
from prism_cli.terminal.output import write_each
from prism_cli.terminal.quantities import parse_pairs
from prism_client.aio.composing.start import start_project
from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.options import SandboxOptions
from prism_client.compose.copies import refuse_writable_binds
from prism_client.compose.model import Project
from prism_client.compose.reader import read_project
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run


def create_services(
    settings: Settings,
    file: Path,
    profiles: Sequence[str],
    *,
    name: str,
    label: list[str] | None,
    ttl: float | None,
    idle_timeout: float | None,
    history: float | None,
) -> None:
    """Create the services of a compose file, and write the names of their sandboxes.

    Args:
        settings: The global options of prismctl.
        file: The compose file, or its directory.
        profiles: The chosen profiles.
        name: The name of the compose project. If empty, the name in the file is used.
        label: Labels for all sandboxes, as KEY=VALUE.
        ttl: Seconds until they are removed.
        idle_timeout: Seconds without a command until they are removed.
        history: Seconds for which their histories are kept.
    """
    project = read_project(file, name=name, profiles=profiles)
    refuse_writable_binds(project, "prismctl ends while the services run")
    for warning in project.warnings:
        print_message(f"warning: {warning}")
    options: SandboxOptions = {"labels": parse_pairs(label, "--label", "team=search")}
    if ttl is not None:
        options["ttl"] = ttl
    if idle_timeout is not None:
        options["idle_timeout"] = idle_timeout
    if history is not None:
        options["history"] = history
    with Client(settings.client_config()) as client:
        created = run(_start(client.connection, project, options))
        names = list(map(client.connection.name_of, created))
    write_each(settings.format, created, names)
    sys.stdout.flush()
    for service, sandbox in zip(project.services, names, strict=True):
        for port in service.ports:
            print_message(f"to reach {service.name}: prismctl sandbox forward {sandbox} {port}")


async def _start(
    connection: Connection, project: Project, options: SandboxOptions
) -> list[pb.Sandbox]:
    started = await start_project(connection, project, options, _show)
    return [await sandboxes.get(SandboxRef(connection, each.id)) for each in started.values()]


def _show(text: str) -> None:
    sys.stderr.write(text)
    sys.stderr.flush()
