"""`prismctl exec`, `attach`, `execs` and `run`."""

import os
import shlex
import signal
from collections.abc import Iterator
from contextlib import contextmanager
from enum import Enum
from typing import Annotated, Final

import typer
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.calls import call
from prism_cli.command import CommandLine, command
from prism_cli.completion import complete_exec
from prism_cli.sandbox import options
from prism_cli.sandbox.attached_exec import AttachedExec, explain_output_only, run_attached
from prism_cli.sandbox.create.request import create_sandbox, make_request
from prism_cli.sandbox.lifecycle import remove_sandbox
from prism_cli.sandbox.options import Name
from prism_cli.sandbox.results import show_progress
from prism_cli.sandbox.views import describe_status
from prism_cli.settings import Settings
from prism_cli.terminal import quantities
from prism_cli.terminal.errors import CliError, SignalExitError, print_message
from prism_cli.terminal.local import LocalTerminal
from prism_cli.terminal.output import (
    Column,
    format_age,
    spinner,
    write_change,
    write_for_programs,
    write_list,
)
from prism_client.aio.options import new_request_id, to_duration
from prism_client.aio.watching import READY, starts_now, wait_until
from prism_client.failures import had_no_effect, may_have_had_effect
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run as run_async
from prism_common.errors import PrismError
from prism_common.limits import DISCONNECT_GRACE_S

#: If prismctl is killed, the cluster removes the sandbox of `run` when it was idle for this time.
_ABANDONED_S: Final = 60.0
#: The last real-time signal of Linux.
_SIGNAL_MAX: Final = 64

Interactive = Annotated[
    bool, typer.Option("--interactive", "-i", help="Send standard input to the command.")
]
Terminal = Annotated[
    bool,
    typer.Option("--tty", "-t", help="Give the command a terminal; use -it for a shell."),
]
Cwd = Annotated[
    str,
    typer.Option(
        "--cwd", "-w", metavar="DIR", help="Working directory.  [default: that of the image]"
    ),
]
User = Annotated[
    str,
    typer.Option(
        "--user",
        "-u",
        metavar="NAME|UID[:GROUP]",
        help="User, and optionally group, by name or number.  [default: the user of the image]",
    ),
]
ExecTimeout = Annotated[
    float | None,
    typer.Option(
        "--exec-timeout",
        metavar="TIME",
        parser=quantities.parse_positive_duration,
        help="Kill the command after this time, such as 10m; --timeout does not limit it.  "
        "[default: never]",
    ),
]


ExecId = Annotated[
    str,
    typer.Argument(
        metavar="[EXEC_ID]",
        help="Id of the command; see `prismctl sandbox execs`. Without it, it is the image's own "
        "command, whose id is main.",
        autocompletion=complete_exec,
    ),
]


class OnDisconnectChoice(str, Enum):  # noqa: UP042
    """What happens to a command when no client is connected to it any more."""

    KEEP = "keep"
    KILL = "kill"


OnDisconnect = Annotated[
    OnDisconnectChoice,
    typer.Option(
        "--on-disconnect",
        help="What to do if prismctl is killed or loses its connection: keep the command running, "
        f"or kill it after {DISCONNECT_GRACE_S:.0f} s without a client.",
    ),
]


@command(
    "exec",
    takes=CommandLine.REQUIRED,
    examples=[
        "prismctl exec web python3 -c 'print(6 * 7)'",
        "prismctl exec -it web bash",
        "prismctl exec -i web sh < script.sh",
        "prismctl exec --env MODE=test --cwd /tmp web env",
        "prismctl exec --user root web apt-get install -y git",
        "prismctl exec --detach web sleep 600",
        "prismctl exec --on-disconnect kill web make test",
    ],
)
def exec_(
    settings: Settings,
    name: Name,
    argv: list[str],
    interactive: Interactive = False,
    tty: Terminal = False,
    detach: Annotated[
        bool,
        typer.Option(
            "--detach", "-d", help="Start the command in the background, and print its exec id."
        ),
    ] = False,
    env: options.Env = None,
    cwd: Cwd = "",
    user: User = "",
    exec_timeout: ExecTimeout = None,
    on_disconnect: OnDisconnect = OnDisconnectChoice.KEEP,
) -> None:
    r"""Run a command in a sandbox, and exit with its exit status.

    The command starts without a shell. If the connection breaks, the command continues and prismctl
    attaches to it again.

    Ctrl-C and SIGTERM are sent to the command. Ctrl-\ ends prismctl and leaves the command running.
    With -it, all keys are sent to the command, except Ctrl-P Ctrl-Q, which leaves it running.
    """
    if detach and interactive:
        raise typer.BadParameter("a detached command gets no input", param_hint="'-i'")
    if detach and on_disconnect is OnDisconnectChoice.KILL:
        raise typer.BadParameter(
            "a detached command has no client that could disconnect; use --exec-timeout to limit "
            "its time",
            param_hint="'--on-disconnect'",
        )
    terminal = local_terminal(tty and not detach)
    start = make_start(
        argv, stdin=interactive, tty=tty, env=env, cwd=cwd, user=user, exec_timeout=exec_timeout
    )
    start.sandbox, start.detach = name, detach
    if on_disconnect is OnDisconnectChoice.KILL:
        start.on_disconnect = sandbox_pb2.ON_DISCONNECT_KILL
    with Client(settings.client_config()) as client:
        attached = AttachedExec(client, name, start, stdin=interactive, terminal=terminal)
        if not detach:
            raise typer.Exit(run_attached(attached, argv, f"exec {name}"))
        exec_id = attached.start_detached()
    write_change(settings.format, {"exec_id": exec_id}, exec_id)


@command("shell", examples=["prismctl shell web", "prismctl shell web --user root"])
def shell(settings: Settings, name: Name, cwd: Cwd = "", user: User = "") -> None:
    """Open a shell in a sandbox: bash if the sandbox has it, else sh.

    Ctrl-P Ctrl-Q ends prismctl and leaves the shell running.
    """
    if not os.isatty(0):
        raise typer.BadParameter(
            "standard input is not a terminal; to run a script from a pipe: "
            f"prismctl exec -i {name} sh"
        )
    terminal = local_terminal(True)
    argv = ["sh", "-c", "command -v bash >/dev/null && exec bash || exec sh"]
    start = make_start(argv, stdin=True, tty=True, env=None, cwd=cwd, user=user, exec_timeout=None)
    start.sandbox = name
    start.listed_argv.append("shell")
    with Client(settings.client_config()) as client:
        attached = AttachedExec(client, name, start, stdin=True, terminal=terminal)
        raise typer.Exit(run_attached(attached, argv))


@command(
    "attach",
    examples=[
        "prismctl sandbox attach web ex-0123456789",
        "prismctl sandbox attach -it web ex-0123456789",
        "prismctl sandbox attach web ex-0123456789 --after 4096",
    ],
)
def attach(
    settings: Settings,
    name: Name,
    exec_id: ExecId = "main",
    interactive: Annotated[
        bool,
        typer.Option("--interactive", "-i", help="Send standard input and signals to the command."),
    ] = False,
    tty: Annotated[
        bool,
        typer.Option("--tty", "-t", help="Use this terminal, if the command was started with -t."),
    ] = False,
    after: Annotated[
        int,
        typer.Option(
            "--after",
            metavar="N",
            min=0,
            max=2**63 - 1,
            help="Skip the first N bytes of output.",
        ),
    ] = 0,
) -> None:
    """Show the output of a command from the beginning, and exit with its exit status.

    Without EXEC_ID, this is the image's own command.

    Ctrl-C ends prismctl and leaves the command running. With -i, Ctrl-C is sent to the command.
    With -it, all keys are sent to the command, except Ctrl-P Ctrl-Q, which leaves it running.
    """
    terminal = local_terminal(tty)
    with Client(settings.client_config()) as client:
        if not interactive:
            explain_output_only(client, name, exec_id)
        attached = AttachedExec(
            client,
            name,
            None,
            exec_id=exec_id,
            after_sequence=after,
            stdin=interactive,
            forward_signals=interactive,
            terminal=terminal,
        )
        raise typer.Exit(run_attached(attached, []))


@command(
    "execs",
    examples=["prismctl sandbox execs web", "prismctl sandbox execs web -o name"],
)
def execs(
    settings: Settings,
    name: Name,
    with_all: Annotated[
        bool, typer.Option("--all", "-a", help="Also list the commands that tools run themselves.")
    ] = False,
) -> None:
    """List the commands of a sandbox, including those that have ended."""
    request = sandbox_pb2.ListExecsRequest(sandbox=name, with_helpers=with_all)
    reply = call(settings, lambda stubs: stubs.sandboxes.ListExecs, request)
    write_list(
        settings.format,
        reply.execs,
        [
            Column("ID", lambda info: info.exec_id),
            Column("STATUS", describe_status),
            Column("AGE", lambda info: format_age(info.start_time)),
            Column("OUTPUT", lambda info: quantities.format_bytes(info.sequence)),
            # A single word with spaces is a script that ssh has sent.
            Column("COMMAND", lambda i: shlex.join(i.argv) if len(i.argv) > 1 else "".join(i.argv)),
        ],
        lambda info: str(info.exec_id),
        empty=f"no command has run in {name}",
    )


def parse_signal(text: str) -> int:
    """Return the number of a signal: `TERM`, `SIGTERM` or `15`."""
    if text.isdecimal() and 1 <= int(text) <= _SIGNAL_MAX:
        return int(text)
    try:
        return signal.Signals[f"SIG{text.upper().removeprefix('SIG')}"]
    except KeyError:
        raise typer.BadParameter(f"{text!r} is not a signal, such as TERM, KILL or 9") from None


@command(
    "kill",
    examples=[
        "prismctl kill web ex-0123456789",
        "prismctl kill web --signal HUP",
    ],
)
def kill(
    settings: Settings,
    name: Name,
    exec_id: ExecId = "main",
    signal_number: Annotated[
        int | None,
        typer.Option(
            "--signal",
            "-s",
            metavar="SIGNAL",
            parser=parse_signal,
            help="The signal, by name or number.  [default: KILL]",
        ),
    ] = None,
) -> None:
    """End one command of a sandbox, with all processes that it has started.

    Without EXEC_ID, this is the image's own command. The sandbox and its other commands go on; to
    end them all: prismctl stop. With --signal, send another signal.
    """
    request = sandbox_pb2.SignalExecRequest(
        sandbox=name, exec_id=exec_id, signal=signal_number or signal.SIGKILL
    )
    call(settings, lambda stubs: stubs.sandboxes.SignalExec, request)
    write_for_programs(settings.format, {"exec_id": exec_id, "signal": request.signal}, exec_id)


@command(
    "run",
    takes=CommandLine.OPTIONAL,
    examples=[
        "prismctl run python3 -c 'print(6 * 7)'",
        "prismctl run --cpu 2 --memory 1Gi --exec-timeout 10m make test",
        "prismctl run --image node:22 node -p '6 * 7'",
        "prismctl run -it --image python:3.12-slim",
        "echo 'print(6 * 7)' | prismctl run -i python3 -",
    ],
)
def run(
    settings: Settings,
    argv: list[str],
    name: Annotated[
        str,
        typer.Option(
            "--name", metavar="NAME", help="Name of the sandbox.  [default: a generated name]"
        ),
    ] = "",
    image: options.Image = "host",
    cpu: options.Cpu = None,
    memory: options.Memory = None,
    disk: options.Disk = None,
    processes: options.Processes = None,
    output_rate: options.OutputRate = None,
    env: options.Env = None,
    label: options.Label = None,
    ttl: options.Ttl = None,
    idle_timeout: options.IdleTimeout = None,
    runtime: options.Runtime = "",
    network: options.Network = None,
    allow: options.Allow = None,
    allow_dns: options.AllowDns = None,
    volume: options.Volume = None,
    secret: options.Secret = None,
    device: options.Device = None,
    node_selector: options.NodeSelector = None,
    priority: options.Priority = 0,
    interactive: Interactive = False,
    tty: Terminal = False,
    cwd: Cwd = "",
    user: User = "",
    exec_timeout: ExecTimeout = None,
) -> None:
    """Create a sandbox, run one command in it, and remove the sandbox.

    Without COMMAND, the image's own command runs, as with docker run.

    The sandbox is also removed if the command fails or is interrupted. prismctl ends with the exit
    status of the command.
    """
    if not argv and image == "host":
        raise typer.BadParameter(
            "name a command, or choose an image that has one of its own: --image IMAGE",
            param_hint="COMMAND",
        )
    request = make_request(
        name=name,
        image=image,
        cpu=cpu,
        memory=memory,
        disk=disk,
        processes=processes,
        output_rate=output_rate,
        env=env,
        label=label,
        ttl=ttl,
        idle_timeout=idle_timeout or _ABANDONED_S,
        runtime=runtime,
        network=network.value if network else "",
        allow=allow,
        allow_dns=allow_dns,
        volume=volume,
        secret=secret,
        device=device,
        node_selector=node_selector,
        on_node_loss="lost",
        priority=priority,
        request_id=None,
    )
    terminal = local_terminal(tty)
    start = make_start(
        argv, stdin=interactive, tty=tty, env=None, cwd=cwd, user=user, exec_timeout=exec_timeout
    )
    raise typer.Exit(_run_in_new(settings, request, start, terminal))


def _run_in_new(
    settings: Settings,
    request: sandbox_pb2.CreateSandboxRequest,
    start: sandbox_pb2.ExecStart,
    terminal: LocalTerminal | None,
) -> int:
    """Create a sandbox, run one command in it, remove it, and return the exit status."""
    with Client(settings.client_config()) as client, remove_at_end(client, request) as created:
        with spinner("creating a sandbox") as show:
            sandbox = create_sandbox(client, request)
            created.CopyFrom(sandbox)
            # Perhaps no node has enough free capacity, or the image must be pulled. Unlike the
            # exec, this wait can say so.
            run_async(
                wait_until(
                    client.connection,
                    sandbox,
                    READY,
                    on_change=show_progress(show),
                    is_enough=starts_now,
                )
            )
        start.sandbox, start.wait_ready = sandbox.id, True
        attached = AttachedExec(
            client, sandbox.id, start, stdin=start.stdin, terminal=terminal, detach_keys=False
        )
        return run_attached(attached, list(start.argv), "run")


@contextmanager
def remove_at_end(
    client: Client, request: sandbox_pb2.CreateSandboxRequest
) -> Iterator[sandbox_pb2.Sandbox]:
    """Remove the sandbox that the block creates, even if its creation has no known result.

    In that case the request is sent again. The request id makes the server return the sandbox that
    it has created before, if there is one. Otherwise it creates one, which is then removed.

    Args:
        client: The connection to the cluster.
        request: The request that the block sends.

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
                sandbox = create_sandbox(client, request)
            if sandbox.id:
                # The node removes it in any case. To wait for that would take 60 ms.
                remove_sandbox(client, sandbox.id, force=True, wait=False)
        except (PrismError, KeyboardInterrupt) as error:
            why = error.message if isinstance(error, PrismError) else "interrupted"
            if sandbox.id:
                print_message(
                    f"sandbox {sandbox.name} may still exist ({why}); "
                    f"remove it: prismctl rm {sandbox.name}"
                )
            elif not had_no_effect(error):
                print_message(f"a new sandbox may exist ({why}); prismctl ls lists it last")


def local_terminal(tty: bool) -> LocalTerminal | None:
    """Return the terminal on standard input if `tty` is set, else None.

    Raises:
        BadParameter: Standard input is not a terminal.
    """
    if not tty:
        return None
    if not os.isatty(0):
        raise typer.BadParameter(
            "standard input is not a terminal; to send input from a pipe, use -i without -t",
            param_hint="'-t'",
        )
    return LocalTerminal()


def make_start(
    argv: list[str],
    *,
    stdin: bool,
    tty: bool,
    env: list[str] | None,
    cwd: str,
    user: str,
    exec_timeout: float | None,
) -> sandbox_pb2.ExecStart:
    """Return the request to start a command; the caller sets the sandbox."""
    rows, columns = LocalTerminal().size()
    variables = quantities.parse_pairs(env, "--env", "MODE=test")
    if tty:
        terminal_type = {key: os.environ.get(key, "") for key in ("TERM", "COLORTERM")}
        variables = {key: value for key, value in terminal_type.items() if value} | variables
    return sandbox_pb2.ExecStart(
        request_id=new_request_id(),
        argv=argv,
        image_command=not argv,
        env=variables,
        cwd=cwd,
        user=user,
        stdin=stdin,
        terminal=sandbox_pb2.WindowSize(rows=rows, columns=columns) if tty else None,
        timeout=to_duration(exec_timeout),
    )
