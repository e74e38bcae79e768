"""The commands `prismctl info` and `prismctl backup`."""

from pathlib import Path
from typing import Annotated

import typer
from prism.cluster.v1 import cluster_pb2

from prism_cli.cluster.views import info_rows
from prism_cli.command import command
from prism_cli.files import errors_of
from prism_cli.option_kinds import time_option
from prism_cli.settings import Settings
from prism_cli.terminal.output import write_details, write_live_details, write_unless_table
from prism_cli.terminal.quantities import format_bytes, format_duration
from prism_cli.watching import Every, Watch, repeat
from prism_client.aio.operations.cluster import get_cluster, read_backup
from prism_client.atomic_files import write_atomically
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate
from prism_contract.errors import WrongStateError


@command("info", examples=["prismctl info", "prismctl info --watch", "prismctl info -o json"])
def info(settings: Settings, watch: Watch = False, every: Every = None) -> None:
    """Show the state of the cluster: warnings, leader, control nodes, nodes and sandboxes.

    It says whether the work is protected, what commands wait for, when a disk is full, and whether
    requests are batched. This also works if the cluster has no leader.
    """
    if watch:
        rounds = repeat(settings, lambda client: [_get_cluster(client)], every)
        write_live_details(settings.format, rounds, info_rows, lambda cluster: str(cluster.id))
        return
    with Client(settings.client_config()) as client:
        cluster = _get_cluster(client)
    write_details(settings.format, cluster, cluster.id, info_rows(cluster))


def _get_cluster(client: Client) -> cluster_pb2.Cluster:
    return client.run(get_cluster, with_findings=True)


@command("backup", examples=["prismctl backup prism.backup"])
def backup(
    settings: Settings,
    file: Annotated[Path, typer.Argument(metavar="FILE", help="File to write.")],
    keep: Annotated[
        float | None,
        time_option(
            "--keep",
            "How long the object store keeps the data that this backup needs, even if it is "
            "removed or replaced.  [default: 3d]",
            may_be_zero=True,
        ),
    ] = None,
) -> None:
    """Write a backup of the cluster's state to a file, which `prismd restore` can read.

    The backup contains the settings of all sandboxes, and the list of snapshots, saved images and
    volumes, but none of their files. Environment variables are included and may contain secrets,
    so only you can read the file. An existing file is replaced only if the backup succeeds.
    """
    size = 0
    contents = cluster_pb2.BackupContents()
    with (
        Client(settings.client_config()) as client,
        errors_of(file, "FILE"),
        write_atomically(file) as output,
    ):
        for part in iterate(read_backup(client.connection, keep)):
            size += output.write(part.data)
            contents.MergeFrom(part.contents)
        if keep and not contents.HasField("keep"):
            raise WrongStateError("--keep: needs all control nodes to be upgraded")
    typer.echo(f"{file}: {size} bytes", err=True)
    if contents.snapshots or contents.images or contents.volumes:
        typer.echo(
            f"It lists snapshots: {contents.snapshots}, saved images: {contents.images} (together "
            f"{format_bytes(contents.data_bytes)}, {contents.in_danger} with too few copies), "
            f"volumes: {contents.volumes}. Their data is not in this file. The object store has "
            f"{contents.in_object_store} of the snapshots and images; the rest is only on nodes.",
            err=True,
        )
    if contents.HasField("keep"):
        duration = format_duration(contents.keep.ToMilliseconds() / 1000)
        typer.echo(f"What it needs from an object store is kept for {duration}.", err=True)
    write_unless_table(settings.format, {"file": str(file), "size_bytes": size}, str(file))
