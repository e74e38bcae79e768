"""The commands of `prismctl image`."""

import contextlib
import os
import stat
import sys
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import IO, Annotated

import typer
from prism.image.v1 import image_pb2
from prism.image.v1.image_pb2 import NodeFailure

from prism_cli.calls import as_error, remove_each, run_once
from prism_cli.command import command
from prism_cli.completion import complete_image
from prism_cli.image.views import COLUMNS, info_rows, name_of
from prism_cli.option_kinds import node_option
from prism_cli.settings import Settings
from prism_cli.terminal.errors import fail_if_any, print_message
from prism_cli.terminal.output import (
    write_change,
    write_details,
    write_each,
    write_list,
)
from prism_cli.terminal.progress import progress
from prism_cli.terminal.quantities import format_bytes
from prism_client.aio.operations.data_sets import import_data_set
from prism_client.aio.operations.images import (
    delete_image,
    get_image,
    import_image,
    list_images,
    pull_image,
)
from prism_client.data_sets.sources import S3, Links
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate, run
from prism_contract.image_names import parse_image, short_name, snapshot_name
from prism_formats.archive import links

Image = Annotated[
    str,
    typer.Argument(
        metavar="IMAGE",
        help="Reference of the image, such as python:3.12-slim, or its digest.",
        autocompletion=complete_image,
    ),
]

Shared = Annotated[
    bool, typer.Option("--shared", help="Let all projects use the image. Needs the role operator.")
]

PullNode = Annotated[
    str, node_option("The node that pulls it.  [default: the best one for new sandboxes]")
]

AllNodes = Annotated[bool, typer.Option("--all-nodes", help="Pull it on all nodes.")]


@command(
    "pull",
    examples=[
        "prismctl image pull python:3.12-slim",
        "prismctl image pull ghcr.io/team/app:v1 --all-nodes",
        "prismctl image pull node:22 --node agent1",
    ],
)
def pull(
    settings: Settings,
    image: Annotated[
        str,
        typer.Argument(
            metavar="IMAGE",
            help="Reference of the image, as for docker pull.",
        ),
    ],
    node: PullNode = "",
    all_nodes: AllNodes = False,
    shared: Shared = False,
) -> None:
    """Pull an image from its registry, so that sandboxes with this image start at once.

    This is optional: when you create a sandbox, its node pulls the image if necessary. New
    sandboxes are preferably placed on nodes that have their image. If the image was built or
    imported in this or another region, its latest version comes from there.
    """
    pull_on_nodes(settings, image, node, all_nodes=all_nodes, shared=shared)


def pull_on_nodes(
    settings: Settings, image: str, node: str, *, all_nodes: bool, shared: bool = False
) -> None:
    """Pull an image or snapshot://NAME, and show the progress and the result."""
    from prism_cli.image.progress import show_pull

    if node and all_nodes:
        raise typer.BadParameter("cannot be combined with --node", param_hint="'--all-nodes'")
    request = image_pb2.PullImageRequest(image=image, node=node, all_nodes=all_nodes, shared=shared)
    pulled: list[image_pb2.Image] = []
    failures: dict[str, NodeFailure] = {}
    with Client(settings.client_config()) as client:
        for response in show_pull(image, iterate(pull_image(client.connection, request))):
            if response.HasField("image"):
                pulled.append(response.image)
                failures.pop(response.node_name, None)  # a resumed pull tries each node again
            if response.HasField("failure"):
                failures[response.node_name] = response.failure
    if pulled:
        # The image can have other references too.
        name = snapshot_name(image) or str(parse_image(image))
        write_change(settings.format, pulled[0], name)
    fail_if_any(settings, [as_error(failure) for failure in failures.values()])


@command(
    "ls",
    examples=["prismctl image ls", "prismctl image ls --node agent1", "prismctl image ls -o json"],
)
def ls(
    settings: Settings,
    node: Annotated[str, node_option("Only images on this node.")] = "",
) -> None:
    """List the images with their sizes, copies and nodes.

    COPIES is set for images that were built, committed, imported or shared. These images are listed
    even while their nodes are unreachable. Other images are a cache of their registries. An image
    without a name was removed or replaced, and is deleted after its last sandbox or snapshot.
    """
    images, failures = run_once(settings, list_images, node, with_unnamed=True)
    write_list(
        settings.format,
        images,
        COLUMNS,
        name_of,
        empty="there are no images except host; to get one: prismctl image pull python:3.12-slim",
        by_name=True,
    )
    fail_if_any(settings, [as_error(failure) for failure in failures])


@command(
    "info",
    examples=["prismctl image info python:3.12-slim", "prismctl image info node:22 -o json"],
)
def info(settings: Settings, image: Image) -> None:
    """Show an image with its command, user, environment and nodes."""
    details = run_once(settings, get_image, image)
    write_details(settings.format, details, name_of(details), info_rows(details))


@command(
    "rm",
    examples=["prismctl image rm python:3.12-slim", "prismctl image rm node:22 --node agent1"],
)
def rm(
    settings: Settings,
    images: Annotated[
        list[str],
        typer.Argument(
            metavar="IMAGE...",
            help="References or digests of images.",
            autocompletion=complete_image,
        ),
    ],
    node: Annotated[str, node_option("Remove the images only from this node.")] = "",
    shared: Annotated[
        bool,
        typer.Option(
            "--shared", help="Remove images that all projects share. Needs the role operator."
        ),
    ] = False,
) -> None:
    """Remove the names of images. The files are deleted after their last sandbox or snapshot."""
    remove_each(settings, images, partial(delete_image, node=node, shared=shared))


@command(
    "import",
    examples=[
        "docker save my-app:v1 | prismctl image import -",
        "prismctl image import app.tar --name team/app:v1",
        "prismctl image import base.tar --shared",
        "prismctl image import --rootfs alpine-minirootfs.tar.gz alpine:custom",
        "prismctl image import --dir ./imagenet data/imagenet:v1",
        "prismctl image import s3://bucket/imagenet data/imagenet:v1",
    ],
)
def import_(
    settings: Settings,
    file: Annotated[
        str,
        typer.Argument(
            metavar="FILE",
            help="Output of docker save, or a tar file of an OCI layout; - is standard input. For "
            "a data set: a directory, or s3://BUCKET/PREFIX.",
        ),
    ],
    image: Annotated[
        str,
        typer.Argument(
            metavar="[IMAGE]",
            help="Reference for the image.  [default: the references in the file]",
        ),
    ] = "",
    name: Annotated[
        str, typer.Option("--name", metavar="IMAGE", help="The same as the argument IMAGE.")
    ] = "",
    rootfs: Annotated[
        bool,
        typer.Option(
            "--rootfs",
            help="The file is a tar file with a root file system, such as one of debootstrap.",
        ),
    ] = False,
    is_directory: Annotated[
        bool,
        typer.Option("--dir", help="FILE is a directory with a data set, which sandboxes mount."),
    ] = False,
    links: Annotated[
        Links,
        typer.Option(
            "--links",
            help="Symbolic links of --dir: allow only those that stay inside the directory, "
            "follow all, or keep all.",
        ),
    ] = "inside",
    node: Annotated[
        str, node_option("The node that stores the first copy.  [default: one with free space]")
    ] = "",
    shared: Shared = False,
) -> None:
    """Send an image from this machine to the cluster, without a registry.

    One node stores it, and another one gets a second copy. Others fetch it when they need it.

    For a data set, only the changes since its last version are sent, and an interrupted import
    resumes. S3 is read on this machine, with your AWS credentials.
    """
    if image and name:
        raise typer.BadParameter("the image has a name already: leave out --name")
    if is_directory or file.startswith(S3):
        if rootfs:
            raise typer.BadParameter("a data set is not a tar file: leave out --rootfs")
        if not image and not name:
            raise typer.BadParameter("a data set needs a name: add it after the directory")
        _import_data_set(settings, file, image or name, node, links, shared=shared)
        return
    if os.path.isdir(file):
        raise typer.BadParameter(f"{file} is a directory: add --dir", param_hint="'FILE'")
    if rootfs and not image and not name:
        raise typer.BadParameter("--rootfs needs a name for the image: add it after the file")
    with (
        _open_archive(file) as (archive, size),
        Client(settings.client_config()) as client,
        progress(f"sending {file}" if file != "-" else "sending", size, "bytes") as advance,
    ):
        response = run(
            import_image(
                client.connection,
                archive,
                image or name,
                node,
                advance,
                shared=shared,
                rootfs=rootfs,
            )
        )
    names = (short_name(it) for each in response.images for it in each.references)
    write_each(settings.format, response.images, names)
    fail_if_any(settings, [as_error(failure) for failure in response.failures])


def _import_data_set(
    settings: Settings, source: str, image: str, node: str, links: Links, *, shared: bool
) -> None:
    shown_bytes = 0

    def show(done_bytes: int, total_bytes: int) -> None:
        nonlocal shown_bytes
        advance(done_bytes - shown_bytes, total_bytes)
        shown_bytes = done_bytes

    with (
        Client(settings.client_config()) as client,
        progress(f"importing {source}", None, "bytes") as advance,
    ):
        result = run(
            import_data_set(
                client.connection, source, image, node, show, shared=shared, links=links
            )
        )
    sent = format_bytes(result.sent_bytes)
    unchanged = format_bytes(result.unchanged_bytes)
    print_message(f"bytes sent: {sent}, unchanged: {unchanged}")
    write_each(settings.format, [result.image], [name_of(result.image)])


@contextlib.contextmanager
def _open_archive(path: str) -> Iterator[tuple[IO[bytes], int | None]]:
    """Open a file, and yield it with its size; None if the size is not known.

    The path `-` is standard input.

    Raises:
        BadParameter: The file cannot be read.
    """
    if path == "-":
        if sys.stdin.isatty():
            raise typer.BadParameter("standard input is a terminal", param_hint="'FILE'")
        yield sys.stdin.buffer, None
        return
    try:
        links.resolve(path)
        file = Path(path).open("rb")  # noqa: SIM115  (closed below)
    except OSError as error:
        raise typer.BadParameter(f"{path}: {error.strerror}", param_hint="'FILE'") from None
    with file:
        status = os.fstat(file.fileno())
        yield file, status.st_size if stat.S_ISREG(status.st_mode) else None
