"""`prismctl sandbox update` and `allow`."""

from functools import partial
from typing import Annotated, Any

import typer
from prism.sandbox.v1 import sandbox_pb2

from prism_cli.command import command, takes_options
from prism_cli.global_options import nothing_to_change
from prism_cli.sandbox.create import flags
from prism_cli.sandbox.create.request import update_of
from prism_cli.sandbox.lifecycle import change_each
from prism_cli.sandbox.options import Name, Names
from prism_cli.settings import Settings
from prism_cli.terminal import quantities
from prism_client.aio.operations import sandboxes
from prism_client.spec_texts import parse_rules
from prism_contract.errors import InvalidArgumentError

_Ttl = Annotated[
    float | None,
    typer.Option(
        "--ttl",
        metavar="TIME",
        parser=quantities.parse_new_ttl,
        help="Remove the sandbox after this time, counted from now, such as 1h30m, or never.",
    ),
]
_Label = Annotated[
    list[str] | None,
    typer.Option(
        "--label",
        "-l",
        metavar="KEY=[VALUE]",
        help="Set a label, or remove it with an empty value; repeatable.",
    ),
]
_DenyAll = Annotated[
    bool, typer.Option("--deny-all", help="Remove all network rules. A private network stays.")
]
_StartCommand = Annotated[
    str | None,
    typer.Option(
        "--start-command",
        metavar="COMMAND",
        help="Shell command that replaces the start command: it runs now, and at each start.",
    ),
]
_NoStartCommand = Annotated[
    bool, typer.Option("--no-start-command", help="End and remove the start command.")
]


@command(
    "update",
    examples=[
        "prismctl sandbox update web --memory 1Gi",
        "prismctl sandbox update web api --cpu 2 --processes 500",
        "prismctl sandbox update web --reserved-memory 1Gi --reserved-cpu 500m",
        "prismctl sandbox update web --ttl 2h",
        "prismctl sandbox update web --ttl never",
        "prismctl sandbox update web --idle-timeout 10m --on-idle stop",
        "prismctl sandbox update web --start-command 'sleep 1d' --ready-check true",
        "prismctl sandbox update web --label team=search --label old=",
        "prismctl sandbox update web --allow 203.0.113.0/24:443 --allow-dns pypi.org",
    ],
)
@takes_options(
    flags.parameters(
        "allow",
        "allow_dns",
        "ready_check",
        "ready_timeout",
        "stateless",
        idle_timeout="New idle timeout, counted from now, such as 10m, or never.",
        on_idle="What to do after the idle timeout.",
        cpu="CPU limit in cores, such as 2 or 500m.",
        memory="Memory limit, such as 1Gi.",
        reserved_cpu="CPU time guaranteed to the sandbox on a busy node, such as 500m; 1m releases "
        "it.",
        reserved_memory="Memory reserved for the sandbox, such as 512Mi.",
        disk="Limit for the files of the sandbox, such as 20Gi. It can only grow.",
        processes="Limit for processes and threads.",
    )
)
def update(
    settings: Settings,
    names: Names,
    *,
    given: dict[str, Any],
    ttl: _Ttl = None,
    label: _Label = None,
    deny_all: _DenyAll = False,
    start_command: _StartCommand = None,
    no_start_command: _NoStartCommand = False,
) -> None:
    """Change the limits, labels, network rules, timeouts or start command of sandboxes.

    New limits apply without a restart. The exceptions are the disk limit, the process limit with
    gvisor, and the memory and process limits with vm. The node must have enough free capacity for
    the reservations of the sandbox.

    The new memory limit can be below the current usage. With cgroup v2, the kernel then frees
    memory, and kills processes if that is not enough. With cgroup v1, the old limit stays in force,
    the sandbox shows the reason LIMITS_NOT_HELD, and the node tries again every few seconds.

    The disk can only grow. Until you stop and start the sandbox, it shows the reason
    LIMITS_NOT_HELD.

    New network rules replace all earlier ones, and end the connections of the sandbox. To add a
    rule, use `prismctl sandbox allow`.
    """
    if no_start_command and start_command is not None:
        raise typer.BadParameter(
            "cannot be used with --start-command", param_hint="--no-start-command"
        )
    start = {"start_command": False if no_start_command else start_command}
    request = update_of(flags.read_flags(given) | start)
    request.labels.update(quantities.parse_pairs(label, "--label", "team=search"))
    if deny_all and request.HasField("network"):
        raise typer.BadParameter(
            "cannot be used with --allow or --allow-dns", param_hint="--deny-all"
        )
    if deny_all:
        request.network.mode = sandbox_pb2.NETWORK_MODE_EGRESS
    if ttl is not None:
        request.ttl.FromNanoseconds(round(ttl * 1e9))
    if not request.ByteSize():
        raise nothing_to_change()
    change_each(settings, names, "updating", partial(sandboxes.update, changes=request))


@command(
    "allow",
    examples=[
        "prismctl sandbox allow web pypi.org:443 files.pythonhosted.org:443",
        "prismctl sandbox allow web 10.1.2.3:5432/tcp '*.example.org'",
    ],
)
def allow_more(
    settings: Settings,
    name: Name,
    rules: Annotated[
        list[str],
        typer.Argument(
            metavar="RULE...",
            help="A name or an address with ports, as for --allow-dns and --allow.",
            show_default=False,
        ),
    ],
) -> None:
    """Let a sandbox connect to more names or addresses.

    Its other rules, its processes and its open connections stay. The new rules are in force when
    the command returns.

    A sandbox without a network gets one. With gvisor and vm, it must be stopped for that.
    """
    try:
        added = parse_rules(rules)
    except InvalidArgumentError as error:
        raise typer.BadParameter(error.message, param_hint="RULE") from None
    request = sandbox_pb2.UpdateSandboxRequest(add_allow=added.allow, add_allow_dns=added.allow_dns)
    change_each(settings, [name], "updating", partial(sandboxes.update, changes=request))
