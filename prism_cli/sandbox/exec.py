"""`prismctl exec`, `shell`, `attach`, `execs` and `kill`."""

import os
import shlex
from collections.abc import Callable
from functools import partial
from typing import Annotated, Literal, Unpack

import typer
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.calls import run_on_sandbox
from prism_cli.command import CommandLine, command
from prism_cli.completion import complete_exec
from prism_cli.option_kinds import time_option
from prism_cli.sandbox import options
from prism_cli.sandbox.attached_exec import (
    AttachedExec,
    explain_output_only,
    run_attached,
    with_region,
)
from prism_cli.sandbox.options import Name
from prism_cli.settings import Settings
from prism_cli.signals import SIGKILL, find_signal
from prism_cli.systems import require_unix
from prism_cli.terminal import quantities
from prism_cli.terminal.local import LocalTerminal
from prism_cli.terminal.output import (
    Column,
    format_age,
    write_change,
    write_list,
    write_unless_table,
)
from prism_client.aio.operations import commands
from prism_client.aio.operations.reference import SandboxRef
from prism_client.aio.results import Usage
from prism_client.arguments import check_text
from prism_client.shells import bash_or_sh
from prism_client.sync.client import Client
from prism_client.sync.event_loop import run
from prism_contract.errors import NotFoundError
from prism_contract.limits import DISCONNECT_GRACE_S

Interactive = Annotated[
    bool, typer.Option("--interactive", "-i", help="Send standard input to the command.")
]
Terminal = Annotated[
    bool, typer.Option("--tty", "-t", help="Give the command a terminal; use -it for a shell.")
]
Cwd = Annotated[
    str,
    typer.Option(
        "--cwd", "-w", metavar="DIR", help="Working directory.  [default: as in the image]"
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
    time_option(
        "--timeout",
        "Kill the command after this time, such as 10m; --request-timeout does not limit it.  "
        "[default: never]",
    ),
]
CpuTime = Annotated[
    float | None,
    time_option("--cpu-time", "Kill the command after this much CPU time.  [default: never]"),
]
ShowUsage = Annotated[
    bool,
    typer.Option("--usage", help="At the end, print the CPU time, peak memory and written bytes."),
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


OnDisconnect = Annotated[
    Literal["keep", "kill"],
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
        "prismctl exec --session main web 'cd /tmp; export MODE=test'",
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
    session: Annotated[
        str,
        typer.Option(
            "--session",
            metavar="NAME",
            help="Run the command in this shell session, which remembers its directory, variables "
            "and functions. A single argument is shell code.",
        ),
    ] = "",
    env: options.Env = None,
    cwd: Cwd = "",
    user: User = "",
    timeout: ExecTimeout = None,
    cpu_time: CpuTime = None,
    on_disconnect: OnDisconnect = "keep",
    usage: ShowUsage = False,
) -> None:
    r"""Run a command in a sandbox, and exit with its exit status.

    The command starts without a shell, except with --session. If the connection breaks, the command
    continues and prismctl attaches to it again.

    Ctrl-C and SIGTERM are sent to the command. Ctrl-\ ends prismctl and leaves the command running.
    With -it, all keys are sent to the command, except Ctrl-P Ctrl-Q, which leaves it running.
    """
    if detach and interactive:
        raise typer.BadParameter("a detached command gets no input", param_hint="'-i'")
    if detach and usage:
        raise typer.BadParameter(
            f"prismctl sandbox execs {settings.name_of(name)} shows it when the command has ended",
            param_hint="'--usage'",
        )
    if detach and on_disconnect == "kill":
        raise typer.BadParameter(
            "a detached command has no client that could disconnect; use --timeout to limit "
            "its time",
            param_hint="'--on-disconnect'",
        )
    terminal = local_terminal(tty and not detach)
    # A session would get `?` for a byte that is not UTF-8, and a shell reads that as a pattern.
    script = check_text("command", argv[0] if len(argv) == 1 else shlex.join(argv))
    start = make_start(
        script if session else argv,
        stdin=interactive,
        tty=tty,
        variables=env,
        session=session,
        cwd=cwd,
        user=user,
        timeout=timeout,
        cpu_time=cpu_time,
    )
    start.detach = detach
    start.wait_ready = False  # the error says what the sandbox waits for
    if on_disconnect == "kill":
        start.on_disconnect = sandbox_pb2.ON_DISCONNECT_KILL
    with Client(settings.client_config()) as client:
        sandbox = client.sandbox(name)
        attached = AttachedExec(sandbox, start, stdin=interactive, terminal=terminal)
        if not detach:
            caller = f"exec {with_region(sandbox)}"
            raise typer.Exit(run_attached(attached, argv, caller, shows_usage=usage))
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
            f"prismctl exec -i {settings.name_of(name)} sh"
        )
    terminal = local_terminal(True)
    argv = bash_or_sh()
    start = make_start(argv, stdin=True, tty=True, cwd=cwd, user=user, listed_argv=["shell"])
    start.wait_ready = False  # as for exec
    with Client(settings.client_config()) as client:
        attached = AttachedExec(client.sandbox(name), start, stdin=True, terminal=terminal)
        raise typer.Exit(run_attached(attached, argv))


@command(
    "attach",
    examples=[
        "prismctl sandbox attach web ex-0123456789",
        "prismctl sandbox attach -it web",
    ],
)
def attach(
    settings: Settings,
    name: Name,
    exec_id: Annotated[
        str,
        typer.Argument(
            metavar="[EXEC_ID]",
            help="Id of the command; see `prismctl sandbox execs`.",
            autocompletion=complete_exec,
        ),
    ] = "",
    interactive: Annotated[
        bool,
        typer.Option("--interactive", "-i", help="Send standard input and signals to the command."),
    ] = False,
    tty: Annotated[
        bool,
        typer.Option("--tty", "-t", help="Use this terminal, if the command was started with -t."),
    ] = False,
) -> None:
    """Show the output of a command from the beginning, and exit with its exit status.

    Without EXEC_ID, this is the image's own command. With -t, it is the newest running command that
    has a terminal, if there is one.

    Ctrl-C ends prismctl and leaves the command running. With -i, Ctrl-C is sent to the command.
    With -it, all keys are sent to the command, except Ctrl-P Ctrl-Q, which leaves it running.
    """
    terminal = local_terminal(tty)
    with Client(settings.client_config()) as client:
        sandbox = client.sandbox(name)
        exec_id = exec_id or (_newest_terminal(sandbox) if tty else "main")
        if tty or not interactive:
            info = run(commands.get(sandbox, exec_id))
            if not interactive:
                explain_output_only(sandbox, info)
            if not info.has_terminal:
                terminal = None
        attached = AttachedExec(
            sandbox,
            None,
            exec_id=exec_id,
            stdin=interactive,
            forward_signals=interactive,
            terminal=terminal,
        )
        raise typer.Exit(run_attached(attached, []))


def _newest_terminal(sandbox: SandboxRef) -> str:
    """Return the id of the newest running command with a terminal, or else `main`."""
    listed = run(commands.list_all(sandbox)).execs
    for each in reversed(listed):
        if each.running and each.has_terminal:
            return str(each.exec_id)
    if any(each.exec_id == "main" for each in listed):
        return "main"
    name = with_region(sandbox)
    raise NotFoundError(
        f"no command with a terminal is running in {name}; "
        f"`prismctl sandbox execs {name}` lists those that have ended"
    )


@command(
    "execs",
    examples=["prismctl sandbox execs web", "prismctl sandbox execs web -o name"],
)
def execs(
    settings: Settings,
    name: Name,
    with_all: Annotated[
        bool, typer.Option("--all", "-a", help="Also list the internal commands of tools.")
    ] = False,
) -> None:
    """List the commands of a sandbox, including those that have ended."""
    # Imported here, because `prismctl exec` does not need it.
    from prism_cli.sandbox.views import describe_status

    reply = run_on_sandbox(settings, name, partial(commands.list_all, with_helpers=with_all))
    write_list(
        settings.format,
        reply.execs,
        [
            Column("ID", lambda info: info.exec_id),
            Column("STATUS", describe_status),
            Column("AGE", lambda info: format_age(info.start_time)),
            Column("OUTPUT", lambda info: quantities.format_bytes(info.sequence)),
            Column("CPU", _used(lambda it: f"{it.cpu_s:.2f}s"), is_minor=True),
            Column(
                "MEMORY",
                _used(lambda it: quantities.format_bytes(it.peak_memory_bytes)),
                is_minor=True,
            ),
            Column(
                "WRITTEN",
                _used(lambda it: quantities.format_bytes(it.written_bytes)),
                is_minor=True,
            ),
            # A single word with spaces is a script that ssh has sent.
            Column("COMMAND", lambda i: shlex.join(i.argv) if len(i.argv) > 1 else "".join(i.argv)),
        ],
        lambda info: str(info.exec_id),
        empty=f"no command has run in {name}",
    )


def _used(text: Callable[[Usage], str]) -> Callable[[sandbox_pb2.ExecInfo], str]:
    return lambda info: text(usage) if (usage := Usage.from_exit(info.exit)) else "-"


def parse_signal(text: str) -> int:
    """Return the number of a signal: `TERM`, `SIGTERM` or `15`."""
    if (number := find_signal(text)) is None:
        raise typer.BadParameter(f"{text!r} is not a signal, such as TERM, KILL or 9")
    return number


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

    Without EXEC_ID, this is the image's own command. The sandbox and its other commands keep
    running; to end them all: prismctl stop. With --signal, send another signal.
    """
    number = signal_number or SIGKILL
    run_on_sandbox(settings, name, partial(commands.kill, exec_id=exec_id, signal=number))
    write_unless_table(settings.format, {"exec_id": exec_id, "signal": number}, exec_id)


def local_terminal(tty: bool) -> LocalTerminal | None:
    """Return the terminal on standard input if `tty` is set, else None.

    Raises:
        BadParameter: Standard input is not a terminal.
        CliError: This is Windows.
    """
    if not tty:
        return None
    require_unix("a terminal in a sandbox", "use prismctl exec -i without -t, or run it in WSL")
    if not os.isatty(0):
        raise typer.BadParameter(
            "standard input is not a terminal; to send input from a pipe, use -i without -t",
            param_hint="'-t'",
        )
    return LocalTerminal()


def make_start(
    command: str | list[str],
    *,
    stdin: bool,
    tty: bool,
    variables: list[str] | None = None,
    **given: Unpack[commands.CommandOptions],
) -> sandbox_pb2.ExecStart:
    """Return the request to start a command. `variables` has the values of --env."""
    env = quantities.parse_pairs(variables, "--env", "MODE=test")
    if tty:
        terminal_type = {key: os.environ.get(key, "") for key in ("TERM", "COLORTERM")}
        env = {key: value for key, value in terminal_type.items() if value} | env
    given["env"] = env
    start = commands.describe(command, terminal=LocalTerminal().size() if tty else None, **given)
    start.stdin = stdin  # -t without -i has a terminal, but no input
    return start
