"""The commands of `prismctl region`."""

from typing import Annotated

import typer
from prism.region.v1 import region_pb2 as pb

from prism_cli.calls import run_once
from prism_cli.command import command
from prism_cli.settings import Settings
from prism_cli.terminal.output import (
    Column,
    format_age,
    format_time,
    write_change,
    write_details,
    write_list,
    write_removed,
)
from prism_client.aio.operations.cluster import delete_region, join_region, list_joined_regions
from prism_contract.errors import NotFoundError, WrongStateError

Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the region.")]


@command(
    "join",
    examples=["prismctl region join west west1:8008,west2:8008 --token prism_… --here east"],
)
def join(
    settings: Settings,
    name: Name,
    addresses: Annotated[
        str,
        typer.Argument(
            metavar="HOST:PORT[,…]", help="Addresses of control nodes of the other cluster."
        ),
    ],
    token: Annotated[
        str,
        typer.Option(
            "--token",
            metavar="TOKEN",
            help="Token of the other cluster with the role operator.",
        ),
    ] = "",
    here: Annotated[
        str,
        typer.Option(
            "--here", metavar="NAME", help="Name of this cluster. Needed if it is not a region yet."
        ),
    ] = "",
) -> None:
    """Connect this cluster with another one, and with all regions that either of them knows.

    Each cluster stays independent, and keeps working if the others are unreachable. Tokens and
    projects of each region work in all of them.
    """
    parts = [part.strip() for part in addresses.split(",") if part.strip()]
    write_change(settings.format, run_once(settings, join_region, name, parts, token, here), name)


@command("ls", examples=["prismctl region ls"])
def ls(settings: Settings) -> None:
    """List the regions."""
    columns = [
        Column("NAME", lambda region: region.name),
        Column("STATE", _state),
        Column("NODES", lambda region: str(region.nodes)),
        Column("SANDBOXES", lambda region: str(region.sandboxes)),
        Column("ROOM", lambda region: str(region.room)),
        Column("ROUND TRIP", _round_trip),
        Column("API", lambda region: ",".join(region.api_addresses)),
    ]
    regions = run_once(settings, list_joined_regions)
    empty = "this cluster is not a region; connect it with another one: prismctl region join"
    write_list(settings.format, regions, columns, lambda region: region.name, empty)


@command("info", examples=["prismctl region info west"])
def info(settings: Settings, name: Name) -> None:
    """Show what this cluster knows about a region, even if the region is unreachable."""
    regions = run_once(settings, list_joined_regions)
    region = next((each for each in regions if each.name == name), None)
    if region is None:
        raise NotFoundError(f"there is no region {name!r}: see `prismctl region ls`")
    lines = [("Region", name), ("State", _state(region))]
    if region.problem:
        lines.append(("Problem", region.problem))
    if region.HasField("last_contact_time"):
        lines.append(("Last answer", format_time(region.last_contact_time)))
        lines.append(("Round trip", _round_trip(region)))
    tokens = str(region.tokens)
    if region.tokens and region.HasField("lease_end_time"):
        tokens += f", accepted until {format_time(region.lease_end_time)}"
    lines += [
        ("Nodes", str(region.nodes)),
        ("Sandboxes", str(region.sandboxes)),
        ("Room", f"{region.room} more with the default limits"),
        ("Projects", str(region.projects)),
        ("Tokens", tokens),
        ("API", ",".join(region.api_addresses)),
    ]
    write_details(settings.format, region, name, lines)


@command("leave", examples=["prismctl region leave", "prismctl --region west region leave"])
def leave(settings: Settings) -> None:
    """Let this cluster leave the regions. Its sandboxes keep running.

    It keeps the projects of the other regions, but their tokens do not work here any more.
    """
    own = next((each for each in run_once(settings, list_joined_regions) if each.is_here), None)
    if own is None:
        raise WrongStateError("this cluster is not a region")
    _remove(settings, own.name)


@command("rm", examples=["prismctl region rm west"])
def rm(settings: Settings, name: Name) -> None:
    """Forget a region that is lost for good. All other regions forget it too."""
    _remove(settings, name)


def _remove(settings: Settings, name: str) -> None:
    run_once(settings, delete_region, name)
    write_removed(settings.format, [name])


def _state(region: pb.Region) -> str:
    if region.is_here:
        return "HERE"
    if not region.problem:
        return "OK" if region.HasField("last_contact_time") else "CONNECTING"
    if region.HasField("last_contact_time"):
        return f"SILENT for {format_age(region.last_contact_time)}"
    return "SILENT"


def _round_trip(region: pb.Region) -> str:
    milliseconds = region.round_trip.ToNanoseconds() / 1e6
    return f"{milliseconds:.0f} ms" if milliseconds else "-"
