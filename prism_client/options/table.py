"""The table of the options of new sandboxes.

The SDK, the flags and files of `prismctl create`, compose and Docker's API only translate their
syntax to these options. `apply.py` puts them into the request.
"""

from typing import Any, Final, NamedTuple

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.hardening import parse_extra_host, parse_tmpfs, parse_ulimit
from prism_client.options import kinds
from prism_client.ports import WAKE_LABEL
from prism_client.spec_texts import parse_address_rule, parse_mount, parse_name_rule, parse_secret
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import NODE_LABEL


class Option(NamedTuple):
    """One option of a new sandbox.

    Attributes:
        name: Its name in the SDK, and its key in files.
        field: The field of the CreateSandboxRequest that it sets, or the entry of a map.
        kind: Its type, its unit and its check.
        help: Its text in `prismctl create --help`.
        default: What applies without the option, for the help. The server chooses the value.
        singular: The name of its flag, if that takes one item each time.
        resets: Whether an empty or false value stops a copy from inheriting the option. In a
            request, such a value looks like a missing option.
        needs: The option without which it has no meaning.
        in_files: Whether `prismctl create -f` has a key for it.
        in_run: Whether it makes sense for the sandbox of `prismctl run`, which has one command.
        in_compose: Whether `x-prism` in a compose file has a key for it.
    """

    name: str
    field: str
    kind: kinds.Kind
    help: str
    default: str = ""
    singular: str = ""
    resets: bool = False
    needs: str = ""
    in_files: bool = True
    in_run: bool = True
    in_compose: bool = False

    @property
    def flag(self) -> str:
        """Its flag, such as --idle-timeout."""
        return f"--{(self.singular or self.name).replace('_', '-')}"

    def parse(self, value: Any) -> Any:
        """Return the value of the field. The message of each error begins with the option's name.

        Raises:
            InvalidArgumentError: The value is invalid. The error's `field` is the option's name.
            TypeError: The value has a wrong type.
        """
        try:
            return self.kind.parse(self.name, value)
        except InvalidArgumentError as error:
            has_name = error.message.startswith((f"{self.name}: ", f"{self.name} "))
            text = error.message if has_name else f"{self.name}: {error.message}"
        except ValueError:  # protobuf raises it for a number that does not fit into its field
            text = f"{self.name}: a number is out of range"
        raise InvalidArgumentError(text, field=self.name)

    def problem(self, error: InvalidArgumentError) -> str:
        """Return the message of an error about this option, without the option's name."""
        return error.message.removeprefix(self.name).lstrip(": ")


#: In the order of the help. If two options have one field, the second sets only a part of it.
_ROWS: Final = (
    Option(
        "image",
        "spec.image",
        kinds.IMAGE,
        "Image for the root filesystem, as for docker run, such as python:3.12-slim; host uses "
        "the system directories of the node.",
        default="host",
    ),
    Option(
        "start_command",
        "spec.start_command",
        kinds.START_COMMAND,
        "Start the image's own command, such as the server of nginx.",
        resets=True,
        in_run=False,
    ),
    Option(
        "ready_check",
        "spec.start_command",
        kinds.READY_CHECK,
        "After each start, commands wait until the start command listens on this port, or until "
        "this shell command succeeds.",
        needs="start_command",
        in_run=False,
    ),
    Option(
        "ready_timeout",
        "spec.start_command.ready_timeout",
        kinds.TIME,
        "How long to wait for --ready-check.",
        default="1m",
        needs="start_command",
        in_run=False,
    ),
    Option(
        "stateless",
        "spec.start_command.stateless",
        kinds.SWITCH,
        "A restart of the start command is harmless, so a recovery from the loss of a node may "
        "hide it.",
        needs="start_command",
        in_run=False,
    ),
    Option(
        "cpu",
        "spec.limits.cpu_millicores",
        kinds.CPU,
        "CPU limit in cores, such as 2 or 500m.",
        default="1; fork keeps the old limit",
    ),
    Option(
        "memory",
        "spec.limits.memory_bytes",
        kinds.SIZE,
        "Memory limit, such as 1Gi.",
        default="2Gi; fork keeps the old limit",
    ),
    Option(
        "disk",
        "spec.limits.disk_bytes",
        kinds.SIZE,
        "Disk limit for the sandbox; its image does not count.",
        default="10Gi",
        in_compose=True,
    ),
    Option(
        "processes",
        "spec.limits.processes_max",
        kinds.number("N", 2, 2**31 - 1),
        "Limit for processes and threads.",
        default="4096",
    ),
    Option(
        "output_rate",
        "spec.limits.output_bytes_per_second",
        kinds.BYTE_RATE,
        "Limit for the output of all commands together, per second, such as 10Mi.",
        default="no limit",
        in_compose=True,
    ),
    Option(
        "reserved_cpu",
        "spec.limits.reserved_cpu_millicores",
        kinds.CPU,
        "CPU time guaranteed to the sandbox on a busy node, such as 500m.",
        default="none",
        in_run=False,
    ),
    Option(
        "reserved_memory",
        "spec.limits.reserved_memory_bytes",
        kinds.SIZE,
        "Memory reserved for the sandbox, such as 512Mi.",
        default="1/64 of --memory",
        in_run=False,
    ),
    Option("env", "spec.env", kinds.PAIRS, "Set an environment variable."),
    Option("labels", "spec.labels", kinds.PAIRS, "Set a label.", singular="label"),
    Option(
        "ttl",
        "spec.ttl",
        kinds.TIME,
        "Remove the sandbox when it is older than this, such as 1h30m.",
        default="never",
    ),
    Option(
        "idle_timeout",
        "spec.idle_timeout",
        kinds.TIME,
        "Remove the sandbox after this time without a running command or a port connection, such "
        "as 10m.",
        default="never; with `sandbox run`: 1m",
    ),
    Option(
        "on_idle",
        "spec.on_idle",
        kinds.choice(delete=pb.ON_IDLE_DELETE, stop=pb.ON_IDLE_STOP, pause=pb.ON_IDLE_PAUSE),
        "What to do after --idle-timeout: delete the sandbox, or stop or pause it until the next "
        "command, file call or request to a port.",
        default="delete",
        in_run=False,
    ),
    Option(
        "public_ports",
        "spec.labels",
        kinds.PUBLIC_PORTS,
        "Let everybody reach this port through the gateway. Other ports need a URL of `sandbox "
        "url`.",
        singular="public_port",
        in_run=False,
        in_compose=True,
    ),
    Option(
        "wake_on_request",
        f"spec.labels.{WAKE_LABEL}",
        kinds.LABEL_SWITCH,
        "Wake the paused or stopped sandbox when a request arrives for one of its ports, or for "
        "ssh.",
        resets=True,
        in_run=False,
        in_compose=True,
    ),
    Option(
        "runtime",
        "spec.runtime",
        kinds.text("RUNTIME"),
        "How to isolate the sandbox: namespaces, gvisor or vm.",
        default="the node's preferred runtime",
        in_compose=True,
    ),
    Option(
        "without_memory",
        "spec.without_memory",
        kinds.SWITCH,
        "With --snapshot: take only its files, not its running programs.",
    ),
    Option(
        "reset",
        "spec.reset",
        kinds.texts("OPTION"),
        "In a copy: do not inherit this, such as ttl, idle_timeout, secrets or env.TOKEN.",
    ),
    Option(
        "privileged",
        "spec.privileged",
        kinds.SWITCH,
        "For Docker, systemd, mounts or FUSE: choose a runtime in which the sandbox has its own "
        "kernel, with full privileges for root.",
        resets=True,
    ),
    Option(
        "read_only",
        "spec.read_only",
        kinds.READ_ONLY,
        "Make the root file system read-only. Mounts stay writable.",
        resets=True,
    ),
    Option(
        "tmpfs",
        "spec.tmpfs",
        kinds.texts("PATH[:OPTIONS]", parse_tmpfs),
        "Mount a file system in memory, such as /tmp:size=64m,exec.",
    ),
    Option(
        "cap_drop",
        "spec.cap_drop",
        kinds.texts("NAME"),
        "Take a capability of Linux, or ALL, from all commands.",
    ),
    Option(
        "cap_add", "spec.cap_add", kinds.texts("NAME"), "Keep a capability in spite of --cap-drop."
    ),
    Option(
        "no_new_privileges",
        "spec.no_new_privileges",
        kinds.SWITCH,
        "Programs such as sudo gain no privileges.",
        resets=True,
    ),
    Option(
        "ulimits",
        "spec.ulimits",
        kinds.texts("NAME=SOFT[:HARD]", parse_ulimit),
        "Resource limit of each command, such as nofile=1024:4096.",
        singular="ulimit",
    ),
    Option(
        "extra_hosts",
        "spec.extra_hosts",
        kinds.texts("NAME:ADDRESS", parse_extra_host),
        "Add a line to /etc/hosts.",
        singular="extra_host",
    ),
    Option(
        "hostname", "spec.hostname", kinds.text("NAME"), "Host name.", default="the sandbox's name"
    ),
    Option(
        "shm_size",
        "spec.limits.shm_size_bytes",
        kinds.SIZE,
        "Size of /dev/shm.",
        default="half of --memory",
    ),
    Option(
        "stop_grace_period",
        "spec.stop_grace_period",
        kinds.TIME_OR_ZERO,
        "Time for the processes to end at a stop or a delete.",
        default="5s",
        in_run=False,
    ),
    Option(
        "network",
        "spec.network.mode",
        kinds.choice(none=0, egress=pb.NETWORK_MODE_EGRESS),
        "Network access: none, or egress to the addresses and names of --allow and --allow-dns.",
        default="egress with one of these options, otherwise none",
        resets=True,
    ),
    Option(
        "allow",
        "spec.network.allow",
        kinds.texts("IP[/BITS][:PORTS][/tcp|/udp]", parse_address_rule),
        "Allow connections to these addresses, such as 203.0.113.0/24:443 or [2001:db8::/32]:443.",
        resets=True,
        in_compose=True,
    ),
    Option(
        "allow_dns",
        "spec.network.allow_dns",
        kinds.texts("NAME[:PORTS][/tcp|/udp]", parse_name_rule),
        "Allow connections to this name, such as example.org or *.example.org:443.",
        resets=True,
        in_compose=True,
    ),
    Option(
        "downloads",
        "spec.downloads",
        kinds.text("MODE"),
        "Where HTTP and HTTPS downloads come from: direct; cache, which the project shares; "
        "record:NAME, which also keeps them; or replay:NAME, without a network.",
        default="as in the project",
        in_compose=True,
    ),
    Option(
        "volumes",
        "spec.volumes",
        kinds.VOLUMES,
        "Mount a volume at this path, with :ro only for reading. A volume that does not exist is "
        "created. An empty one gets the files of the image, unless you add :nocopy.",
        singular="volume",
    ),
    Option(
        "mounts",
        "spec.mounts",
        kinds.texts("[IMAGE:]PATH[:MODES]", parse_mount),
        "Mount an image or snapshot://NAME read-only at this path, with :subpath=DIR only a part "
        "of it. A path without an image gets a private directory, like an anonymous volume, with "
        "the modes nocopy (it begins empty), seal (read-only after a restart) and file (seals one "
        "file).",
        singular="mount",
    ),
    Option(
        "secrets",
        "spec.secrets",
        kinds.texts("NAME[=VARIABLE]|NAME:PATH", parse_secret),
        "Give the sandbox a secret of the project, in an environment variable or in a file "
        "/run/secrets/FILE. See prismctl secret create.",
        singular="secret",
        in_compose=True,
    ),
    Option(
        "devices",
        "spec.devices",
        kinds.DEVICES,
        "Experimental: give the sandbox exclusive use of N devices of a kind, such as "
        "nvidia.com/gpu=2. `prismctl node info` lists the devices of a node.",
        singular="device",
        in_compose=True,
    ),
    Option(
        "node_selector",
        "spec.node_selector",
        kinds.PAIRS,
        "Place the sandbox only on nodes with this label.",
        in_compose=True,
    ),
    Option(
        "node",
        f"spec.node_selector.{NODE_LABEL}",
        kinds.text("NODE"),
        "Place the sandbox on this node: its exact name, or its id.",
    ),
    Option(
        "near",
        "near",
        kinds.text("NAME"),
        "Place the sandbox on the node of another one.",
        in_files=False,
        in_run=False,
    ),
    Option(
        "history",
        "spec.history",
        kinds.TIME_OR_ZERO,
        "Record each command with its output and files, for `prismctl history`, and keep that for "
        "this time after the sandbox is removed, such as 7d; 0 records nothing.",
        default="PRISM_HISTORY, or the project's setting",
        in_compose=True,
    ),
    Option(
        "history_output",
        "spec.history_output_bytes",
        kinds.SMALL_SIZE,
        "How much of the end of each command's output the history keeps, from 0 to 512Ki.",
        default="128Ki",
        in_compose=True,
    ),
    Option(
        "mark_port",
        "spec.mark_port",
        kinds.PORT,
        "With a history, programs in the sandbox can mark a step with an HTTP POST to this port "
        "of 127.0.0.1.",
        in_compose=True,
    ),
    Option(
        "model",
        "spec.model",
        kinds.text("URL"),
        "The model that an agent in the sandbox calls, such as https://api.example.com. The "
        "sandbox can reach it. With a history, each request to it becomes a step.",
        resets=True,
        in_compose=True,
    ),
    Option(
        "repeat_with_network",
        "spec.repeat_with_network",
        kinds.SWITCH,
        "With --on-node-loss restore, an interrupted command runs again even if the sandbox can "
        "reach other machines.",
        resets=True,
    ),
    Option(
        "on_node_loss",
        "spec.on_node_loss",
        kinds.choice(
            lost=pb.ON_NODE_LOSS_LOST,
            reschedule=pb.ON_NODE_LOSS_RESCHEDULE,
            restore=pb.ON_NODE_LOSS_RESTORE,
        ),
        "What to do if the node is lost: lost waits until the node comes back; reschedule starts "
        "the sandbox again on another node, without its files; with restore it goes on there, and "
        "calls only take longer.",
        default="PRISM_ON_NODE_LOSS, or the project's setting",
        in_run=False,
    ),
    Option(
        "priority",
        "spec.priority",
        kinds.PRIORITY,
        "interactive, normal, batch, or -1000 to 1000. If the cluster is full, a sandbox preempts "
        "sandboxes with a lower priority.",
        default="normal",
        resets=True,
        in_compose=True,
    ),
    Option(
        "on_preemption",
        "spec.on_preemption",
        kinds.choice(keep=0, requeue=pb.ON_PREEMPTION_REQUEUE, delete=pb.ON_PREEMPTION_DELETE),
        "What to do if a sandbox with a higher priority preempts this one: keep its files, and "
        "start it again when there is capacity; requeue it for any node, without its files; or "
        "delete it.",
        default="keep",
        resets=True,
        in_run=False,
        in_compose=True,
    ),
    Option(
        "request_id",
        "request_id",
        kinds.text("ID"),
        "Idempotency key. If you repeat the command with the same ID within an hour, it returns "
        "the first result and creates nothing. After 50,000 newer requests of the project, that "
        "time is five minutes.",
        in_run=False,
    ),
    Option(
        "wait_for_quota",
        "wait_for_quota",
        kinds.SWITCH,
        "If the project's quota is used up, wait for free quota, up to --request-timeout, instead "
        "of failing.",
        in_files=False,
        in_run=False,
    ),
    Option(
        "wait_for_node",
        "wait_for_node",
        kinds.SWITCH,
        "If no node of the cluster could ever run the sandbox, wait for one that joins, up to "
        "--request-timeout, instead of failing.",
        in_files=False,
        in_run=False,
    ),
)
OPTIONS: Final = {option.name: option for option in _ROWS}
#: The options of a container that also apply to the sandboxes in which its image is built.
BUILD_OPTIONS: Final = frozenset({
    "cpu", "memory", "disk", "node_selector", "runtime", "priority", "allow", "allow_dns",
    "downloads",
})  # fmt: skip
