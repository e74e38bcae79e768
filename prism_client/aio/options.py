"""The options of new sandboxes."""

import os
from collections.abc import Callable, Iterable, Mapping, Sequence
from numbers import Integral, Real
from typing import Any, Final, Literal, TypedDict, TypeVar

from google.protobuf.duration_pb2 import Duration
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.hardening import parse_extra_host, parse_tmpfs, parse_ulimit
from prism_client.hints import hint_for
from prism_client.ports import WAKE, check_port, public_labels
from prism_client.quantities import (
    DURATION_S_MAX,
    parse_byte_rate,
    parse_bytes,
    parse_cpu,
    parse_duration,
    parse_priority,
    parse_small_bytes,
)
from prism_client.spec_texts import parse_mount, parse_network, parse_secret, parse_volumes
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import NODE_LABEL
from prism_contract.numerals import is_integer, parse_integer
from prism_contract.specs import reset

_Value = TypeVar("_Value")

#: Long enough for a burst of a thousand sandboxes on a small cluster.
START_TIMEOUT_S: Final = 120.0
_ON_NODE_LOSS: Final = {
    "lost": pb.ON_NODE_LOSS_LOST,
    "reschedule": pb.ON_NODE_LOSS_RESCHEDULE,
    "restore": pb.ON_NODE_LOSS_RESTORE,
}


_ON_IDLE: Final = {"delete": pb.ON_IDLE_DELETE, "stop": pb.ON_IDLE_STOP}
_ON_PREEMPTION: Final = {
    "keep": pb.ON_PREEMPTION_UNSPECIFIED,
    "requeue": pb.ON_PREEMPTION_REQUEUE,
    "delete": pb.ON_PREEMPTION_DELETE,
}


class StageOptions(TypedDict, total=False):
    """The options of the sandboxes in which an image is built: see `SandboxOptions`."""

    name: str
    snapshot: str
    without_memory: bool
    reset: Sequence[str]
    cpu: float | str
    memory: int | str
    disk: int | str
    processes: int
    output_rate: int | str
    reserved_cpu: float | str
    reserved_memory: int | str
    env: Mapping[str, str]
    labels: Mapping[str, str]
    ttl: float | str
    idle_timeout: float | str
    on_idle: Literal["delete", "stop"]
    allow: Sequence[str]
    allow_dns: Sequence[str]
    downloads: str
    start_timeout: float | str
    wait_for_quota: bool
    wait_for_node: bool
    runtime: str
    privileged: bool
    read_only: bool | Literal["seal"]
    tmpfs: Sequence[str]
    cap_drop: Sequence[str]
    cap_add: Sequence[str]
    no_new_privileges: bool
    ulimits: Sequence[str]
    shm_size: int | str
    extra_hosts: Sequence[str]
    hostname: str
    stop_grace_period: float | str
    volumes: Mapping[str, str]
    mounts: Sequence[str]
    node_selector: Mapping[str, str]
    node: str
    near: str
    priority: int | Literal["interactive", "normal", "batch"]
    on_preemption: Literal["keep", "requeue", "delete"]
    on_node_loss: Literal["lost", "reschedule", "restore"]
    repeat_with_network: bool
    history: float | str
    history_output: int | str
    mark_port: int
    model: str
    start_command: bool | Sequence[str]
    ready_check: int | str
    ready_timeout: float | str
    stateless: bool
    public_ports: Sequence[int]
    wake_on_request: bool


class SandboxOptions(StageOptions, total=False):
    """The options of a new sandbox. All have defaults.

    Times are seconds, or text such as "90s", "10m" or "1h30m".

    Attributes:
        name: Name: up to 63 characters a-z, 0-9 and "-". By default the cluster chooses one.
        snapshot: Name of a snapshot to start from. The new sandbox gets the disk and the image of
            the snapshot. It also inherits the limits, environment, labels and network access of the
            original sandbox, unless other options override them. It inherits no `ttl` or
            `idle_timeout`. If the original could write to a volume, name it again in `volumes`,
            or use `reset=["volumes"]`.
        without_memory: Take only the files of the snapshot, not its running programs.
        reset: Options that a copy does not inherit, such as ["ttl", "secrets", "env.TOKEN"].
        cpu: Limit of CPU time, in cores: 0.5, or "500m". Default: 1.
        memory: Limit of memory, in bytes or such as "512Mi". Default: 2 GiB.
        disk: Size of the writable disk, in bytes or such as "20Gi". Default: 10 GiB.
        processes: Limit of processes and threads. Default: 4,096.
        output_rate: Limit for the output of all commands together, in bytes per second or such as
            "10Mi". Default: no limit.
        reserved_cpu: CPU time that is guaranteed to the sandbox even if the node is busy, in the
            format of `cpu`. Default: none; the sandbox shares the unreserved CPU time.
        reserved_memory: Memory that the node reserves for the sandbox, in the format of `memory`.
            Default: 1/64 of `memory`.
        env: Environment variables of all commands.
        labels: Labels, to find sandboxes by.
        ttl: Time to live: after it the cluster deletes the sandbox, whatever happens to this
            program. Default: never.
        idle_timeout: Time without a running command or an open port after which the cluster
            deletes or stops the sandbox. Default: never.
        on_idle: What happens after `idle_timeout`: "delete", the default, or "stop", which keeps
            the files for `start`.
        allow: Addresses that the sandbox may connect to, such as "203.0.113.0/24:443".
        allow_dns: Names that the sandbox may look up and connect to, such as "*.example.org:443".
        downloads: Where the responses to HTTP and HTTPS requests come from. "direct": the hosts.
            "cache": the sandboxes of the project share their downloads. "record:NAME" also keeps
            them as a recording. "replay:NAME": only from this recording, without a network.
            Default: the project's setting.
        start_timeout: Time to wait until the sandbox accepts commands. The time in which its node
            pulls the image does not count. If the cluster is full, the sandbox waits for other
            sandboxes to end. Default: 120 seconds.
        wait_for_quota: If the project's quota is used up, wait for free quota. This wait and the
            start together take at most `start_timeout`. Default: fail at once with QUOTA_EXCEEDED.
        wait_for_node: If no existing node could ever run the sandbox, wait at most `start_timeout`
            for a suitable node to join. Use this with autoscaling. Default: fail at once with
            NO_SUITABLE_NODE.
        runtime: The runtime that isolates the sandbox: "namespaces", "gvisor" or "vm". Default: the
            node's preferred runtime.
        privileged: Give root in the sandbox full privileges over the kernel, for Docker, systemd,
            mounts or FUSE. The sandbox then runs as a virtual machine with its own kernel. It never
            gets privileges on its node.
        read_only: Commands and file calls cannot change the root file system. Mounts stay writable.
            With "seal" it is read-only after `restart`, so copy files into it first.
        tmpfs: File systems in memory, as Docker writes them: ["/run", "/tmp:size=64m,exec"].
        cap_drop: Capabilities of Linux that no command gets: ["NET_RAW"], or ["ALL"].
        cap_add: Capabilities that commands keep in spite of `cap_drop`.
        no_new_privileges: Programs such as `sudo` gain no privileges.
        ulimits: Resource limits of each command, as NAME=SOFT[:HARD]: ["nofile=1024:4096"].
        shm_size: Size of /dev/shm, in the format of `memory`. Default: half of `memory`.
        extra_hosts: Further lines of /etc/hosts, as NAME:ADDRESS: ["db:10.0.0.5"].
        hostname: What `hostname` prints. Default: the name of the sandbox.
        stop_grace_period: Time between SIGTERM and SIGKILL when the sandbox is stopped or deleted.
            Default: 5 s.
        volumes: Volumes by name, with their paths in the sandbox: {"data": "/data", "models":
            "/models:ro"}. With ":ro" the sandbox can only read. Missing volumes are created.
            An empty one gets the files that the image has at the path, unless you add ":nocopy".
        mounts: Images and snapshots to mount read-only, on any node: ["data/imagenet:v1:/data",
            "snapshot://task:/tests:subpath=/repo/tests"]. A path without an image mounts a private
            directory over that path, like an anonymous volume: ["/cache", "/src:nocopy,seal"]. With
            "seal" it is read-only after `restart`, so copy files into it first.
            "/etc/app.conf:file,seal" does that for one file.
        secrets: Secrets of the project, each as "NAME" or "NAME=VARIABLE" for an environment
            variable, or "NAME:/run/secrets/FILE" for a file in memory.
        devices: Devices for the exclusive use of the sandbox: the number of each kind, such as
            {"nvidia.com/gpu": 1}. Experimental.
        node_selector: Labels that the node must have.
        node: Name or id of the only node on which it may run.
        near: Name of another sandbox, on whose node this one is placed.
        priority: "interactive" (100), "normal" (0, the default), "batch" (−100), or −1000 to 1000.
            If the cluster is full, a sandbox preempts sandboxes with a lower priority.
        on_preemption: What happens if this sandbox is preempted: "keep" ends its programs, keeps
            its files, and starts it again when its node has capacity; "requeue" creates it again on
            any node, without its files; "delete" deletes it. Default: "keep".
        on_node_loss: What happens if the node of the sandbox is lost: "lost" ends the sandbox,
            "reschedule" creates it again on another node, without its files. With "restore" it goes
            on there, and calls only take longer. Default: PRISM_ON_NODE_LOSS, then the project's
            setting.
        repeat_with_network: With "restore", an interrupted command runs again even if the sandbox
            can reach other machines. Default: whether PRISM_REPEAT_WITH_NETWORK is 1.
        history: Record a history: each command and each file operation that writes, with the
            resulting files. The value says how long the history is kept after the sandbox is
            deleted, such as "7d"; see `Prism.history`. 0 records nothing. Default: PRISM_HISTORY,
            then the project's setting.
        history_output: How much of the end of each command's output the history keeps, in bytes or
            such as "16Ki". From 0 to 512 KiB. Default: 128 KiB.
        mark_port: With a history, programs in the sandbox can mark a step with an HTTP POST to this
            port of 127.0.0.1.
        model: The URL of the model that an agent in the sandbox calls, such as
            "https://api.example.com". The sandbox can reach it. With a history, each request to it
            becomes a step.
        start_command: True starts the image's own command, such as a database; a sequence replaces
            its arguments. It runs again after a restore, and in each copy.
        ready_check: With `start_command`: a port that must accept connections, or a shell command
            that must succeed. After each start, commands and connections wait for that.
        ready_timeout: How long they wait. Then commands fail once with the reason SERVER_NOT_READY.
            Default: 60 s.
        stateless: With `start_command`: its restart is harmless, so a recovery from the loss of a
            node may hide it. Otherwise each recovery raises one `SandboxRestoredError`.
        public_ports: Ports that everybody can reach through the gateway. Other ports need a signed
            URL from `url`, or a token.
        wake_on_request: Resume or start a paused or stopped sandbox when a request arrives for one
            of its ports, or for ssh.
    """

    secrets: Sequence[str]
    devices: Mapping[str, int]


#: The option name for each request field whose name differs from it.
_OPTION_OF_FIELD: Final = {
    "limits.cpu_millicores": "cpu",
    "limits.memory_bytes": "memory",
    "limits.disk_bytes": "disk",
    "limits.processes_max": "processes",
    "limits.output_bytes_per_second": "output_rate",
    "limits.reserved_cpu_millicores": "reserved_cpu",
    "limits.reserved_memory_bytes": "reserved_memory",
    "limits.shm_size_bytes": "shm_size",
    "history_output_bytes": "history_output",
    "network.allow": "allow",
    "network.allow_dns": "allow_dns",
    "start_command.args": "start_command",
    "start_command.ready_check": "ready_check",
    "start_command.ready_timeout": "ready_timeout",
    "start_command.stateless": "stateless",
}
_FIELD_OF_OPTION: Final = {option: field for field, option in _OPTION_OF_FIELD.items()} | {
    "allow": "network",
    "allow_dns": "network",
    "start_command": "start_command",
    "wake_on_request": f"labels.{next(iter(WAKE))}",
}
#: In a request, these values look like a missing option. So a copy would inherit the option.
_DEFAULTS: Final[dict[str, list[object]]] = {
    "on_preemption": ["keep"], "priority": [0, "normal"],
    "privileged": [False], "start_command": [False], "wake_on_request": [False],
    "allow": [[], ()], "allow_dns": [[], ()], "network": ["none"], "repeat_with_network": [False],
    "model": [""], "read_only": [False], "no_new_privileges": [False],
}  # fmt: skip


def reset_fields(options: Mapping[str, Any]) -> list[str]:
    """Return `SandboxSpec.reset` for some options. Raises an InvalidArgumentError."""
    names = [check_text("reset", it) for it in options.get("reset") or ()]
    names += (name for name, it in options.items() if it in _DEFAULTS.get(name, ()))
    paths = [_FIELD_OF_OPTION.get(it, it) for it in names]
    reset(pb.SandboxSpec(), paths)
    return paths


def name_option(message: str) -> str:
    """Replace the request field at the start of an error message by the name of its option."""
    field, colon, rest = message.partition(": ")
    name, bracket, key = field.removeprefix("spec.").partition("[")
    if not colon or (name == field and name not in _OPTION_OF_FIELD):
        return message
    return f"{_OPTION_OF_FIELD.get(name, name)}{bracket}{key}: {rest}"


def check_texts(name: str, values: Mapping[str, str] | None) -> Mapping[str, str] | None:
    """Check that an option has only strings, and return them. Protobuf's error names no option.

    Raises:
        TypeError: The option does not have key-value pairs, or a key or a value is not a string.
        InvalidArgumentError: A text cannot be sent; see `encode_text`.
    """
    if values is not None and not isinstance(values, Mapping):
        raise TypeError(f'{name}: {values!r} must be a dictionary, such as {{"name": "value"}}')
    for key, value in (values or {}).items():
        if not isinstance(key, str) or not isinstance(value, str):
            raise TypeError(f"{name}: {key!r} and {value!r} must both be text")
        encode_text(name, key)
        encode_text(name, value)
    return values


def check_list(name: str, value: object) -> None:
    """Raise a TypeError for a single value in place of a list: a text would give its letters."""
    if isinstance(value, str) or not isinstance(value, Iterable | bool | None):
        raise TypeError(f"{name}: {value!r} must be in a list: [{value!r}]")


def _check_numbers(name: str, values: Mapping[str, int]) -> Mapping[str, int]:
    if not isinstance(values, Mapping):
        raise TypeError(f'{name}: {values!r} must be a dictionary, such as {{"nvidia.com/gpu": 1}}')
    for key, value in values.items():
        if not isinstance(key, str) or not isinstance(value, Integral) or isinstance(value, bool):
            raise TypeError(f"{name}: {key!r}: {value!r} must be text and a whole number")
    return values


def check_text(name: str, value: object) -> str:
    """Check that an argument is a string, and return it. Protobuf's error names no argument.

    Raises:
        TypeError: The value is not text.
        InvalidArgumentError: It cannot be sent; see `encode_text`.
    """
    if not isinstance(value, str):
        hint = "its `snapshot`" if name == "snapshot" and hasattr(value, "gap") else "str()"
        if name == "sandbox":
            hint = "its `sandbox_id`" if hasattr(value, "sandbox_id") else "its `id`"
        raise TypeError(f"{name}: {value!r} must be text; use {hint}")
    encode_text(name, value)
    return value


def encode_text(name: str, text: str) -> bytes:
    """Return a text in UTF-8.

    Raises:
        InvalidArgumentError: The text has a lone surrogate, such as half an emoji from a language
            model, or a byte of a file name that is not UTF-8.
    """
    try:
        return text.encode()
    except UnicodeEncodeError as error:
        part = text[error.start : error.end]
        raise InvalidArgumentError(
            f"{name}: {part!r} at position {error.start} cannot be encoded in UTF-8", field=name
        ) from None


def to_argv(command: str | Sequence[str]) -> Sequence[str]:
    """Return the program and the arguments of a command; a text is run by `sh -c`.

    Raises:
        TypeError: The command is neither a text nor a sequence of texts.
        InvalidArgumentError: It cannot be sent; see `encode_text`.
    """
    if isinstance(command, str):
        return ["/bin/sh", "-c", check_text("command", command)]
    if not isinstance(command, Sequence):
        raise TypeError(f"command: {command!r} must be text, or a sequence of texts")
    return [check_text("command", part) for part in command]


def to_seconds(name: str, duration: float | str) -> float:
    """Return the seconds of a duration, which can also be text such as "10m".

    Args:
        name: Name of the argument, for error messages.
        duration: The duration.

    Raises:
        InvalidArgumentError: The text is not a duration, or it is out of range.
        TypeError: The duration is neither a number nor text.
    """
    if isinstance(duration, str):
        return _parse(name, parse_duration, duration)
    if not isinstance(duration, Real) or isinstance(duration, bool):
        raise TypeError(f'{name}: {duration!r} must be seconds, or text such as "10m"')
    # The negated comparison also rejects NaN.
    if duration < -DURATION_S_MAX or not duration <= DURATION_S_MAX:
        raise InvalidArgumentError(
            f"{name}: {duration} is out of range: at most a hundred years", field=name
        )
    return float(duration)


def positive_duration(name: str, duration: float | str | None) -> Duration | None:
    """Return a protobuf duration; None for None.

    Raises:
        InvalidArgumentError: The duration is not above 0, which protobuf cannot tell from None.
        TypeError: The duration is neither a number nor text.
    """
    if duration is None:
        return None
    seconds = to_seconds(name, duration)
    if seconds <= 0:
        raise InvalidArgumentError(f"{name} must be above 0, not {duration}", field=name)
    return to_duration(seconds)


def new_ttl(ttl: float | str | None) -> Duration | None:
    """Return the `ttl` of an update, in which "never" removes the time to live; None for None.

    Raises:
        InvalidArgumentError: It is not above 0. A caller could mean "now" by 0.
        TypeError: It is neither a number nor text.
    """
    if ttl is None:
        return None
    if ttl == "never":
        return Duration()
    duration = to_duration(max(to_seconds("ttl", ttl), 0))
    if duration == Duration():
        raise InvalidArgumentError(
            f'ttl must be above 0, not {ttl}; to remove it, use "never"', field="ttl"
        )
    return duration


def to_duration(seconds: float | None) -> Duration | None:
    """Return a protobuf duration; None for None."""
    if seconds is None:
        return None
    duration = Duration()
    duration.FromNanoseconds(round(seconds * 1e9))
    return duration


def make_request(image: str, options: SandboxOptions) -> pb.CreateSandboxRequest:
    """Return the request that creates a sandbox.

    Raises:
        InvalidArgumentError: An option has an invalid value.
        TypeError: There is no option with this name, or its value has a wrong type.
    """
    unknown = options.keys() - SandboxOptions.__annotations__.keys()
    if unknown:
        hint = hint_for("SandboxOptions", unknown)
        raise TypeError(f"a sandbox has no option {', '.join(sorted(unknown))}{hint}")
    _check_types(options)
    allow = options.get("allow", ())
    allow_dns = options.get("allow_dns", ())
    spec = pb.SandboxSpec(
        image="" if image == "host" else check_text("image", image),
        limits=pb.Limits(
            cpu_millicores=to_millicores("cpu", options.get("cpu")),
            memory_bytes=to_bytes("memory", options.get("memory")),
            disk_bytes=to_bytes("disk", options.get("disk")),
            processes_max=options.get("processes", 0),
            output_bytes_per_second=_output_rate(options.get("output_rate")),
            reserved_cpu_millicores=to_millicores("reserved_cpu", options.get("reserved_cpu")),
            reserved_memory_bytes=to_bytes("reserved_memory", options.get("reserved_memory")),
            shm_size_bytes=to_bytes("shm_size", options.get("shm_size")),
        ),
        env=check_texts("env", options.get("env")),
        labels={
            **(check_texts("labels", options.get("labels")) or {}),
            **public_labels(options.get("public_ports", ())),
            **(WAKE if options.get("wake_on_request") else {}),
        },
        ttl=positive_duration("ttl", options.get("ttl")),
        idle_timeout=positive_duration("idle_timeout", options.get("idle_timeout")),
        on_idle=_ON_IDLE.get(options.get("on_idle", ""), pb.ON_IDLE_UNSPECIFIED),
        runtime=options.get("runtime", ""),
        privileged=options.get("privileged", False),
        without_memory=options.get("without_memory", False),
        reset=reset_fields(options),
        network=parse_network(allow, allow_dns) if allow or allow_dns else None,
        downloads=options.get("downloads", ""),
        priority=parse_priority(options.get("priority", 0)),
        on_preemption=_ON_PREEMPTION[options.get("on_preemption", "keep")],
        on_node_loss=_ON_NODE_LOSS.get(
            options.get("on_node_loss", ""), pb.ON_NODE_LOSS_UNSPECIFIED
        ),
        repeat_with_network=options.get("repeat_with_network", False),
        history=history_option(options.get("history")),
        history_output_bytes=_history_output(options.get("history_output")),
        mark_port=check_port(port) if (port := options.get("mark_port")) else 0,
        model=options.get("model", ""),
        node_selector=check_texts("node_selector", options.get("node_selector")),
        volumes=parse_volumes(check_texts("volumes", options.get("volumes")) or {}),
        mounts=[parse_mount(check_text("mounts", it)) for it in options.get("mounts", ())],
        secrets=[parse_secret(check_text("secrets", it)) for it in options.get("secrets", ())],
        devices=_check_numbers("devices", options.get("devices", {})),
        start_command=_start_command(options),
    )
    spec.MergeFrom(_hardening(options))
    apply_environment(spec)
    if node := options.get("node"):
        spec.node_selector[NODE_LABEL] = node
    return pb.CreateSandboxRequest(
        name=options.get("name", ""),
        spec=spec,
        wait_until=pb.WAIT_UNTIL_COMMITTED,
        wait_for_quota=options.get("wait_for_quota", False),
        wait_for_node=options.get("wait_for_node", False),
        near=options.get("near", ""),
    )


def _hardening(options: SandboxOptions) -> pb.SandboxSpec:
    """Return a spec with only the options that harden a sandbox."""
    read_only = options.get("read_only", False)
    if read_only not in (True, False, "seal"):
        raise TypeError(f'read_only: {read_only!r} must be True, False or "seal"')
    grace = options.get("stop_grace_period")
    grace_s = None if grace is None else to_seconds("stop_grace_period", grace)

    def texts(name: str) -> list[str]:
        given: Any = options.get(name, ())
        check_list(name, given)
        return [check_text(name, it) for it in given]

    return pb.SandboxSpec(
        read_only=bool(read_only),
        seal=read_only == "seal",
        tmpfs=map(parse_tmpfs, texts("tmpfs")),
        cap_drop=texts("cap_drop"),
        cap_add=texts("cap_add"),
        no_new_privileges=options.get("no_new_privileges", False),
        ulimits=map(parse_ulimit, texts("ulimits")),
        extra_hosts=map(parse_extra_host, texts("extra_hosts")),
        hostname=check_text("hostname", options.get("hostname", "")),
        stop_grace_period=to_duration(grace_s),
    )


def _start_command(options: SandboxOptions) -> pb.StartCommand | None:
    args = options.get("start_command", False)
    check = options.get("ready_check")
    timeout = positive_duration("ready_timeout", options.get("ready_timeout"))
    stateless = options.get("stateless")
    if args is False:
        # False is refused too, because a copy would ignore it, and inherit the original's value.
        given = {"ready_check": check, "ready_timeout": timeout, "stateless": stateless}
        for name, value in given.items():
            if value is not None:
                raise InvalidArgumentError(f"{name}: give start_command too", field=name)
        return None
    texts = [] if args is True else [check_text("start_command", it) for it in args]
    start = pb.StartCommand(args=texts, ready_timeout=timeout, stateless=bool(stateless))
    if check is not None:
        start.MergeFrom(parse_ready_check(check))
    return start


def parse_ready_check(check: int | str) -> pb.StartCommand:
    """Return a start command that has only a readiness check: a port, or else a command."""
    text = str(check) if type(check) is int else check_text("ready_check", check)
    if is_integer(text, signed=True):
        return pb.StartCommand(ready_port=parse_integer(text[:9], signed=True))
    return pb.StartCommand(ready_command=text)


def _output_rate(rate: int | str | None) -> int:
    if isinstance(rate, str):
        return _parse("output_rate", parse_byte_rate, rate)
    return to_bytes("output_rate", rate)


def _history_output(size: int | str | None) -> int | None:
    if isinstance(size, str):
        return _parse("history_output", parse_small_bytes, size)
    return None if size is None else to_bytes("history_output", size)


def apply_environment(spec: pb.SandboxSpec) -> None:
    """Add the defaults from the environment to a spec. Raises an InvalidArgumentError."""
    if not spec.HasField("history") and (history := history_option()) is not None:
        spec.history.CopyFrom(history)
    if choice := os.environ.get("PRISM_ON_NODE_LOSS"):
        # Not "reschedule": a program that has not asked for it would silently lose its files.
        if choice not in ("lost", "restore"):
            raise InvalidArgumentError(f"PRISM_ON_NODE_LOSS: use lost or restore, not {choice!r}")
        spec.default_on_node_loss = _ON_NODE_LOSS[choice]
    is_turned_off = "repeat_with_network" in spec.reset
    if os.environ.get("PRISM_REPEAT_WITH_NETWORK") == "1" and not is_turned_off:
        spec.repeat_with_network = True


def history_option(retention: float | str | None = None) -> Duration | None:
    """Return `SandboxSpec.history` for an option, or else for PRISM_HISTORY, if that is set."""
    if retention is None:
        name = "PRISM_HISTORY"
        retention = os.environ.get("PRISM_HISTORY") or None
    else:
        name = "history"
    return None if retention is None else to_duration(to_seconds(name, retention))


def _check_types(options: SandboxOptions) -> None:
    """Check the types that no option parser checks. Protobuf's errors name no option.

    Raises:
        TypeError: A value has a wrong type.
    """
    for name in (
        "allow",
        "allow_dns",
        "mounts",
        "secrets",
        "public_ports",
        "start_command",
        "reset",
    ):
        check_list(name, options.get(name))
    for name in ("name", "snapshot", "runtime", "downloads", "model", "node", "near"):
        check_text(name, options.get(name) or "")
    for name, words, default in (
        ("on_idle", _ON_IDLE, "delete"),
        ("on_node_loss", _ON_NODE_LOSS, "lost"),
        ("on_preemption", _ON_PREEMPTION, "keep"),
    ):
        if (choice := options.get(name, default)) not in words:
            text = f"{name} must be one of {', '.join(words)}, not {choice!r}"
            raise InvalidArgumentError(text, field=name)
    if not isinstance(value := options.get("processes"), Integral | None):
        raise TypeError(f"processes: {value!r} must be a whole number")


def to_bytes(name: str, size: int | str | None) -> int:
    """Return a size such as "2Gi" in bytes; 0 for None.

    Raises:
        InvalidArgumentError: The text is not a size.
        TypeError: The size is neither a whole number nor text. The message names the argument
            `name`.
    """
    if isinstance(size, str):
        return _parse(name, parse_bytes, size)
    if not isinstance(size, Integral | None):
        raise TypeError(f'{name}: {size!r} must be a number of bytes, or text such as "512Mi"')
    return size or 0


def to_millicores(name: str, cores: float | str | None) -> int:
    """Return a number of cores such as 0.5 or "500m" in millicores; 0 for None.

    Raises:
        InvalidArgumentError: The value is not a valid number of cores. The message names the
            argument `name`.
    """
    return 0 if cores is None else _parse(name, parse_cpu, str(cores))


def _parse(name: str, parse: Callable[[str], _Value], text: str) -> _Value:
    """Return the value of a text. An error names the argument."""
    try:
        return parse(text)
    except InvalidArgumentError as error:
        raise InvalidArgumentError(f"{name}: {error.message}", field=name) from None


def start_timeout_s(options: SandboxOptions) -> float:
    """Return how long to wait for the start of a sandbox with these options."""
    return to_seconds("start_timeout", options.get("start_timeout", START_TIMEOUT_S))
