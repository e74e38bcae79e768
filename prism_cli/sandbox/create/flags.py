"""The flags that describe a new sandbox. Each is declared once, in `FLAGS`.

The options of `create`, `run` and `fork`, the keys of `create -f` and the request are all derived
from `FLAGS`.
"""

import inspect
from collections.abc import Callable
from dataclasses import dataclass
from typing import Annotated, Any, Final, Literal

import typer
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_cli.completion import complete_image, complete_sandbox, complete_secret, complete_volume
from prism_cli.option_kinds import cpu_option, node_option, size_option, time_option
from prism_cli.sandbox import options
from prism_cli.terminal import quantities
from prism_client.aio.options import parse_ready_check, reset_fields
from prism_client.hardening import parse_extra_host, parse_tmpfs, parse_ulimit
from prism_client.ports import WAKE, public_labels
from prism_client.spec_texts import parse_mount, parse_secret, parse_volume
from prism_contract.names import NODE_LABEL, shorten
from prism_contract.numerals import is_integer, parse_integer


@dataclass(frozen=True, slots=True)
class Flag:
    """One flag of `prismctl create`.

    Attributes:
        name: The flag without dashes, such as idle_timeout.
        field: The field of the CreateSandboxRequest that it sets.
        annotation: The type and the typer option. They also determine which values are valid in a
            file.
        default: The default value. With it, the field stays unset and the server chooses.
        convert: Converts the flag's value to the field's value. If None, no conversion is needed.
        plural: The flag's key in files, if that differs from `name`.
        in_files: Whether `create -f` has a key for it.
        in_run: Whether it makes sense for the sandbox of `prismctl run`, which has one command.
    """

    name: str
    field: str
    annotation: Any
    default: Any = None
    convert: Callable[[Any], Any] | None = None
    plural: str = ""
    in_files: bool = True
    in_run: bool = True


def _pairs(flag: str, example: str) -> Callable[[list[str] | dict[str, str]], dict[str, str]]:
    """Return a converter from KEY=VALUE strings to a mapping. It passes a file's mapping on."""
    return lambda given: (
        given if isinstance(given, dict) else quantities.parse_pairs(given, flag, example)
    )


def _devices(given: list[str] | dict[str, str]) -> dict[str, int]:
    """Return the number of devices of each kind: from texts KIND[=NUMBER], or from a file."""
    if isinstance(given, dict):
        parts = [(kind, "=", number) for kind, number in given.items()]
    else:
        parts = [text.partition("=") for text in given]
    counts: dict[str, int] = {}
    for kind, equals, number in parts:
        if kind in counts or (
            equals and not (is_integer(number) and 0 < parse_integer(number) < 10**8)
        ):
            problem = "is given twice" if kind in counts else "is not KIND=NUMBER"
            raise typer.BadParameter(
                f"{shorten(kind + equals + number)} {problem}; write {kind}=2 for two devices; "
                "the node chooses which",
                param_hint="'--device'",
            )
        counts[kind] = parse_integer(number or "1")
    return counts


#: In the order of the help.
FLAGS: Final = (
    Flag(
        "image",
        "spec.image",
        Annotated[
            str,
            typer.Option(
                "--image",
                metavar="IMAGE",
                help="Image for the root filesystem, as for docker run, such as python:3.12-slim; "
                "host uses the system directories of the node.",
                autocompletion=complete_image,
            ),
        ],
        default="host",
    ),
    Flag(
        "start_command",
        "spec.start_command",
        Annotated[
            bool,
            typer.Option(
                "--start-command",
                help="Start the image's own command, such as the server of nginx.",
            ),
        ],
        default=False,
        convert=lambda _: pb.StartCommand(),
        in_run=False,
    ),
    Flag(
        "ready_check",
        "spec.start_command",
        Annotated[
            str | None,
            typer.Option(
                "--ready-check",
                metavar="PORT|COMMAND",
                parser=str,  # so a file can have a number
                help="After each start, commands wait until the start command listens on this "
                "port, or until this shell command succeeds.",
            ),
        ],
        convert=parse_ready_check,
        in_run=False,
    ),
    Flag(
        "ready_timeout",
        "spec.start_command.ready_timeout",
        Annotated[
            float | None,
            time_option("--ready-timeout", "How long to wait for --ready-check.  [default: 1m]"),
        ],
        in_run=False,
    ),
    Flag(
        "stateless",
        "spec.start_command.stateless",
        Annotated[
            bool,
            typer.Option(
                "--stateless",
                help="A restart of the start command is harmless, so a recovery from the loss of "
                "a node may hide it.",
            ),
        ],
        default=False,
        in_run=False,
    ),
    Flag("cpu", "spec.limits.cpu_millicores", options.Cpu),
    Flag("memory", "spec.limits.memory_bytes", options.Memory),
    Flag("disk", "spec.limits.disk_bytes", options.Disk),
    Flag(
        "processes",
        "spec.limits.processes_max",
        Annotated[
            int | None,
            typer.Option(
                "--processes",
                metavar="N",
                min=2,
                max=2**31,
                help="Limit for processes and threads.  [default: 4096]",
            ),
        ],
    ),
    Flag(
        "output_rate",
        "spec.limits.output_bytes_per_second",
        Annotated[
            int | None,
            typer.Option(
                "--output-rate",
                metavar="SIZE",
                parser=quantities.parse_byte_rate,
                help="Limit for the output of all commands together, per second, such as 10Mi.  "
                "[default: no limit]",
            ),
        ],
    ),
    Flag(
        "reserved_cpu",
        "spec.limits.reserved_cpu_millicores",
        Annotated[
            int | None,
            cpu_option(
                "--reserved-cpu",
                "CPU time guaranteed to the sandbox on a busy node, such as 500m.  [default: none]",
            ),
        ],
        in_run=False,
    ),
    Flag(
        "reserved_memory",
        "spec.limits.reserved_memory_bytes",
        Annotated[
            int | None,
            size_option(
                "--reserved-memory",
                "Memory reserved for the sandbox, such as 512Mi.  [default: 1/64 of --memory]",
            ),
        ],
        in_run=False,
    ),
    Flag("env", "spec.env", options.Env, convert=_pairs("--env", "MODE=test")),
    Flag(
        "label",
        "spec.labels",
        Annotated[
            list[str] | None,
            typer.Option("--label", "-l", metavar="KEY=VALUE", help="Set a label; repeatable."),
        ],
        convert=_pairs("--label", "team=search"),
        plural="labels",
    ),
    Flag(
        "ttl",
        "spec.ttl",
        Annotated[
            float | None,
            time_option(
                "--ttl",
                "Remove the sandbox when it is older than this, such as 1h30m.  [default: never]",
            ),
        ],
    ),
    Flag(
        "idle_timeout",
        "spec.idle_timeout",
        Annotated[
            float | None,
            time_option(
                "--idle-timeout",
                "Remove the sandbox after this time without a running command or a port "
                "connection, such as 10m.  [default: never; with `sandbox run`: 1m]",
            ),
        ],
    ),
    Flag(
        "on_idle",
        "spec.on_idle",
        Annotated[
            Literal["delete", "stop"] | None,
            typer.Option(
                "--on-idle",
                help="What to do after --idle-timeout: delete the sandbox, or stop it and keep its "
                "files.  [default: delete]",
            ),
        ],
        in_run=False,
    ),
    Flag(
        "public_port",
        "spec.labels",
        Annotated[
            list[int] | None,
            typer.Option(
                "--public-port",
                metavar="PORT",
                min=1,
                max=65_535,
                help="Let everybody reach this port through the gateway; repeatable. Other ports "
                "need a URL of `sandbox url`.",
            ),
        ],
        convert=public_labels,
        plural="public_ports",
        in_run=False,
    ),
    Flag(
        "wake_on_request",
        "spec.labels",
        Annotated[
            bool,
            typer.Option(
                "--wake-on-request",
                help="Wake the paused or stopped sandbox when a request arrives for one of its "
                "ports, or for ssh.",
            ),
        ],
        default=False,
        convert=lambda _: WAKE,
        in_run=False,
    ),
    Flag(
        "runtime",
        "spec.runtime",
        Annotated[
            str,
            typer.Option(
                "--runtime",
                metavar="RUNTIME",
                help="How to isolate the sandbox: namespaces, gvisor or vm.  [default: the node's "
                "preferred runtime]",
            ),
        ],
        default="",
    ),
    Flag(
        "without_memory",
        "spec.without_memory",
        Annotated[
            bool,
            typer.Option(
                "--without-memory",
                help="With --snapshot: take only its files, not its running programs.",
            ),
        ],
        default=False,
    ),
    Flag(
        "reset",
        "spec.reset",
        Annotated[
            list[str] | None,
            typer.Option(
                "--reset",
                metavar="OPTION",
                help="In a copy: do not inherit this, such as ttl, idle_timeout, secrets or "
                "env.TOKEN; repeatable.",
            ),
        ],
        convert=lambda names: reset_fields({"reset": names}),
    ),
    Flag(
        "privileged",
        "spec.privileged",
        Annotated[
            bool,
            typer.Option(
                "--privileged",
                help="For Docker, systemd, mounts or FUSE: choose a runtime in which the sandbox "
                "has its own kernel, with full privileges for root.",
            ),
        ],
        default=False,
    ),
    Flag(
        "read_only",
        "spec.read_only",
        Annotated[
            bool,
            typer.Option(
                "--read-only",
                help="Make the root file system read-only. Mounts stay writable.",
            ),
        ],
        default=False,
    ),
    Flag(
        "tmpfs",
        "spec.tmpfs",
        Annotated[
            list[str] | None,
            typer.Option(
                "--tmpfs",
                metavar="PATH[:OPTIONS]",
                help="Mount a file system in memory, such as /tmp:size=64m,exec; repeatable.",
            ),
        ],
        convert=lambda texts: list(map(parse_tmpfs, texts)),
    ),
    Flag(
        "cap_drop",
        "spec.cap_drop",
        Annotated[
            list[str] | None,
            typer.Option(
                "--cap-drop",
                metavar="NAME",
                help="Take a capability of Linux, or ALL, from all commands; repeatable.",
            ),
        ],
    ),
    Flag(
        "cap_add",
        "spec.cap_add",
        Annotated[
            list[str] | None,
            typer.Option(
                "--cap-add",
                metavar="NAME",
                help="Keep a capability in spite of --cap-drop; repeatable.",
            ),
        ],
    ),
    Flag(
        "no_new_privileges",
        "spec.no_new_privileges",
        Annotated[
            bool,
            typer.Option(
                "--no-new-privileges",
                help="Programs such as sudo gain no privileges.",
            ),
        ],
        default=False,
    ),
    Flag(
        "ulimit",
        "spec.ulimits",
        Annotated[
            list[str] | None,
            typer.Option(
                "--ulimit",
                metavar="NAME=SOFT[:HARD]",
                help="Resource limit of each command, such as nofile=1024:4096; repeatable.",
            ),
        ],
        convert=lambda texts: list(map(parse_ulimit, texts)),
        plural="ulimits",
    ),
    Flag(
        "extra_host",
        "spec.extra_hosts",
        Annotated[
            list[str] | None,
            typer.Option(
                "--extra-host",
                metavar="NAME:ADDRESS",
                help="Add a line to /etc/hosts; repeatable.",
            ),
        ],
        convert=lambda texts: list(map(parse_extra_host, texts)),
        plural="extra_hosts",
    ),
    Flag(
        "hostname",
        "spec.hostname",
        Annotated[
            str | None,
            typer.Option(
                "--hostname", metavar="NAME", help="Host name.  [default: the sandbox's name]"
            ),
        ],
    ),
    Flag(
        "shm_size",
        "spec.limits.shm_size_bytes",
        Annotated[
            int | None, size_option("--shm-size", "Size of /dev/shm.  [default: half of --memory]")
        ],
    ),
    Flag(
        "stop_grace_period",
        "spec.stop_grace_period",
        Annotated[
            float | None,
            time_option(
                "--stop-grace-period",
                "Time for the processes to end at a stop or a delete.  [default: 5s]",
                may_be_zero=True,
            ),
        ],
        in_run=False,
    ),
    Flag(
        "network",
        "spec.network",
        Annotated[
            Literal["none", "egress"] | None,
            typer.Option(
                "--network",
                help="Network access: none, or egress to the addresses and names of --allow and "
                "--allow-dns.  [default: egress with one of these options, otherwise none]",
            ),
        ],
    ),
    Flag("allow", "spec.network", options.Allow),
    Flag("allow_dns", "spec.network", options.AllowDns),
    Flag("downloads", "spec.downloads", options.Downloads),
    Flag(
        "volume",
        "spec.volumes",
        Annotated[
            list[str] | None,
            typer.Option(
                "-v",
                "--volume",
                metavar="NAME:PATH[:ro]",
                help="Mount a volume at this path, with :ro only for reading; repeatable. A volume "
                "that does not exist is created. An empty one gets the files of the image, "
                "unless you add :nocopy.",
                autocompletion=complete_volume,
            ),
        ],
        convert=lambda texts: list(map(parse_volume, texts)),
        plural="volumes",
    ),
    Flag(
        "mount",
        "spec.mounts",
        Annotated[
            list[str] | None,
            typer.Option(
                "--mount",
                metavar="[IMAGE:]PATH[:MODES]",
                help="Mount an image or snapshot://NAME read-only at this path, with :subpath=DIR "
                "only a part of it; repeatable. A path without an image gets a private directory, "
                "like an anonymous volume, with the modes nocopy (it begins empty), seal "
                "(read-only after a restart) and file (seals one file).",
            ),
        ],
        convert=lambda texts: list(map(parse_mount, texts)),
        plural="mounts",
    ),
    Flag(
        "secret",
        "spec.secrets",
        Annotated[
            list[str] | None,
            typer.Option(
                "--secret",
                metavar="NAME[=VARIABLE]|NAME:PATH",
                help="Give the sandbox a secret of the project, in an environment variable or in a "
                "file /run/secrets/FILE; repeatable. See prismctl secret create.",
                autocompletion=complete_secret,
            ),
        ],
        convert=lambda texts: list(map(parse_secret, texts)),
        plural="secrets",
    ),
    Flag(
        "device",
        "spec.devices",
        Annotated[
            list[str] | None,
            typer.Option(
                "--device",
                metavar="KIND[=N]",
                help="Experimental. Give the sandbox exclusive use of N devices of a kind, such as "
                "nvidia.com/gpu=2; repeatable. `prismctl node info` lists the devices of a node.",
            ),
        ],
        convert=_devices,
        plural="devices",
    ),
    Flag(
        "node_selector",
        "spec.node_selector",
        Annotated[
            list[str] | None,
            typer.Option(
                "--node-selector",
                metavar="KEY=VALUE",
                help="Place the sandbox only on nodes with this label; repeatable.",
            ),
        ],
        convert=_pairs("--node-selector", "disk=ssd"),
    ),
    Flag(
        "node",
        "spec.node_selector",
        Annotated[str, node_option("Place the sandbox on this node: its exact name, or its id.")],
        default="",
        convert=lambda node: {NODE_LABEL: node},
    ),
    Flag(
        "near",
        "near",
        Annotated[
            str,
            typer.Option(
                "--near",
                metavar="NAME",
                help="Place the sandbox on the node of another one.",
                autocompletion=complete_sandbox,
            ),
        ],
        default="",
        in_files=False,
        in_run=False,
    ),
    Flag(
        "history",
        "spec.history",
        Annotated[
            float | None,
            time_option(
                "--history",
                "Record each command with its output and files, for `prismctl history`, and keep "
                "that for this time after the sandbox is removed, such as 7d; 0 records nothing.  "
                "[default: PRISM_HISTORY, or the project's setting]",
                may_be_zero=True,
            ),
        ],
    ),
    Flag(
        "history_output",
        "spec.history_output_bytes",
        Annotated[
            int | None,
            typer.Option(
                "--history-output",
                metavar="SIZE",
                parser=quantities.parse_small_bytes,
                help="How much of the end of each command's output the history keeps, from 0 to "
                "512Ki.  [default: 128Ki]",
            ),
        ],
    ),
    Flag(
        "mark_port",
        "spec.mark_port",
        Annotated[
            int | None,
            typer.Option(
                "--mark-port",
                metavar="PORT",
                min=1,
                max=65_535,
                help="With a history, programs in the sandbox can mark a step with an HTTP POST "
                "to this port of 127.0.0.1.",
            ),
        ],
    ),
    Flag(
        "model",
        "spec.model",
        Annotated[
            str | None,
            typer.Option(
                "--model",
                metavar="URL",
                help="The model that an agent in the sandbox calls, such as "
                "https://api.example.com. The sandbox can reach it. With a history, each request "
                "to it becomes a step.",
            ),
        ],
    ),
    Flag(
        "repeat_with_network",
        "spec.repeat_with_network",
        Annotated[
            bool,
            typer.Option(
                "--repeat-with-network",
                help="With --on-node-loss restore, an interrupted command runs again even if the "
                "sandbox can reach other machines.",
            ),
        ],
        default=False,
    ),
    Flag(
        "on_node_loss",
        "spec.on_node_loss",
        Annotated[
            Literal["lost", "reschedule", "restore"] | None,
            typer.Option(
                "--on-node-loss",
                help="What to do if the node is lost: lost waits until the node comes back; "
                "reschedule starts the sandbox again on another node, without its files; "
                "with restore it goes on there, and calls only take longer.  "
                "[default: PRISM_ON_NODE_LOSS, or the project's setting]",
            ),
        ],
        in_run=False,
    ),
    Flag(
        "priority",
        "spec.priority",
        Annotated[
            int | None,
            typer.Option(
                "--priority",
                metavar="PRIORITY",
                parser=quantities.parse_priority,
                help="interactive, normal, batch, or -1000 to 1000. If the cluster is full, a "
                "sandbox preempts sandboxes with a lower priority.  [default: normal]",
                show_default=False,
            ),
        ],
    ),
    Flag(
        "on_preemption",
        "spec.on_preemption",
        Annotated[
            Literal["keep", "requeue", "delete"] | None,
            typer.Option(
                "--on-preemption",
                help="What to do if a sandbox with a higher priority preempts this one: keep its "
                "files, and start it again when there is capacity; requeue it for any node, "
                "without its files; or delete it.  [default: keep]",
            ),
        ],
        in_run=False,
    ),
    Flag(
        "request_id",
        "request_id",
        Annotated[
            str | None,
            typer.Option(
                "--request-id",
                metavar="ID",
                help="Idempotency key. If you repeat the command with the same ID within an hour, "
                "it returns the first result and creates nothing. After 50,000 newer requests of "
                "the project, that time is five minutes.",
            ),
        ],
        in_run=False,
    ),
    Flag(
        "wait_for_quota",
        "wait_for_quota",
        Annotated[
            bool,
            typer.Option(
                "--wait-for-quota",
                help="If the project's quota is used up, wait for free quota, up to "
                "--request-timeout, instead of failing.",
            ),
        ],
        default=False,
        in_files=False,
        in_run=False,
    ),
    Flag(
        "wait_for_node",
        "wait_for_node",
        Annotated[
            bool,
            typer.Option(
                "--wait-for-node",
                help="If no node of the cluster could ever run the sandbox, wait for one that "
                "joins, up to --request-timeout, instead of failing.",
            ),
        ],
        default=False,
        in_files=False,
        in_run=False,
    ),
)


def parameters(*names: str) -> list[inspect.Parameter]:
    """Return flags for `takes_options`; without names, all of them."""
    kind = inspect.Parameter.KEYWORD_ONLY
    return [
        inspect.Parameter(flag.name, kind, default=flag.default, annotation=flag.annotation)
        for flag in FLAGS
        if not names or flag.name in names
    ]
