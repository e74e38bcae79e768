"""The options of `prismctl project create` and `update` for the limits of a project."""

from typing import Annotated, Any

import typer
from prism.project.v1 import project_pb2

from prism_cli.terminal import quantities


def _parse_cpu(text: str) -> int:
    return 0 if text == "0" else quantities.parse_total_cpu(text)


def _parse_bytes(text: str) -> int:
    return 0 if text == "0" else quantities.parse_bytes(text)


def _count(option: str, text: str) -> Any:
    """Return an option for a number."""
    return typer.Option(option, metavar="COUNT", min=0, max=2**63 - 1, help=f"{text}; 0: no limit.")


def _size(option: str, text: str) -> Any:
    """Return an option for a size in bytes."""
    return typer.Option(option, metavar="SIZE", parser=_parse_bytes, help=f"{text}; 0: no limit.")


def make_quota(
    *,
    sandboxes: Annotated[int | None, _count("--sandboxes", "Number of sandboxes")] = None,
    cpu: Annotated[
        int | None,
        typer.Option(
            "--cpu",
            metavar="CPU",
            parser=_parse_cpu,
            help="CPU limits of all sandboxes together, such as 64 or 500m; 0: no limit.",
        ),
    ] = None,
    memory: Annotated[
        int | None, _size("--memory", "Memory limits of all sandboxes together, such as 256Gi")
    ] = None,
    disk: Annotated[
        int | None,
        _size(
            "--disk",
            "Disk limits of all sandboxes and sizes of all volumes together, such as 1Ti",
        ),
    ] = None,
    devices: Annotated[
        int | None,
        _count("--devices", "Experimental. Devices of all sandboxes together, such as GPUs"),
    ] = None,
    volumes: Annotated[int | None, _count("--volumes", "Number of volumes")] = None,
    images: Annotated[int | None, _count("--images", "Number of images")] = None,
    image_size: Annotated[
        int | None, _size("--image-size", "Sizes of all images together, such as 100Gi")
    ] = None,
    snapshots: Annotated[int | None, _count("--snapshots", "Number of snapshots")] = None,
    snapshot_size: Annotated[
        int | None, _size("--snapshot-size", "Data of all snapshots together, such as 100Gi")
    ] = None,
    creates_per_second: Annotated[
        int | None, _count("--creates-per-second", "Sandboxes that can be created per second")
    ] = None,
) -> project_pb2.Quota:
    """Return the limits that a user gives. The other limits are not set."""
    return project_pb2.Quota(
        sandboxes=sandboxes,
        cpu_millicores=cpu,
        memory_bytes=memory,
        disk_bytes=disk,
        devices=devices,
        creates_per_second=creates_per_second,
        volumes=volumes,
        images=images,
        image_bytes=image_size,
        snapshots=snapshots,
        snapshot_bytes=snapshot_size,
    )
