"""`prismctl image build`."""

import os
from pathlib import Path
from typing import Annotated, Any

import typer

from prism_cli.command import command, takes_options
from prism_cli.image.views import name_of
from prism_cli.not_recorded import check_recording
from prism_cli.option_kinds import time_option
from prism_cli.sandbox.create import flags
from prism_cli.sandbox.create.request import spec_of
from prism_cli.settings import Settings
from prism_cli.terminal.errors import print_build_output
from prism_cli.terminal.output import write_change
from prism_client.aio.building.build import BuildOptions, build_image
from prism_client.sync.client import Client
from prism_formats.archive import links

_Directory = Annotated[
    Path,
    typer.Argument(
        metavar="DIR",
        help="Directory with the Dockerfile and the files for COPY.",
    ),
]
_Tag = Annotated[str, typer.Option("--tag", "-t", metavar="IMAGE", help="Reference for the image.")]
_File = Annotated[
    Path | None, typer.Option("--file", "-f", help="The Dockerfile.  [default: DIR/Dockerfile]")
]
_Target = Annotated[
    str, typer.Option("--target", metavar="STAGE", help="Build only up to this stage.")
]
_BuildArgs = Annotated[
    list[str] | None,
    typer.Option(
        "--build-arg",
        metavar="NAME=VALUE",
        help="Set an ARG of the Dockerfile; repeatable. Without =VALUE, it is the value of the "
        "environment variable.",
    ),
]
_Secrets = Annotated[
    list[str] | None,
    typer.Option(
        "--secret",
        metavar="id=ID,src=FILE",
        help="A secret for RUN --mount=type=secret; repeatable. With env=NAME instead of "
        "src=FILE, it is the value of the environment variable.",
    ),
]
_NoCache = Annotated[
    bool,
    typer.Option("--no-cache", help="Run all instructions, without the cache of earlier builds."),
]
_RunTimeout = Annotated[
    float | None, time_option("--run-timeout", "Limit for each RUN, such as 30m.  [default: 2h]")
]


@command(
    "build",
    examples=[
        "prismctl image build . -t team/app:v1",
        "prismctl image build . -t app:v2 --allow-dns deb.debian.org:80 --memory 4Gi",
        "prismctl image build . -t app:v3 --target test --build-arg MODE=fast",
        "prismctl image build . -t app:v4 --secret id=token,src=token.txt",
    ],
)
@takes_options(flags.parameters("cpu", "memory", "disk", "allow", "allow_dns", "downloads"))
def build(
    settings: Settings,
    directory: _Directory,
    tag: _Tag,
    file: _File = None,
    target: _Target = "",
    build_args: _BuildArgs = None,
    secrets: _Secrets = None,
    no_cache: _NoCache = False,
    run_timeout: _RunTimeout = None,
    *,
    given: dict[str, Any],
) -> None:
    """Build an image from a Dockerfile. Its commands run in sandboxes on a node.

    The limits and the network rules apply to each sandbox: without --allow and --allow-dns, the
    commands reach no network. The image is on the node of the last sandbox. To send it to all
    nodes: prismctl image pull IMAGE --all-nodes
    """
    sandbox_options: Any = flags.read_flags(given)
    spec = spec_of(sandbox_options)  # checks the values, and names their flags in errors
    build_options: BuildOptions = {
        "dockerfile": file or directory / "Dockerfile",
        "target": target,
        "args": dict(map(_read_argument, build_args or ())),
        "secrets": dict(map(_read_secret, secrets or ())),
        "on_output": print_build_output,
        "cache": not no_cache,
        "run_timeout": run_timeout or 0,
    }
    with Client(settings.client_config()) as client:
        built = client.run(build_image, directory, tag, build_options, sandbox_options)
        check_recording(client, spec.downloads)
    write_change(settings.format, built, name_of(built))


def _read_argument(text: str) -> tuple[str, str]:
    name, equals, value = text.partition("=")
    if not equals and name not in os.environ:
        raise typer.BadParameter(
            f"{name} has no value, and is not an environment variable", param_hint="'--build-arg'"
        )
    return name, value if equals else os.environ[name]


def _read_secret(text: str) -> tuple[str, bytes]:
    pairs = dict(part.partition("=")[::2] for part in text.split(","))
    if unknown := sorted(pairs.keys() - {"id", "src", "source", "env", "type"}):
        raise typer.BadParameter(f"unknown key {unknown[0]!r}", param_hint="'--secret'")
    name = pairs.get("id", "")
    file = pairs.get("src") or pairs.get("source") or ""
    # As in Docker, `env` wins over `src`, and `src` names a variable if the type is env.
    kind = pairs.get("type") or ("file" if file and not pairs.get("env") else "env")
    variable = pairs.get("env") or file or name
    try:
        if name and kind == "file" and file:
            links.resolve(file)
            return name, Path(file).read_bytes()
        if name and kind == "env" and variable in os.environ:
            return name, os.fsencode(os.environ[variable])
    except OSError as error:
        raise typer.BadParameter(f"{file}: {error.strerror}", param_hint="'--secret'") from None
    raise typer.BadParameter(
        "use id=ID,src=FILE, or id=ID,env=NAME with a variable that is set", param_hint="'--secret'"
    )
