"""The commands of `prismctl volume`."""

import contextlib
from typing import Annotated, Final

import typer
from prism.volume.v1 import volume_pb2 as pb

from prism_cli.calls import remove_each, run_once
from prism_cli.command import command
from prism_cli.completion import complete_volume
from prism_cli.image.copies import COPIES, describe_copies
from prism_cli.option_kinds import size_option
from prism_cli.settings import Settings
from prism_cli.terminal.errors import print_message
from prism_cli.terminal.output import (
    Column,
    format_age,
    format_time,
    write_change,
    write_list,
    write_one,
)
from prism_cli.terminal.quantities import format_bytes
from prism_client.aio.operations.volumes import (
    create_volume,
    delete_volume,
    get_volume,
    list_volumes,
)
from prism_client.sync.client import Client
from prism_contract.errors import NotFoundError


def _node(volume: pb.Volume) -> str:
    return volume.node_name or "-"


def _sandboxes(volume: pb.Volume) -> str:
    others = volume.sandbox_count - len(volume.sandboxes)
    names = ", ".join(volume.sandboxes) or "-"
    return f"{names} and {others} more" if others else names


def _used(volume: pb.Volume) -> str:
    return format_bytes(volume.used_bytes) if volume.HasField("used_bytes") else "-"


COLUMNS: Final = (
    Column("NAME", lambda volume: volume.name),
    Column("USED", _used),
    Column("SIZE", lambda volume: format_bytes(volume.size_bytes)),
    COPIES,
    Column("NODE", _node),
    Column("SANDBOXES", lambda volume: str(volume.sandbox_count)),
    Column("AGE", lambda volume: format_age(volume.create_time)),
)
DETAILS: Final = (
    Column("Volume", lambda volume: volume.name),
    Column("Id", lambda volume: volume.id),
    Column("Size", lambda volume: format_bytes(volume.size_bytes)),
    Column("Used", _used),
    Column("Network storage", lambda volume: "yes" if volume.network_storage else "no"),
    Column("Node", lambda volume: volume.node_name or "chosen when a sandbox first uses it"),
    Column("Copies", describe_copies),
    Column("Created", lambda volume: format_time(volume.create_time)),
    Column("Used by", _sandboxes),
)


@command(
    "create",
    examples=[
        "prismctl volume create data --network-storage",
        "prismctl volume create models --size 100Gi",
    ],
)
def create(
    settings: Settings,
    name: Annotated[str, typer.Argument(metavar="NAME", help="Name of the volume.")],
    size: Annotated[
        int | None, size_option("--size", "Limit for the files in the volume.  [default: 10Gi]")
    ] = None,
    network_storage: Annotated[
        bool,
        typer.Option(
            "--network-storage",
            help="Store the files on network storage, so that they survive the loss of a node; "
            "needs prism-agent --network-volumes.",
        ),
    ] = False,
) -> None:
    """Create a volume, and print its name.

    This is only needed to choose a size, or to use network storage: `sandbox create --volume`
    creates missing volumes. A volume without network storage is stored on the node of the first
    sandbox that uses it.

    If a volume with the same name and size exists, it is left unchanged, and a message says so.
    """
    with Client(settings.client_config()) as client:
        known_id = ""
        with contextlib.suppress(NotFoundError):
            known_id = client.run(get_volume, name).id
        created = client.run(create_volume, name, size or 0, network_storage=network_storage)
    if created.id == known_id:
        print_message(f"volume {name} exists already; its files are unchanged")
    write_change(settings.format, created, created.name)


@command("ls", examples=["prismctl volume ls", "prismctl volume ls -o json"])
def ls(settings: Settings) -> None:
    """List the volumes with their sizes, nodes and sandboxes."""
    volumes = run_once(settings, list_volumes)
    write_list(
        settings.format,
        volumes,
        COLUMNS,
        lambda volume: volume.name,
        empty="there are no volumes; to create one: prismctl volume create NAME",
        by_name=True,
    )


@command("info", examples=["prismctl volume info data"])
def info(
    settings: Settings,
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="Name of the volume.",
            autocompletion=complete_volume,
        ),
    ],
) -> None:
    """Show a volume with its size, its node, and the sandboxes that use it."""
    volume = run_once(settings, get_volume, name)
    write_one(settings.format, volume, volume.name, DETAILS)


@command("rm", examples=["prismctl volume rm data"])
def rm(
    settings: Settings,
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME...",
            help="Names of volumes.",
            autocompletion=complete_volume,
        ),
    ],
) -> None:
    """Remove volumes with their files. Volumes that a sandbox uses are kept."""
    remove_each(settings, names, delete_volume)
