"""`prismctl create --compose`."""

import sys
from collections.abc import Sequence
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.settings import Settings
from prism_cli.terminal.errors import print_build_output, print_message
from prism_cli.terminal.output import write_each
from prism_client.aio.composing.start import start_project
from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_client.aio.options import SandboxOptions
from prism_client.aio.sandbox import reference_of
from prism_client.compose.copies import refuse_writable_binds
from prism_client.compose.model import Project
from prism_client.compose.reader import read_project
from prism_client.sync.client import Client


def create_services(
    settings: Settings,
    file: Path,
    profiles: Sequence[str],
    name: str,
    options: SandboxOptions,
) -> None:
    """Create the services of a compose file, and write the names of their sandboxes.

    `file` can also be its directory. Without a `name`, the project has the name in the file.
    """
    project = read_project(file, name=name, profiles=profiles)
    refuse_writable_binds(project, "prismctl ends while the services run")
    for warning in project.warnings:
        print_message(f"warning: {warning}")
    with Client(settings.client_config()) as client:
        created = client.run(_start, project, options)
        names = list(map(client.connection.name_of, created))
    write_each(settings.format, created, names)
    sys.stdout.flush()
    for service, sandbox in zip(project.services, names, strict=True):
        for port in service.ports:
            print_message(f"to reach {service.name}: prismctl sandbox forward {sandbox} {port}")


async def _start(
    connection: Connection, project: Project, options: SandboxOptions
) -> list[pb.Sandbox]:
    started = await start_project(connection, project, options, print_build_output)
    records = []
    for sandbox in started.values():
        record = await sandboxes.get(reference_of(sandbox))
        record.region = record.region or sandbox.region
        records.append(record)
    return records
