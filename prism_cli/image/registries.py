"""The commands of `prismctl image` for the credentials of private registries."""

import sys
from pathlib import Path
from typing import Annotated, Final

import typer
from prism.image.v1 import image_pb2

from prism_cli.calls import run_once
from prism_cli.command import command
from prism_cli.completion import complete_registry
from prism_cli.image.docker_config import read_logins
from prism_cli.settings import Settings
from prism_cli.terminal.output import (
    Column,
    format_age,
    write_change,
    write_each,
    write_list,
    write_removed,
)
from prism_client.aio.operations.secrets import (
    list_registry_logins,
    log_in_to_registry,
    log_out_of_registry,
)
from prism_client.sync.client import Client
from prism_contract.image_names import parse_registry
from prism_contract.text_files import read_stream

#: Limit for a password on standard input. The cluster accepts no password this long.
_PASSWORD_BYTES_MAX: Final = 64 * 1024


@command(
    "login",
    examples=[
        "prismctl image login ghcr.io",
        "echo $TOKEN | prismctl image login ghcr.io --username me --password-stdin",
        "prismctl image login --file ~/.docker/config.json",
        "prismctl --project evals image login ghcr.io",
        "prismctl image login ghcr.io --all-projects",
    ],
)
def login(
    settings: Settings,
    registry: Annotated[
        str,
        typer.Argument(
            metavar="[REGISTRY]",
            help="Address of the registry, such as ghcr.io.  [default: Docker Hub]",
        ),
    ] = "",
    username: Annotated[
        str, typer.Option("--username", "-u", metavar="NAME", help="Name of the user.")
    ] = "",
    password_stdin: Annotated[
        bool,
        typer.Option("--password-stdin", help="Read the password or token from standard input."),
    ] = False,
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            "-f",
            help="Take the credentials from a config.json of docker login: those of REGISTRY, or "
            "all.",
        ),
    ] = None,
    all_projects: Annotated[
        bool,
        typer.Option(
            "--all-projects",
            help="Let all projects pull every image that these credentials give access to. Needs "
            "the role operator. Only operators push images with them.",
        ),
    ] = False,
) -> None:
    """Store the credentials for a private registry.

    All nodes then pull images with them, also nodes that join later. They are not tested: try
    `prismctl image pull`.

    This needs the role admin. The credentials are only for this project, which pulls and pushes
    with them.
    """
    if file is not None and (username or password_stdin):
        raise typer.BadParameter(
            "cannot be combined with --username and --password-stdin", param_hint="'--file'"
        )
    if file is None:
        request = _read_login(registry, username, password_stdin)
        request.all_projects = all_projects
        response = run_once(settings, log_in_to_registry, request)
        write_change(settings.format, response, response.registry)
        return
    requests = read_logins(file, registry)
    stored = []
    with Client(settings.client_config()) as client:
        try:
            for request in requests:
                request.all_projects = all_projects
                stored.append(client.run(log_in_to_registry, request))
        finally:  # after an error, the user must know which passwords the cluster has
            write_each(settings.format, stored, (each.registry for each in stored))


def _read_login(registry: str, username: str, password_stdin: bool) -> image_pb2.LoginRequest:
    """Return the credentials from the options, standard input or prompts."""
    registry = parse_registry(registry, "REGISTRY")
    if password_stdin:
        if not username:
            raise typer.BadParameter("needs --username", param_hint="'--password-stdin'")
        text = read_stream(sys.stdin.buffer, "--password-stdin", bytes_max=_PASSWORD_BYTES_MAX)
        password = text.removesuffix("\n").removesuffix("\r")
    elif sys.stdin.isatty():
        username = username or typer.prompt(f"Username for {registry}", err=True)
        password = typer.prompt("Password", hide_input=True, err=True)
    else:
        raise typer.BadParameter(
            "required if standard input is not a terminal", param_hint="'--password-stdin'"
        )
    return image_pb2.LoginRequest(registry=registry, username=username, password=password)


@command("logout", examples=["prismctl image logout ghcr.io", "prismctl image logout"])
def logout(
    settings: Settings,
    registry: Annotated[
        str,
        typer.Argument(
            metavar="[REGISTRY]",
            help="Address of the registry.  [default: Docker Hub]",
            autocompletion=complete_registry,
        ),
    ] = "",
    all_projects: Annotated[
        bool,
        typer.Option(
            "--all-projects",
            help="Remove the credentials that all projects use. Needs the role operator.",
        ),
    ] = False,
) -> None:
    """Remove the credentials of the project for a registry. Images on the nodes stay there."""
    registry = parse_registry(registry, "REGISTRY")
    run_once(settings, log_out_of_registry, registry, all_projects=all_projects)
    write_removed(settings.format, [registry])


@command("logins", examples=["prismctl image logins", "prismctl image logins -o json"])
def logins(settings: Settings) -> None:
    """List the registries for which there are credentials, without the passwords.

    The credentials of the project come first. The other credentials apply to all projects.
    """
    write_list(
        settings.format,
        run_once(settings, list_registry_logins),
        (
            Column("REGISTRY", lambda login: login.registry),
            Column("USER", lambda login: login.username),
            Column("PROJECT", lambda login: login.project or "(all)"),
            Column("AGE", lambda login: format_age(login.create_time)),
        ),
        lambda login: str(login.registry),
        empty="there are no credentials; to add some: prismctl image login REGISTRY",
    )
