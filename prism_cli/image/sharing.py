"""`prismctl sandbox commit`, and the commands that send images to other machines."""

import sys
from collections.abc import AsyncIterator, Callable
from contextlib import ExitStack
from functools import partial
from pathlib import Path
from typing import Annotated

import typer

from prism_cli.command import command
from prism_cli.files import errors_of
from prism_cli.image.commands import Image
from prism_cli.image.views import name_of
from prism_cli.option_kinds import node_option
from prism_cli.sandbox.options import Name
from prism_cli.settings import Settings
from prism_cli.terminal.output import spinner, write_all, write_change, write_unless_table
from prism_cli.terminal.progress import progress
from prism_client.aio.connection import Connection
from prism_client.aio.operations.images import commit_sandbox, export_image, push_image
from prism_client.atomic_files import write_atomically
from prism_client.sync.client import Client
from prism_client.sync.event_loop import iterate, run

NewFile = Annotated[str, typer.Argument(metavar="FILE", help="The new file; - is standard output.")]
_Node = Annotated[
    str, node_option("The node whose copy is used.  [default: the one that got the image last]")
]


@command(
    "commit",
    examples=[
        "prismctl sandbox commit web team/web:v1",
        "prismctl sandbox commit web web:v2 --change 'CMD [\"nginx\"]' --change 'ENV MODE=fast'",
    ],
)
def commit(
    settings: Settings,
    name: Name,
    image: Annotated[
        str, typer.Argument(metavar="IMAGE", help="Reference for the image, such as app:v1.")
    ],
    changes: Annotated[
        list[str] | None,
        typer.Option(
            "--change",
            "-c",
            metavar="INSTRUCTION",
            help="Change a setting of the image: CMD, ENTRYPOINT, ENV, WORKDIR, USER and others of "
            "a Dockerfile.",
        ),
    ] = None,
) -> None:
    """Make an image of the files of a sandbox, which Docker and Podman can run too.

    The image consists of the sandbox's own image and a layer with all changes. It does not have the
    environment variables of the sandbox. The programs in the sandbox keep running, but cannot write
    files meanwhile.

    The image is on the node of the sandbox, and soon on a second one. To send it to all nodes:
    prismctl image pull IMAGE --all-nodes
    """
    with Client(settings.client_config()) as client, spinner(f"making the image {image}"):
        committed = run(commit_sandbox(client.sandbox(name), image, changes or ()))
    write_change(settings.format, committed, name_of(committed))


@command(
    "export",
    examples=[
        "prismctl image export app:v1 app.tar",
        "prismctl image export app:v1 - | docker load",
    ],
)
def export(
    settings: Settings,
    image: Image,
    file: NewFile,
    node: _Node = "",
) -> None:
    """Write an image into a file for docker load, podman load and prismctl image import."""
    receive_file(settings, image, file, lambda connection: export_image(connection, image, node))


def receive_file(
    settings: Settings, name: str, file: str, read: Callable[[Connection], AsyncIterator[bytes]]
) -> None:
    """Write something that the cluster sends into a file, or to standard output."""
    if file == "-" and sys.stdout.isatty():
        raise typer.BadParameter("standard output is a terminal", param_hint="'FILE'")
    size = 0
    with ExitStack() as stack:
        write: Callable[[bytes], object] = partial(write_all, 1)
        if file != "-":
            stack.enter_context(errors_of(Path(file), "FILE"))
            write = stack.enter_context(write_atomically(Path(file), 0o666)).write
        client = stack.enter_context(Client(settings.client_config()))
        advance = stack.enter_context(progress(f"receiving {name}", None, "bytes"))
        for data in iterate(read(client.connection)):
            write(data)
            size += len(data)
            advance(len(data))
    if file != "-":
        write_unless_table(settings.format, {"file": file, "size_bytes": size}, file)


@command(
    "push",
    examples=[
        "prismctl image push ghcr.io/team/app:v1",
        "prismctl image push app:v1 registry.example.org/team/app:v1",
    ],
)
def push(
    settings: Settings,
    image: Image,
    target: Annotated[
        str,
        typer.Argument(
            metavar="[TARGET]",
            help="Reference in the registry.  [default: IMAGE]",
        ),
    ] = "",
    node: _Node = "",
) -> None:
    """Send an image from a node to a registry.

    The node uses the project's credentials from prismctl image login, which must allow pushing. For
    operators, it also uses the credentials for all projects.
    """
    with Client(settings.client_config()) as client, spinner(f"pushing {target or image}"):
        pushed = client.run(push_image, image, target, node)
    write_change(settings.format, pushed, pushed.target)
