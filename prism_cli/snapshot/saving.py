"""`prismctl sandbox snapshot`, `restore` and `fork`."""

from contextlib import suppress
from typing import Annotated, Any

import typer

from prism_cli.command import command, takes_options
from prism_cli.completion import complete_snapshot
from prism_cli.option_kinds import time_option
from prism_cli.sandbox import options
from prism_cli.sandbox.create import flags
from prism_cli.sandbox.create.request import make_request
from prism_cli.sandbox.create.start import run_creates
from prism_cli.settings import Settings
from prism_cli.terminal import quantities
from prism_cli.terminal.errors import print_message
from prism_cli.terminal.output import spinner, write_change
from prism_client.aio.operations.batches import fork_sandbox
from prism_client.aio.operations.images import create_snapshot, get_snapshot, restore_sandbox
from prism_client.aio.operations.sandboxes import find_sandbox
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.errors import NotFoundError
from prism_contract.image_names import SNAPSHOT, step_name
from prism_contract.numerals import is_integer, parse_integer

_WithoutMemory = Annotated[
    bool, typer.Option("--without-memory", help="Take only the files, not the running programs.")
]


@command(
    "snapshot",
    examples=[
        "prismctl sandbox snapshot web --name ready",
        "prismctl create --snapshot ready --name copy",
        "SNAPSHOT=$(prismctl sandbox snapshot web)",
        "prismctl sandbox snapshot web --ttl 1h --label step=3",
    ],
)
def snapshot(
    settings: Settings,
    name: options.Name,
    snapshot_name: Annotated[
        str,
        typer.Option(
            "--name", metavar="SNAPSHOT", help="Name of the snapshot.  [default: a generated name]"
        ),
    ] = "",
    ttl: Annotated[
        float | None,
        time_option("--ttl", "Remove the snapshot after this time, at most 24h.  [default: never]"),
    ] = None,
    label: Annotated[
        list[str] | None,
        typer.Option("--label", "-l", metavar="KEY=VALUE", help="Set a label; repeatable."),
    ] = None,
    without_memory: _WithoutMemory = False,
) -> None:
    """Save a running, paused or stopped sandbox, and print the snapshot's name.

    `sandbox create --snapshot` starts a new sandbox from it. With the runtimes gvisor and vm, the
    snapshot is also a checkpoint of the running programs, which continue in the new sandbox.
    Otherwise the snapshot is crash-consistent, as after a power failure, and has all files that
    were written before.
    """
    labels = quantities.parse_pairs(label, "--label", "step=3")
    with Client(settings.client_config()) as client, spinner("saving the disk"):
        saved = run(
            create_snapshot(
                client.sandbox(name),
                snapshot_name,
                memory=False if without_memory else None,
                ttl=ttl,
                labels=labels,
                warn=_warn,
            )
        )
    write_change(settings.format, saved, saved.name)


@command(
    "restore",
    examples=[
        "prismctl sandbox snapshot web --name ready",
        "prismctl restore web ready",
        "prismctl restore rollout-7 11",
    ],
)
def restore(
    settings: Settings,
    name: options.Name,
    snapshot_name: Annotated[
        str,
        typer.Argument(
            metavar="SNAPSHOT",
            help="Name of the snapshot. For a sandbox with a history, a number means that step.",
            autocompletion=complete_snapshot,
        ),
    ],
) -> None:
    """Replace all files of a sandbox with the files of a snapshot, and start it again.

    The sandbox may be running, paused or stopped. It keeps its name, node, settings and volumes.
    Its programs are killed only after its node has fetched the snapshot. If the fetch fails,
    nothing changes.
    """
    with Client(settings.client_config()) as client, spinner(f"restoring {name}"):
        if is_integer(snapshot_name):
            connection, sandbox = client.run(find_sandbox, name)
            if sandbox.spec.history.ToNanoseconds():
                number = snapshot_name
                snapshot_name = step_name(sandbox.id, parse_integer(snapshot_name[:20]))
                with suppress(NotFoundError):
                    run(get_snapshot(connection.to(sandbox), number, here_only=True))
                    raise typer.BadParameter(
                        f"{number} is also the name of a snapshot: write {snapshot_name} for the "
                        f"step, or {SNAPSHOT}{number}"
                    )
        snapshot_name = snapshot_name.removeprefix(SNAPSHOT)
        restored = run(restore_sandbox(client.sandbox(name), snapshot_name))
    for program in restored.lost_programs:
        print_message(f"no longer running: {program}")
    write_change(settings.format, restored, restored.name)


@command(
    "fork",
    examples=[
        "prismctl sandbox fork web",
        "prismctl sandbox fork web --count 8 -o name",
        "prismctl sandbox fork web --name try --count 3 --ttl 1h --env MODE=test",
        "prismctl sandbox fork web --allow-dns pypi.org:443",
    ],
)
@takes_options(
    flags.parameters(
        *("cpu", "memory", "env", "labels", "ttl", "idle_timeout", "allow", "allow_dns", "history"),
        *("on_idle", "volumes", "network", "on_node_loss", "reset"),
    )
)
def fork(
    settings: Settings,
    name: options.Name,
    count: Annotated[
        int, typer.Option("--count", metavar="N", min=1, max=1000, help="Number of new sandboxes.")
    ] = 1,
    new_name: Annotated[
        str,
        typer.Option(
            "--name",
            metavar="NAME",
            help="Name of the new sandbox; several are named NAME-1 to NAME-N.  "
            "[default: generated names]",
        ),
    ] = "",
    without_memory: _WithoutMemory = False,
    *,
    given: dict[str, Any],
) -> None:
    """Create copies of a sandbox, and print their names when they are ready.

    The copies have the limits, environment, labels and network access of the original, unless
    options say otherwise. With gvisor and vm, the running programs continue in each copy. That is
    not possible if the original has a volume, or uses the default image `host`.

    Volumes are not copied. To let the copies write to a volume of the original, name it with
    --volume. To leave the volumes out, use --reset volumes.
    """
    request = make_request({"name": new_name, **flags.read_flags(given)})
    client = Client(settings.client_config())
    batch = fork_sandbox(
        client.connection,
        name,
        request,
        count,
        memory=False if without_memory else None,
        warn=_warn,
    )
    run_creates(settings, client, batch, wait=True, fails_as_a_whole=True)


def _warn(text: str) -> None:
    print_message(f"warning: {text}")
