"""The commands of `prismctl secret`."""

import sys
from pathlib import Path
from typing import Annotated, Final

import typer
from prism.secret.v1 import secret_pb2

from prism_cli.calls import remove_each, run_once
from prism_cli.command import command
from prism_cli.completion import complete_secret
from prism_cli.settings import Settings
from prism_cli.terminal.output import Column, format_age, write_change, write_list
from prism_client.aio.operations.secrets import create_secret, delete_secret, list_secrets
from prism_contract.text_files import TextFileError, read_stream, read_text
from prism_formats.archive import links

#: Limit for reading a secret. The cluster accepts no secret this long.
_READ_BYTES_MAX: Final = 64 * 1024


@command(
    "create",
    examples=[
        "prismctl secret create API_KEY",
        "echo $TOKEN | prismctl secret create API_KEY --replace",
        "prismctl secret create DEPLOY_KEY --file ~/.ssh/deploy",
        "prismctl secret create OPENAI_API_KEY --host api.openai.com",
        "prismctl secret create TOKEN --host api.example.org --header 'Authorization: Bearer {}'",
        "prismctl create a --secret API_KEY",
    ],
)
def create(
    settings: Settings,
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="Name of the secret: letters, digits and '_'.",
        ),
    ],
    file: Annotated[
        Path | None,
        typer.Option(
            "--file",
            "-f",
            help="Take the value from this file. Only a secret for hosts loses its last newline.",
        ),
    ] = None,
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="HOST",
            help="Send the secret only to this host, over HTTPS; repeatable. Programs in sandboxes "
            "see a placeholder, and the node adds the secret to their requests.",
        ),
    ] = None,
    header: Annotated[
        str | None,
        typer.Option(
            "--header",
            metavar="'NAME: TEXT'",
            help="Header that each request to these hosts gets, with {} in place of the secret. "
            "Without it, the secret replaces the placeholder in headers such as Authorization and "
            "X-Api-Key.",
        ),
    ] = None,
    replace: Annotated[
        bool,
        typer.Option(
            "--replace",
            help="Replace a secret with this name. It keeps its hosts and its header, unless you "
            "give others. --header '' removes the header.",
        ),
    ] = False,
    readable: Annotated[
        bool,
        typer.Option(
            "--readable",
            help="With --replace: remove the hosts and the header, so that programs can read the "
            "new value.",
        ),
    ] = False,
) -> None:
    """Store a secret in the project, and print its name.

    The value comes from a prompt, or from standard input without its last newline. This needs the
    role admin. Users of the project can give the secret to their sandboxes. Programs there can read
    it, unless it is for hosts only (--host).
    """
    value = _read(file)
    # The value is inserted into an HTTP header, which cannot contain a newline.
    if hosts:
        value = value.removesuffix("\n").removesuffix("\r")
    request = secret_pb2.CreateSecretRequest(
        name=name, value=value, replace=replace, hosts=hosts, header=header, readable=readable
    )
    stored = run_once(settings, create_secret, request)
    write_change(settings.format, stored, stored.name)


def _read(file: Path | None) -> str:
    """Return the value from a file, standard input or a prompt."""
    if file is None and sys.stdin.isatty():
        return str(typer.prompt("Value", hide_input=True, err=True))
    source = "'--file'" if file else "standard input"
    try:
        if file is None:
            text = read_stream(sys.stdin.buffer, "the value", bytes_max=_READ_BYTES_MAX)
            return text.removesuffix("\n").removesuffix("\r")
        links.resolve(file)
        return read_text(file, bytes_max=_READ_BYTES_MAX)
    except OSError as error:
        reason = f"{file}: {error.strerror}" if file else str(error.strerror)
        raise typer.BadParameter(reason, param_hint=source) from None
    except TextFileError as error:
        raise typer.BadParameter(
            f"{error}. A secret is short text: encode other data, for example with base64",
            param_hint=source,
        ) from None


@command("ls", examples=["prismctl secret ls", "prismctl secret ls -o json"])
def ls(settings: Settings) -> None:
    """List the secrets of the project, without their values."""
    write_list(
        settings.format,
        run_once(settings, list_secrets),
        (
            Column("NAME", lambda secret: secret.name),
            Column("VALUE", lambda secret: "stored" if secret.has_value else "missing"),
            Column("HOSTS", lambda secret: ", ".join(secret.hosts)),
            Column("AGE", lambda secret: format_age(secret.update_time)),
        ),
        lambda secret: str(secret.name),
        empty="there are no secrets; to store one: prismctl secret create NAME",
        by_name=True,
    )


@command("rm", examples=["prismctl secret rm API_KEY"])
def rm(
    settings: Settings,
    names: Annotated[
        list[str],
        typer.Argument(
            metavar="NAME...",
            help="Names of secrets.",
            autocompletion=complete_secret,
        ),
    ],
) -> None:
    """Remove secrets. Secrets that a sandbox uses are kept."""
    remove_each(settings, names, delete_secret)
