"""The options of new sandboxes as keyword arguments of the SDK, and their request.

`prism_client/options/table.py` defines what each option means.
"""

import os
from collections.abc import Mapping, Sequence
from typing import Any, Final, Literal, TypedDict

from google.protobuf.duration_pb2 import Duration
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.arguments import (
    check_text,
    to_duration,
    to_seconds,
)
from prism_client.hints import hint_for
from prism_client.options.apply import apply_options
from prism_client.options.table import OPTIONS
from prism_contract.errors import InvalidArgumentError

#: Long enough for a burst of a thousand sandboxes on a small cluster.
START_TIMEOUT_S: Final = 120.0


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
    on_idle: Literal["delete", "stop", "pause"]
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
    start_command: bool | str | Sequence[str]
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
        idle_timeout: Time without a command, a file call or a connection to a port, after which
            `on_idle` happens. A server that only listens does not count. Default: never.
        on_idle: What happens after `idle_timeout`. "delete" waits for all running commands. "stop"
            keeps the files, and "pause" also keeps the programs. These two do not wait for the
            start command, background commands or silent connections, and the next call wakes the
            sandbox. Default: "delete".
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
        on_node_loss: What happens if the node of the sandbox is lost: With "lost", the sandbox is
            in the state LOST until its node returns. "reschedule" creates it again on another node,
            without its files. With "restore" it continues there with its files, and calls wait for
            that. Default: PRISM_ON_NODE_LOSS, then the project's setting.
        repeat_with_network: With `on_node_loss="restore"`, an interrupted command runs again even
            if the sandbox can reach other machines. Default: on if PRISM_REPEAT_WITH_NETWORK is 1.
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
            its arguments, and so does a string, which `sh -c` runs. The command runs again after a
            restore, and in each copy.
        ready_check: With `start_command`: a port that must accept connections, or a shell command
            that must succeed. After each start, commands and connections wait for that.
        ready_timeout: How long commands wait for `ready_check`. Then they fail once with the reason
            SERVER_NOT_READY. Default: 60 s.
        stateless: With `start_command`: its restart is harmless, so a recovery from the loss of a
            node need not report it. Otherwise each recovery raises one `SandboxRestoredError`.
        public_ports: Ports that everybody can reach through the gateway. Other ports need a signed
            URL from `url`, or a token.
        wake_on_request: Resume or start a paused or stopped sandbox when a request arrives for one
            of its ports, or for ssh.
    """

    secrets: Sequence[str]
    devices: Mapping[str, int]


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
    check_text("snapshot", options.get("snapshot") or "")
    return request_for({**options, "image": check_text("image", image)})


def request_for(options: Mapping[str, Any]) -> pb.CreateSandboxRequest:
    """Like `make_request`, for any options of the table, also those that the SDK does not offer.

    The server answers as soon as the sandbox is committed. So the name is known early, and the
    caller can show the progress and clean up.
    """
    request = pb.CreateSandboxRequest(
        name=check_text("name", options.get("name") or ""),
        spec=pb.SandboxSpec(limits=pb.Limits()),
        wait_until=pb.WAIT_UNTIL_COMMITTED,
    )
    apply_options(request, options)
    apply_environment(request.spec)
    return request


def apply_environment(spec: pb.SandboxSpec) -> None:
    """Add the defaults from the environment to a spec. Raises an InvalidArgumentError."""
    if not spec.HasField("history") and (history := history_option()) is not None:
        spec.history.CopyFrom(history)
    if choice := os.environ.get("PRISM_ON_NODE_LOSS"):
        # Not "reschedule": a program that has not asked for it would silently lose its files.
        if choice not in ("lost", "restore"):
            raise InvalidArgumentError(f"PRISM_ON_NODE_LOSS: use lost or restore, not {choice!r}")
        spec.default_on_node_loss = OPTIONS["on_node_loss"].parse(choice)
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


def start_timeout_s(options: SandboxOptions) -> float:
    """Return how long to wait for the start of a sandbox with these options."""
    return to_seconds("start_timeout", options.get("start_timeout", START_TIMEOUT_S))
