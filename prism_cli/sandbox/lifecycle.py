"""`prismctl start`, `stop`, `pause`, `resume` and `rm`: for one or several sandboxes."""

import sys
from collections.abc import Awaitable, Callable, Iterator
from contextlib import contextmanager
from functools import partial
from typing import Annotated

import typer
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.command import command
from prism_cli.completion import complete_sandbox
from prism_cli.option_kinds import time_option
from prism_cli.sandbox.options import Names, Selector, Wait
from prism_cli.sandbox.results import (
    send_all,
    show_progress,
    write_results_at_end,
)
from prism_cli.settings import Settings
from prism_cli.terminal import quantities
from prism_cli.terminal.errors import exit_status, fail_if_any, print_failures, print_message
from prism_cli.terminal.output import spinner, write_change, write_each
from prism_client.aio.operations import sandboxes
from prism_client.aio.operations.batches import delete_sandboxes
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.operations.regions import describe_unreachable, full_name, list_everywhere
from prism_client.aio.operations.sandboxes import Transition
from prism_client.aio.watching import list_sandboxes
from prism_client.errors import UnreachableError
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.errors import NotFoundError, PrismError

# ── Changes of state ─────────────────────────────────────────────────────────────────────────────


def change_each(
    settings: Settings,
    names: list[str],
    activity: str,
    change: Callable[[SandboxRef], Awaitable[Transition | sandbox_pb2.Sandbox]],
    wait: bool = False,
) -> None:
    """Change sandboxes and write the results.

    All requests are sent before the wait for the first sandbox, so the sandboxes change at the same
    time.

    `activity` is the text for the progress, such as "starting".
    """
    changed: dict[str, sandbox_pb2.Sandbox] = {}
    waiting: dict[str, Transition] = {}
    failures: list[tuple[str, PrismError]] = []

    @contextmanager
    def collect_failure(name: str) -> Iterator[None]:
        try:
            yield
        except UnreachableError:
            raise
        except PrismError as error:
            failures.append((name, error))

    what = names[0] if len(names) == 1 else f"{len(names)} sandboxes"
    with Client(settings.client_config()) as client, spinner(f"{activity} {what}") as show:
        for name in dict.fromkeys(names):
            with collect_failure(name):
                result = run(change(client.sandbox(name)))
                if not isinstance(result, Transition):
                    changed[name] = result
                elif wait:
                    waiting[name] = result
                else:
                    changed[name] = result.record
        for name, transition in waiting.items():
            with collect_failure(name):
                changed[name] = run(transition.wait(show_progress(show)))
    # For a single name, the result is not a list, and the error does not repeat the name.
    if len(names) > 1:
        write_each(settings.format, changed.values(), (each.name for each in changed.values()))
    elif changed:
        write_change(settings.format, changed[names[0]], changed[names[0]].name)
    fail_if_any(settings, [(name if len(names) > 1 else "", error) for name, error in failures])


@command("start", examples=["prismctl start web", "prismctl start web api"])
def start(settings: Settings, names: Names, wait: Wait = True) -> None:
    """Start stopped sandboxes again, with the files that they had, or resume paused ones."""
    change_each(settings, names, "starting", sandboxes.start, wait)


@command(
    "stop",
    examples=["prismctl stop web", "prismctl stop web api --grace-period 30s"],
)
def stop(
    settings: Settings,
    names: Names,
    grace_period: Annotated[
        float | None,
        time_option(
            "--grace-period",
            "Time for the processes to end before they are killed.  [default: 5s]",
            may_be_zero=True,
        ),
    ] = None,
    wait: Wait = True,
) -> None:
    """Stop sandboxes: end all their processes, and keep their files."""
    change_each(
        settings, names, "stopping", partial(sandboxes.stop, grace_period_s=grace_period), wait
    )


@command(
    "pause", examples=["prismctl sandbox pause web", "prismctl sandbox pause web api --to-disk"]
)
def pause(
    settings: Settings,
    names: Names,
    to_disk: Annotated[
        bool,
        typer.Option(
            "--to-disk",
            help="Checkpoint the processes to disk, and free the memory. The sandbox wakes at the "
            "next command, on any node. Needs the runtime gvisor or vm.",
        ),
    ] = False,
    wait: Wait = True,
) -> None:
    """Pause sandboxes: their processes are frozen, keep their memory and use no CPU time."""
    change_each(settings, names, "pausing", partial(sandboxes.pause, to_disk=to_disk), wait)


@command("resume", examples=["prismctl sandbox resume web", "prismctl sandbox resume web api"])
def resume(settings: Settings, names: Names, wait: Wait = True) -> None:
    """Continue the processes of paused sandboxes."""
    change_each(settings, names, "resuming", sandboxes.resume, wait)


# ── Removal ──────────────────────────────────────────────────────────────────────────────────────


@command(
    "rm",
    examples=[
        "prismctl rm web",
        "prismctl rm --force web api worker",
        "prismctl rm --label job=42,team=search",
        "prismctl rm --label job=42 --all-regions",
        "prismctl rm --all --yes",
        "prismctl ls --state failed -o name | xargs prismctl rm --no-wait",
    ],
)
def rm(
    settings: Settings,
    names: Annotated[
        list[str] | None,
        typer.Argument(
            metavar="[NAME]...",
            help="Names or ids of sandboxes.",
            autocompletion=complete_sandbox,
        ),
    ] = None,
    selector: Selector = None,
    remove_all: Annotated[
        bool, typer.Option("--all", help="Remove all sandboxes, after a confirmation.")
    ] = False,
    all_regions: Annotated[
        bool, typer.Option("--all-regions", help="With --label or --all: in all regions.")
    ] = False,
    yes: Annotated[
        bool, typer.Option("--yes", "-y", help="Do not ask for a confirmation.")
    ] = False,
    force: Annotated[
        bool, typer.Option("--force", "-f", help="Kill the processes without a grace period.")
    ] = False,
    wait: Annotated[
        bool, typer.Option("--wait/--no-wait", help="Wait until the sandboxes are removed.")
    ] = True,
) -> None:
    """Remove sandboxes and their files: by name, by label, or all.

    If some cannot be removed, the errors are listed and the exit status is 1. A sandbox that is
    already gone is an error only if you give its name without --force.
    """
    choices = [bool(names), bool(selector), remove_all]
    if sum(choices) != 1:
        problem = "these cannot be combined" if any(choices) else "no sandbox was given"
        raise typer.BadParameter(f"{problem}; give either NAME, --label or --all")
    if names and all_regions:
        raise typer.BadParameter("write names as REGION/NAME", param_hint="'--all-regions'")
    chosen = [(name, name) for name in dict.fromkeys(names or ())]
    is_complete = True
    if not names:
        chosen, is_complete = _find(settings, quantities.parse_selector(selector), all_regions)
        if remove_all and chosen and not yes:
            _confirm(len(chosen))
    _remove(settings, chosen, force=force, wait=wait, must_exist=bool(names) and not force)
    if not is_complete:
        raise typer.Exit(1)


def _find(
    settings: Settings, labels: dict[str, str], all_regions: bool
) -> tuple[list[tuple[str, str]], bool]:
    """Return the sandboxes as `_remove` takes them, and whether all regions have answered."""
    with Client(settings.client_config()) as client:
        request = sandbox_pb2.ListSandboxesRequest(label_selector=labels)
        if all_regions:
            found, unreachable_regions = client.run(list_everywhere, request)
        else:
            found = client.run(list_sandboxes, request)[0]
            unreachable_regions = []
    for region in unreachable_regions:
        print_message(describe_unreachable(region))
    if not found:
        print_message("no sandbox has these labels" if labels else "there are no sandboxes")
    chosen = [(full_name(one), f"{one.region}/{one.id}".removeprefix("/")) for one in found]
    return chosen, not unreachable_regions


def _confirm(count: int) -> None:
    if not sys.stdin.isatty():
        raise typer.BadParameter(
            f"this removes {count} sandboxes and needs a confirmation, but standard input is not a "
            "terminal; add --yes",
            param_hint="'--all'",
        )
    typer.confirm(f"Remove all {count} sandboxes?", abort=True, err=True)


def _remove(
    settings: Settings, chosen: list[tuple[str, str]], *, force: bool, wait: bool, must_exist: bool
) -> None:
    """Remove sandboxes and write the results.

    Args:
        settings: The global options of prismctl.
        chosen: For each sandbox the name to print, and the name or id to send.
        force: Whether to kill the processes without a grace period.
        wait: Whether to wait until the sandboxes are removed.
        must_exist: Whether an unknown name is an error, because it may be mistyped.
    """
    client = Client(settings.client_config())
    if len(chosen) == 1 and must_exist:
        ((name, reference),) = chosen
        with client, spinner(f"removing {name}"):
            removed = run(sandboxes.delete(client.sandbox(reference), force=force, wait=wait))
        write_each(settings.format, [removed], [name])
        return
    references = [reference for _, reference in chosen]
    batch = delete_sandboxes(client.connection, references, force=force, wait=wait)

    def find_failures() -> list[tuple[str, PrismError]]:
        return [
            (chosen[position][0], error)
            for position, error in sorted(batch.failed.items())
            if must_exist or not isinstance(error, NotFoundError)
        ]

    def write() -> None:
        removed = sorted(batch.succeeded)
        names = [chosen[position][0] for position in removed]
        write_each(settings.format, [batch.succeeded[position] for position in removed], names)
        print_failures(settings, find_failures())

    with client, write_results_at_end(batch, write, "removed"):
        send_all(batch, "removing sandboxes")
    if failures := find_failures():
        raise typer.Exit(exit_status(error for _, error in failures))
