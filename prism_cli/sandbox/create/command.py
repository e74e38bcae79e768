"""`prismctl create`."""

from pathlib import Path
from typing import Any, Final

import typer

from prism_cli.command import CommandLine, command, takes_options
from prism_cli.sandbox import options
from prism_cli.sandbox.create import flags
from prism_cli.sandbox.create.request import make_request, spec_of
from prism_cli.sandbox.create.start import (
    apply_snapshot_option,
    create_many,
    create_one,
    numbered_requests,
    reject_options_with_file,
    start_from_snapshots,
)
from prism_cli.settings import Settings
from prism_cli.terminal.output import write_change

#: The options that apply to all services of a compose file.
_PROJECT_FLAGS: Final = ("labels", "ttl", "idle_timeout", "history")


@command(
    "create",
    takes=CommandLine.AFTER_DASHES,
    common=[
        "--image",
        "--snapshot",
        "--name",
        "--cpu",
        "--memory",
        "--env",
        "--ttl",
        "--allow-dns",
        "--history",
        "--on-node-loss",
    ],
    examples=[
        "prismctl create",
        "prismctl create web --cpu 2 --memory 1Gi --ttl 1h",
        "prismctl create py --image python:3.12-slim",
        "prismctl create db --image postgres:17 --env POSTGRES_PASSWORD=x --start-command",
        "prismctl create files --image python:3.12-slim -- python3 -m http.server",
        "prismctl create --snapshot ready --name copy",
        "prismctl --project evals --request-timeout 600 create --wait-for-quota",
        "prismctl create --env MODE=test --label team=search --no-wait",
        "prismctl create --count 1000 --name worker --label job=42",
        "prismctl create --count 64 --name rank --all-or-nothing",
        "prismctl create --count 3 --name replica --spread node",
        "prismctl create cache --near web",
        "prismctl create a --volume data:/data --volume models:/models:ro",
        "prismctl create a --secret API_KEY --secret CERT:/run/secrets/cert.pem",
        "prismctl create train --image pytorch/pytorch --device nvidia.com/gpu=2",
        "prismctl create -f sandboxes.yaml",
        "prismctl create --compose compose.yaml",
        "prismctl create --allow-dns pypi.org:443 --allow 10.1.2.3:5432",
        'NAME=$(prismctl create) && prismctl exec "$NAME" uname -a',
    ],
)
@takes_options(flags.parameters())
def create(
    settings: Settings,
    argv: list[str],
    name: options.NewName = None,
    name_option: options.NewNameOption = None,
    count: options.Count = None,
    all_or_nothing: options.AllOrNothing = False,
    spread: options.Spread = None,
    file: options.SpecFile = None,
    compose: options.ComposeFile = None,
    profile: options.Profile = None,
    snapshot: options.Snapshot = None,
    *,
    given: dict[str, Any],
    wait: options.Wait = True,
) -> None:
    """Create one or more sandboxes, and print each name when the sandbox is ready.

    With --no-wait, print the names as soon as the cluster has stored the sandboxes. If some of the
    sandboxes fail, the errors are listed, the others are kept, and the exit status is 1.

    With --start-command, the image's own command runs in the sandbox, as with docker run. Arguments
    after -- also start it, and replace the image's arguments. `sandbox logs` shows the output.

    With --compose, create a sandbox for each service of a compose file. They reach each other by
    name. To remove them: prismctl rm -l compose=PROJECT
    """
    if name and name_option and name != name_option:
        raise typer.BadParameter(f"the argument NAME is {name!r} already", param_hint="'--name'")
    if profile and compose is None:
        raise typer.BadParameter("needs --compose", param_hint="'--profile'")
    chosen = flags.read_flags(given) | {"name": name or name_option or ""}
    gang = {"all_or_nothing": all_or_nothing, "spread": spread or ""}
    others = {"args": argv, "count": count, "snapshot": snapshot, **gang}
    if compose is not None:
        _create_services(
            settings, compose, profile or [], chosen, {**others, "file": file, "no_wait": not wait}
        )
    elif file is not None:
        _create_from_file(settings, file, wait, {**chosen, **others})
    else:
        start = {"start_command": argv} if argv else {}
        _create(settings, chosen | start, snapshot, count, gang, wait)


def _create_services(
    settings: Settings,
    compose: Path,
    profiles: list[str],
    given: dict[str, Any],
    others: dict[str, Any],
) -> None:
    """Create the services of a compose file. `others` are options that cannot be used with it."""
    from prism_cli.sandbox.create.compose import create_services

    name = given.pop("name")
    shared: Any = {key: given.pop(key) for key in _PROJECT_FLAGS if key in given}
    reject_options_with_file({**given, **others}, "--compose")
    spec_of(shared)  # checks the values, and names their flags in errors
    create_services(settings, compose, profiles, name, shared)


def _create_from_file(settings: Settings, file: str, wait: bool, given: dict[str, Any]) -> None:
    """Create the sandboxes of a file. `given` are the other options; most cannot be used."""
    from prism_cli.sandbox.create.spec_file import read_specs

    waits_for_node = given.pop("wait_for_node", False)
    reject_options_with_file(given)
    specs = read_specs(file)
    snapshots = [spec.pop("snapshot", "") for spec in specs]
    requests = [make_request({**spec, "wait_for_node": waits_for_node}) for spec in specs]
    if any(snapshots):
        start_from_snapshots(settings, zip(requests, snapshots, strict=True))
    create_many(settings, requests, wait)


def _create(
    settings: Settings,
    given: dict[str, Any],
    snapshot: str | None,
    count: int | None,
    gang: dict[str, Any],
    wait: bool,
) -> None:
    """Create one sandbox, or `count` identical ones; `gang` has the options for their placement."""
    request = make_request(given)
    if snapshot is not None:
        apply_snapshot_option(settings, request, snapshot)
    if count is None:
        for name, value in gang.items():
            if value:
                flag = f"'--{name.replace('_', '-')}'"
                raise typer.BadParameter("needs --count", param_hint=flag)
        sandbox = create_one(settings, request, wait)
        write_change(settings.format, sandbox, sandbox.name)
        return
    if request.wait_for_quota:
        raise typer.BadParameter(
            "cannot be combined with --count: create the sandboxes one by one",
            param_hint="'--wait-for-quota'",
        )
    create_many(settings, numbered_requests(request, count), wait, **gang)
