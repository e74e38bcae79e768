"""The commands `prismctl info` and `prismctl backup`."""

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from tempfile import NamedTemporaryFile
from typing import IO, Annotated

import typer
from prism.cluster.v1 import cluster_pb2

from prism_cli.calls import call
from prism_cli.cluster.views import facts
from prism_cli.command import command
from prism_cli.settings import Settings
from prism_cli.terminal.errors import CliError
from prism_cli.terminal.output import write_facts
from prism_client.sync.client import Client


@command("info", examples=["prismctl info", "prismctl info -o json"])
def info(settings: Settings) -> None:
    """Show the state of the cluster: warnings, leader, control nodes, nodes and sandboxes.

    This also works if the cluster has no leader.
    """
    request = cluster_pb2.GetClusterRequest()
    cluster = call(settings, lambda stubs: stubs.cluster.GetCluster, request)
    write_facts(settings.format, cluster, cluster.id, facts(cluster))


@command("backup", examples=["prismctl backup prism.backup"])
def backup(
    settings: Settings,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File to write.")],
) -> None:
    """Write a backup of the cluster's state to a file, which `prismd restore` can read.

    The backup contains the settings of all sandboxes, but not their files. Environment
    variables are included and may contain secrets, so only you can read the file. An existing
    file is replaced only if the backup succeeds.
    """
    size = 0
    with Client(settings.client_config()) as client, write_atomically(file) as output:
        request = cluster_pb2.BackupRequest()
        for part in client.stream(lambda stubs: stubs.cluster.Backup, request):
            size += output.write(part.data)
    typer.echo(f"{file}: {size} bytes", err=True)


@contextmanager
def write_atomically(file: Path) -> Iterator[IO[bytes]]:
    """Yield a temporary file that replaces `file` if the block succeeds.

    Only the owner can read it. Its name is unique, so concurrent backups do not mix.

    Raises:
        CliError: The file cannot be written.
    """
    try:
        if file.exists() and not file.is_file():
            raise CliError(f"FILE: {file}: is not a regular file")
        with NamedTemporaryFile(
            dir=file.parent, prefix=f"{file.name}.", suffix=".partial", delete=False
        ) as output:
            try:
                yield output
                output.flush()
                os.replace(output.name, file)
            except BaseException:
                os.unlink(output.name)
                raise
    except OSError as error:
        raise CliError(f"FILE: {file}: {error.strerror}") from None
