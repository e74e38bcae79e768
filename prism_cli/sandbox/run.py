"""`prismctl run`."""

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from typing import Annotated, Any, Final

import typer
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.command import CommandLine, command, takes_options
from prism_cli.sandbox.attached_exec import AttachedExec, run_attached
from prism_cli.sandbox.create import flags
from prism_cli.sandbox.create.request import make_request
from prism_cli.sandbox.exec import (
    CpuTime,
    Cwd,
    ExecTimeout,
    Interactive,
    ShowUsage,
    Terminal,
    User,
    local_terminal,
    make_start,
)
from prism_cli.sandbox.options import Snapshot
from prism_cli.sandbox.results import show_progress
from prism_cli.settings import Settings
from prism_cli.terminal.errors import CliError, SignalExitError, print_message
from prism_cli.terminal.local import LocalTerminal
from prism_cli.terminal.output import (
    spinner,
)
from prism_client.aio.operations import sandboxes
from prism_client.aio.watching import READY, starts_now, wait_until
from prism_client.failures import had_no_effect, may_have_had_effect
from prism_client.options.table import OPTIONS
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run as run_async
from prism_contract.errors import NotFoundError, PrismError
from prism_contract.repeats import with_request_id

#: If prismctl is killed, the cluster removes the sandbox of `run` when it was idle for this time.
_IDLE_TIMEOUT_S: Final = 60.0


@command(
    "run",
    takes=CommandLine.OPTIONAL,
    examples=[
        "prismctl run python3 -c 'print(6 * 7)'",
        "prismctl run --cpu 2 --memory 1Gi --timeout 10m make test",
        "prismctl run --image node:22 node -p '6 * 7'",
        "prismctl run --snapshot ready make test",
        "prismctl run -it --image python:3.12-slim",
        "echo 'print(6 * 7)' | prismctl run -i python3 -",
    ],
)
@takes_options(flags.parameters(*(name for name, option in OPTIONS.items() if option.in_run)))
def run(
    settings: Settings,
    argv: list[str],
    name: Annotated[
        str,
        typer.Option(
            "--name", metavar="NAME", help="Name of the sandbox.  [default: a generated name]"
        ),
    ] = "",
    *,
    given: dict[str, Any],
    snapshot: Snapshot = None,
    interactive: Interactive = False,
    tty: Terminal = False,
    cwd: Cwd = "",
    user: User = "",
    timeout: ExecTimeout = None,
    cpu_time: CpuTime = None,
    usage: ShowUsage = False,
) -> None:
    """Create a sandbox, run one command in it, and remove the sandbox.

    Without COMMAND, the image's own command runs, as with docker run.

    The sandbox is also removed if the command fails or is interrupted. prismctl ends with the exit
    status of the command.
    """
    if not argv and given["image"] in (None, "host") and snapshot is None:
        raise typer.BadParameter(
            "name a command, or choose an image that has one of its own: --image IMAGE",
            param_hint="COMMAND",
        )
    request = make_request(
        {"name": name, "idle_timeout": _IDLE_TIMEOUT_S, **flags.read_flags(given)}
    )
    terminal = local_terminal(tty)
    start = make_start(
        argv,
        stdin=interactive,
        tty=tty,
        cwd=cwd,
        user=user,
        timeout=timeout,
        cpu_time=cpu_time,
    )
    start.image_command = not argv
    # As for exec, --env overrides the variables of the local terminal, such as TERM.
    start.env.update({key: value for key, value in request.spec.env.items() if key in start.env})
    if snapshot is not None:
        # Imported here, because most runs do not need it.
        from prism_cli.sandbox.create.start import apply_snapshot_option

        apply_snapshot_option(settings, request, snapshot)
    raise typer.Exit(_run_in_new(settings, request, start, terminal, shows_usage=usage))


def _run_in_new(
    settings: Settings,
    request: sandbox_pb2.CreateSandboxRequest,
    start: sandbox_pb2.ExecStart,
    terminal: LocalTerminal | None,
    *,
    shows_usage: bool,
) -> int:
    """Create a sandbox, run one command in it, remove it, and return the exit status."""
    request = with_request_id(request)  # `remove_at_end` may send it again
    with Client(settings.client_config()) as client, remove_at_end(client, request) as created:
        with spinner("creating a sandbox") as show:
            sandbox = client.run(sandboxes.create, request)
            created.CopyFrom(sandbox)
            # The sandbox may wait for capacity or for its image. The exec would also wait, but only
            # this wait can show the reason.
            run_async(
                wait_until(
                    client.connection,
                    sandbox,
                    READY,
                    on_change=show_progress(show),
                    is_enough=starts_now,
                )
            )
        attached = AttachedExec(
            client.sandbox(sandbox.id),
            start,
            stdin=start.stdin,
            terminal=terminal,
            can_detach=False,
        )
        return run_attached(attached, list(start.argv), "run", shows_usage=shows_usage)


@contextmanager
def remove_at_end(
    client: Client, request: sandbox_pb2.CreateSandboxRequest
) -> Iterator[sandbox_pb2.Sandbox]:
    """Remove the sandbox that the block creates, even if its creation has no known result.

    In that case the request is sent again. The request id makes the server return the sandbox that
    it has created before, if there is one. Otherwise it creates one, which is then removed.

    Yields:
        A message into which the block copies the new sandbox.
    """
    sandbox = sandbox_pb2.Sandbox()
    is_outcome_unknown = False
    try:
        yield sandbox
    except (KeyboardInterrupt, SignalExitError):
        is_outcome_unknown = True
        raise
    except PrismError as error:
        is_outcome_unknown = may_have_had_effect(error)
        if error.reason == "WAIT_TIMEOUT":
            raise CliError(f"{error.message}; it is removed") from None
        raise
    finally:
        try:
            if is_outcome_unknown and not sandbox.id:
                sandbox = client.run(sandboxes.create, request)
            if sandbox.id:
                # The node removes the sandbox in any case. Waiting for it would add 60 ms.
                with suppress(NotFoundError):
                    run_async(sandboxes.delete(client.sandbox(sandbox.id), force=True, wait=False))
        except (PrismError, KeyboardInterrupt, SignalExitError) as error:
            why = error.message if isinstance(error, PrismError) else "interrupted"
            if sandbox.id:
                print_message(
                    f"sandbox {sandbox.name} may still exist ({why}); "
                    f"remove it: prismctl rm {client.connection.name_of(sandbox)}"
                )
            elif not had_no_effect(error):
                print_message(f"a new sandbox may exist ({why}); prismctl ls lists it last")
            if isinstance(error, SignalExitError):
                raise
        else:
            if sandbox.spec.downloads:
                # Imported here, because most runs do not need it.
                from prism_cli.not_recorded import check_recording

                check_recording(client, sandbox.spec.downloads)
