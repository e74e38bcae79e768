"""The commands of `prismctl cert`. They use local files only, and no cluster."""

from pathlib import Path
from typing import Annotated, Final

import typer

from prism_cli.command import command
from prism_cli.files import errors_of
from prism_cli.settings import Settings
from prism_cli.terminal.output import write_change

_DIRECTORY: Final = Path("certificates")
#: The largest value of --days: about 100 years.
_DAYS_MAX: Final = 36_500


@command("init", examples=["prismctl cert init", "prismctl cert init new-certificates"])
def init(
    settings: Settings,
    directory: Annotated[
        Path, typer.Argument(metavar="DIR", help="Directory to create.")
    ] = _DIRECTORY,
    days: Annotated[
        int, typer.Option("--days", min=1, max=_DAYS_MAX, help="How long it is valid.")
    ] = 3650,
) -> None:
    """Create a certificate authority, which signs the certificates of a cluster.

    Usually this is not needed, because a cluster makes its own. Keep the directory on your own
    machine: with ca-key.pem, anyone can create certificates. Only ca.pem belongs on the nodes.
    """
    from prism_cli.access import authority

    with errors_of(directory, "DIR"):
        path = authority.create_authority(directory, days)
    _write_paths(settings, path)


@command(
    "issue",
    examples=[
        "prismctl cert issue control",
        "prismctl cert issue agent/worker7 --days 90",
    ],
)
def issue(
    settings: Settings,
    name: Annotated[
        str,
        typer.Argument(
            metavar="NAME",
            help="Who gets the certificate: control, agent/NODE, or agent for any node.",
        ),
    ],
    hosts: Annotated[
        list[str] | None,
        typer.Option(
            "--host",
            metavar="HOST",
            help="Also make it valid for this host name or IP address; repeatable. Prism does not "
            "need it, but other gRPC clients may.",
        ),
    ] = None,
    directory: Annotated[
        Path, typer.Option("--dir", metavar="DIR", help="Directory of the authority.")
    ] = _DIRECTORY,
    days: Annotated[
        int, typer.Option("--days", min=1, max=_DAYS_MAX, help="How long it is valid.")
    ] = 825,
) -> None:
    """Create a certificate and its key, or replace them.

    Processes read their files again when they change, so they need no restart.
    """
    from prism_cli.access import authority

    with errors_of(directory, "--dir"):
        path = authority.issue(directory, name, hosts or [], days)
    _write_paths(settings, path)


def _write_paths(settings: Settings, certificate: Path) -> None:
    key = certificate.with_stem(f"{certificate.stem}-key")
    paths = {"certificate": str(certificate), "key": str(key)}
    write_change(settings.format, paths, str(certificate))
