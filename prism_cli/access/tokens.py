"""The commands of `prismctl token`."""

import sys
from typing import Annotated, Literal

import typer
from prism.access.v1 import access_pb2

from prism_cli.calls import check_project, run_once
from prism_cli.command import command
from prism_cli.completion import complete_token
from prism_cli.option_kinds import time_option
from prism_cli.settings import Format, Settings
from prism_cli.terminal.output import (
    Column,
    format_age,
    format_time,
    write_change,
    write_list,
    write_removed,
)
from prism_client.aio.operations.access import (
    create_token,
    get_caller,
    list_tokens,
    revoke_token,
    rotate_token,
)
from prism_client.enums import enum_name
from prism_client.sync.client import Client

Ttl = Annotated[
    float | None,
    time_option("--ttl", "How long the token is valid, such as 30d or 8h.  [default: no limit]"),
]
_NewTtl = Annotated[
    float | None,
    time_option(
        "--ttl", "How long the new secret is valid.  [default: as long as the old one was]"
    ),
]
Name = Annotated[str, typer.Argument(metavar="NAME", help="Name of the new token.")]
RoleOption = Annotated[
    Literal["viewer", "user", "admin", "operator"],
    typer.Option(
        "--role",
        help="viewer sees sandboxes and their output; user also creates and uses them; admin "
        "also manages tokens and images; operator manages the cluster and all projects.",
    ),
]
_Token = Annotated[
    str, typer.Argument(metavar="TOKEN", help="Name or id.", autocompletion=complete_token)
]


@command(
    "create",
    examples=[
        "prismctl token create ci --role user --ttl 90d",
        "PRISM_TOKEN=$(prismctl token create build --role user -o name) make build",
    ],
)
def create(settings: Settings, name: Name, role: RoleOption, ttl: Ttl = None) -> None:
    """Create a token, and print it once.

    A program needs only this token and the address of a control node: PRISM_TOKEN and PRISM_API.
    """
    with Client(settings.client_config()) as client:
        me = client.run(get_caller)
        created = client.run(create_token, name, role, ttl)
    _write_secret(settings, created)
    if not me.tokens_required:
        sys.stderr.write(
            "This is the first token: from now on, every call to this cluster needs one. "
            "To use this token here: prismctl login\n"
        )


@command("ls", examples=["prismctl token ls", "prismctl --project evals token ls"])
def ls(settings: Settings) -> None:
    """List the tokens with their roles and their last use, without the secrets.

    An operator sees the tokens of all projects, or with `--project` the tokens of one project.
    Tokens of other regions are listed too, because they work here.
    """
    config = settings.client_config()
    with Client(config) as client:
        listed = client.run(list_tokens)
        tokens = [token for token in listed if _is_in_project(config.project, token)]
        if not tokens:
            check_project(client)
    region = Column(
        "REGION", lambda token: token.region + (" (suspended)" if token.suspended else "")
    )
    write_list(
        settings.format,
        tokens,
        (
            Column("NAME", lambda token: token.name),
            Column(
                "ROLE",
                lambda token: enum_name(access_pb2.Role.DESCRIPTOR, token.role).lower(),
            ),
            Column("PROJECT", lambda token: token.project or "-"),
            *([region] if any(token.region for token in tokens) else []),
            Column("AGE", lambda token: format_age(token.create_time), is_minor=True),
            Column("LAST USE", lambda token: format_age(token.last_use_time)),
            Column("EXPIRES", lambda token: format_time(token.expire_time)),
        ),
        lambda token: str(token.name),
        empty=f"project {config.project} has no tokens"
        if listed
        else "there are no tokens; to create the first: prismctl token create ME --role operator",
        by_name=True,
    )


@command("rotate", examples=["prismctl token rotate ci", "prismctl token rotate ci --ttl 90d"])
def rotate(settings: Settings, token: _Token, ttl: _NewTtl = None) -> None:
    """Replace the secret of a token, and print the new one once. The old one is refused."""
    _write_secret(settings, run_once(settings, rotate_token, token, ttl))


@command("revoke", examples=["prismctl token revoke ci"])
def revoke(settings: Settings, token: _Token) -> None:
    """Revoke a token. All control nodes refuse it within a second, and end its calls.

    The token can belong to another region. If that region is unreachable, it removes the token when
    it is reachable again.
    """
    run_once(settings, revoke_token, token)
    write_removed(settings.format, [token])


def _is_in_project(project: str, token: access_pb2.Token) -> bool:
    """Return whether a token belongs to a project; "" means all projects."""
    if not project:
        return True
    # Tokens of the default project have no project name, like the tokens of operators.
    return token.role != access_pb2.ROLE_OPERATOR and (token.project or "default") == project


def _write_secret(settings: Settings, created: access_pb2.CreateTokenResponse) -> None:
    write_change(settings.format, created, created.secret)
    if settings.format is Format.TABLE:
        sys.stderr.write("Keep this token: it is not shown again.\n")
