"""Checks the specs of sandboxes and their changes, and converts them to their stored form."""

import functools
import posixpath
from collections.abc import Sequence
from typing import Any, Final

from google.protobuf import duration_pb2
from msgspec.structs import replace
from prism.sandbox.v1 import sandbox_pb2

from prism_contract import limits, names
from prism_contract.downloads import Mode, parse_downloads
from prism_contract.egress import RULES_MAX
from prism_contract.errors import InvalidArgumentError
from prism_contract.hardening import is_hardened
from prism_contract.image_names import parse_image, snapshot_name
from prism_contract.model_urls import parse_model_url
from prism_control.api.sandboxes.hardening import check_hardening, check_tmpfs
from prism_control.api.sandboxes.network import parse_network, parse_private_network
from prism_control.api.secrets import parse_secrets
from prism_control.calls.validation import check_count, fingerprint, format_size, parse_duration_ms
from prism_control.encoding.rows import duration
from prism_control.state.specs import (
    Counts,
    Egress,
    ImageMount,
    OnNodeLoss,
    OnPreemption,
    Spec,
    VolumeMount,
    counts,
    pairs,
)

#: Size of the cache for specs. Each may have 256 KiB of environment variables.
_SPECS_MAX: Final = 64
#: Larger than a spec whose fields all have their maximum size.
_SPEC_BYTES_MAX: Final = 512 * limits.KIB

#: Maximum number of device kinds in one spec.
_DEVICE_KINDS_MAX: Final = 16

#: Longer than any path in practice. The paths are a part of the replicated state.
_PATH_LENGTH_MAX: Final = 1024
#: Each directory above a mounted image is a mount, and the kernel needs quadratic time for them.
_MOUNT_DEPTH_MAX: Final = 32
#: Directories whose file systems belong to the kernel.
_KERNEL_DIRECTORIES: Final = ("/dev", "/proc", "/sys")
#: The limits that no update can change.
_FIXED_LIMITS: Final = ("open_files_max", "output_bytes_per_second", "shm_size_bytes")


def check_spec_size(size: int) -> None:
    """Raise InvalidArgumentError if parsing a spec of this size would delay all other calls."""
    if size > _SPEC_BYTES_MAX:
        raise InvalidArgumentError(
            f"spec: {size} bytes; use at most {_SPEC_BYTES_MAX}", field="spec"
        )


def parse_create(request: sandbox_pb2.CreateSandboxRequest) -> tuple[Spec, bytes, int]:
    """Return the spec of a create request, the request's fingerprint, and the spec's encoded size.

    The fingerprint does not include how the caller waits.

    Raises:
        InvalidArgumentError: A field of the spec is out of range.
    """
    data = request.spec.SerializeToString()
    check_spec_size(len(data))
    spec, digest = _parse_encoded_spec(data)
    if snapshot_id := request.snapshot_id:
        if not snapshot_name(spec.image):
            raise InvalidArgumentError(
                "snapshot_id: spec.image is no snapshot", field="snapshot_id"
            )
        spec = replace(spec, snapshot_id=names.validate_name(snapshot_id, "snapshot_id"))
    # Most requests have only a spec, often the same one: then the cached fingerprint is right.
    if request.name or request.near or snapshot_id or not (data or request.HasField("spec")):
        digest = fingerprint(request, "wait_until", "wait_for_quota", "wait_for_node")
    return spec, digest, len(data)


def removes_ttl(request: sandbox_pb2.UpdateSandboxRequest) -> bool:
    """Return whether an update removes the time to live."""
    return request.HasField("ttl") and not (request.ttl.seconds or request.ttl.nanos)


def parse_new_ttl_ms(request: sandbox_pb2.UpdateSandboxRequest) -> int:
    """Return the time to live of an update; 0 if it sets none.

    Raises:
        InvalidArgumentError: It is out of range.
    """
    is_set = request.HasField("ttl") and not removes_ttl(request)
    return _lifetime_ms(request.ttl if is_set else None, "ttl")


def parse_new_agent_fields(
    request: sandbox_pb2.UpdateSandboxRequest,
) -> tuple[tuple[int, bytes], ...]:
    """Return the `UpdateSandbox.for_agent` of an update.

    Raises:
        InvalidArgumentError: A field is invalid.
    """
    changes: dict[str, Any] = {}
    if request.remove_start_command:
        if request.HasField("start_command"):
            text = "remove_start_command: cannot be used with start_command"
            raise InvalidArgumentError(text, field="remove_start_command")
        changes["start_command"] = None
    elif request.HasField("start_command"):
        given = sandbox_pb2.SandboxSpec(start_command=request.start_command)
        given.start_command.on_demand = False
        changes["start_command"] = _check_start_command(given, image="")
    if request.HasField("idle_timeout"):
        timeout = request.idle_timeout if request.idle_timeout.ByteSize() else None
        changes["idle_timeout"] = duration(_lifetime_ms(timeout, "idle_timeout"))
    if request.on_idle:
        # `check_new_agent_fields` looks for the timeout.
        given = sandbox_pb2.SandboxSpec(on_idle=request.on_idle, idle_timeout=duration(1))
        changes["on_idle"] = _check_on_idle(given)
    fields = sandbox_pb2.SandboxSpec.DESCRIPTOR.fields_by_name
    return tuple(
        (fields[name].number, sandbox_pb2.SandboxSpec(**{name: value}).SerializeToString())
        for name, value in changes.items()
    )


def check_new_agent_fields(request: sandbox_pb2.UpdateSandboxRequest, spec: Spec) -> None:
    """Raise InvalidArgumentError if an update does not fit the other settings of its sandbox."""
    if request.HasField("start_command"):
        given = sandbox_pb2.SandboxSpec(start_command=request.start_command)
        _check_start_command(given, spec.image)
    if request.on_idle:
        is_new = request.HasField("idle_timeout")
        timed = request if is_new else sandbox_pb2.SandboxSpec.FromString(spec.for_agent)
        if not timed.idle_timeout.ByteSize():
            raise InvalidArgumentError("on_idle: give an idle timeout too", field="on_idle")


def parse_new_limits(requested: sandbox_pb2.Limits) -> dict[str, int]:
    """Return the limits and reservations of an update, by name; 0 means no change.

    Raises:
        InvalidArgumentError: A limit is out of range, or cannot change after the create.
    """
    if requested.open_files_max:
        raise InvalidArgumentError(
            "limits.open_files_max: cannot change, because each process gets it when it starts",
            field="limits.open_files_max",
        )
    for name in _FIXED_LIMITS:
        if getattr(requested, name):
            raise InvalidArgumentError(
                f"limits.{name}: cannot change after the sandbox is created", field=f"limits.{name}"
            )
    return {
        name: _amount(name, getattr(requested, name), 0, minimum, maximum, "limits.")
        for name, (minimum, maximum) in _RANGES.items()
        if name not in _FIXED_LIMITS
    }


def parse_new_network(request: sandbox_pb2.UpdateSandboxRequest) -> Egress | None:
    """Return the network rules of an update; None if they do not change.

    Raises:
        InvalidArgumentError: They are invalid, or would change more than the rules.
    """
    if not request.HasField("network"):
        return None
    if request.network.HasField("private"):
        raise InvalidArgumentError(
            "network.private: cannot change after the sandbox is created", field="network.private"
        )
    rules = parse_network(request.network, "network")
    if rules is None:
        raise InvalidArgumentError(
            "network.mode: must be NETWORK_MODE_EGRESS; without rules, it allows nothing",
            field="network.mode",
        )
    return rules


@functools.lru_cache(maxsize=_SPECS_MAX)
def _parse_encoded_spec(data: bytes) -> tuple[Spec, bytes]:
    """Parse an encoded spec. Also return the fingerprint of a request with only this spec."""
    proto = sandbox_pb2.SandboxSpec.FromString(data)
    return _convert_spec(proto), fingerprint(sandbox_pb2.CreateSandboxRequest(spec=proto))


def _convert_spec(proto: sandbox_pb2.SandboxSpec) -> Spec:
    image = proto.image or names.HOST_IMAGE
    if not snapshot_name(image, "spec.image"):
        parse_image(image, "spec.image")
    if proto.runtime:
        names.validate_name(proto.runtime, "spec.runtime")
    if abs(proto.priority) > limits.PRIORITY_MAX:
        raise InvalidArgumentError(
            f"spec.priority: must be -{limits.PRIORITY_MAX} to {limits.PRIORITY_MAX}, not "
            f"{proto.priority}",
            field="spec.priority",
        )
    for field, enum in (
        ("on_node_loss", sandbox_pb2.OnNodeLoss),
        ("default_on_node_loss", sandbox_pb2.OnNodeLoss),
        ("on_preemption", sandbox_pb2.OnPreemption),
    ):
        if (value := getattr(proto, field)) not in enum.values():
            raise InvalidArgumentError(
                f"spec.{field}: must be one of {', '.join(enum.keys())}, not {value}",
                field=f"spec.{field}",
            )
    parse_downloads(proto.downloads, "spec.downloads")
    requested = proto.limits
    # If the reservation is above the default limit, the user wants a higher limit too.
    cpu_millicores = _limit(
        "cpu_millicores",
        requested,
        max(limits.CPU_MILLICORES_DEFAULT, _limit("reserved_cpu_millicores", requested, 0)),
    )
    memory_bytes = _limit(
        "memory_bytes",
        requested,
        max(limits.MEMORY_BYTES_DEFAULT, _limit("reserved_memory_bytes", requested, 0)),
    )
    return Spec(
        image=image,
        cpu_millicores=cpu_millicores,
        memory_bytes=memory_bytes,
        reserved_cpu_millicores=_reserved("cpu_millicores", requested, cpu_millicores, 0),
        reserved_memory_bytes=_reserved(
            "memory_bytes", requested, memory_bytes, memory_bytes // limits.RESERVED_MEMORY_DIVISOR
        ),
        disk_bytes=_limit("disk_bytes", requested, limits.DISK_BYTES_DEFAULT),
        processes_max=_limit("processes_max", requested, limits.PROCESSES_DEFAULT),
        for_agent=_check_for_agent(proto, image).SerializeToString(deterministic=True),
        labels=pairs(names.validate_labels(proto.labels, "spec.labels")),
        ttl_ms=_lifetime_ms(proto.ttl if proto.HasField("ttl") else None, "spec.ttl"),
        runtime=proto.runtime,
        on_node_loss=OnNodeLoss(proto.on_node_loss or OnNodeLoss.LOST),
        priority=proto.priority,
        on_preemption=OnPreemption(proto.on_preemption or OnPreemption.KEEP),
        node_selector=pairs(names.validate_labels(proto.node_selector, "spec.node_selector")),
        egress=parse_network(proto.network, "spec.network"),
        private=parse_private_network(proto.network, "spec.network"),
        secrets=parse_secrets(proto.secrets, proto.env, "spec.secrets"),
        volumes=parse_volumes(proto.volumes, "spec.volumes"),
        devices=_parse_devices(proto),
        downloads=proto.downloads,
        privileged=proto.privileged,
        history_ms=_history_ms(proto),
        image_mounts=_parse_image_mounts(proto, "spec.mounts"),
        model=_check_model(proto),
        is_hardened=is_hardened(proto),
    )


def _check_model(proto: sandbox_pb2.SandboxSpec) -> str:
    parse_model_url(proto.model, "spec.model")
    if proto.model and parse_downloads(proto.downloads, "spec.downloads").mode is Mode.REPLAY:
        raise InvalidArgumentError(
            "spec.model: a sandbox that replays a recording has no network", field="spec.model"
        )
    if proto.model:  # it takes the place of one rule
        check_count(len(proto.network.allow), RULES_MAX - 1, "spec.network.allow")
    return proto.model


def _history_ms(proto: sandbox_pb2.SandboxSpec) -> int:
    history_ms = parse_duration_ms(proto.history, "spec.history", 0, limits.TTL_S_MAX)
    if (
        proto.HasField("history")
        and not history_ms
        and proto.on_node_loss == sandbox_pb2.ON_NODE_LOSS_RESTORE
    ):
        raise InvalidArgumentError(
            "spec.history: on_node_loss is restore, which needs a history: leave out one of "
            "the two options",
            field="spec.history",
        )
    return history_ms


def _check_for_agent(proto: sandbox_pb2.SandboxSpec, image: str) -> sandbox_pb2.SandboxSpec:
    """Return the fields that only the agent reads, checked and with their defaults.

    A field that is neither here nor in `_convert_spec` does not reach the agent.
    """
    idle_timeout = proto.idle_timeout if proto.HasField("idle_timeout") else None
    checked = sandbox_pb2.SandboxSpec(
        limits=sandbox_pb2.Limits(
            open_files_max=_limit("open_files_max", proto.limits, limits.OPEN_FILES_DEFAULT),
            output_bytes_per_second=_limit("output_bytes_per_second", proto.limits, 0),
            shm_size_bytes=_limit("shm_size_bytes", proto.limits, 0),
        ),
        env=names.validate_env(proto.env, "spec.env"),
        idle_timeout=duration(_lifetime_ms(idle_timeout, "spec.idle_timeout")),
        on_idle=_check_on_idle(proto),
        start_command=_check_start_command(proto, image),
        parent=_check_parent(proto.parent) if proto.HasField("parent") else None,
        history_output_bytes=_check_history_output(proto),
        mark_port=_amount("mark_port", proto.mark_port, 0, 1, 65_535, "spec."),
        repeat_with_network=proto.repeat_with_network,
        mounts=_check_mounts(proto, "spec.mounts"),
        tmpfs=[check_tmpfs(it, _parse_path(it.path, "spec.tmpfs")) for it in proto.tmpfs],
        without_memory=proto.without_memory,
    )
    checked.MergeFrom(check_hardening(proto))
    return checked


def _check_on_idle(proto: sandbox_pb2.SandboxSpec) -> "sandbox_pb2.OnIdle.ValueType":
    if proto.on_idle not in sandbox_pb2.OnIdle.values():
        raise InvalidArgumentError(
            f"spec.on_idle: must be DELETE, STOP or PAUSE, not {proto.on_idle}",
            field="spec.on_idle",
        )
    if proto.on_idle and not proto.HasField("idle_timeout"):
        raise InvalidArgumentError("spec.on_idle: give an idle timeout too", field="spec.on_idle")
    return proto.on_idle


def _check_history_output(proto: sandbox_pb2.SandboxSpec) -> int | None:
    if not proto.HasField("history_output_bytes"):
        return None
    size = proto.history_output_bytes
    return _amount("history_output_bytes", size, 0, 0, limits.HISTORY_OUTPUT_BYTES_MAX, "spec.")


def _check_mounts(proto: sandbox_pb2.SandboxSpec, field: str) -> list[sandbox_pb2.Mount]:
    if (count := len(proto.mounts) + len(proto.tmpfs)) > limits.MOUNTS_MAX:
        raise InvalidArgumentError(
            f"{field}: {count} mounts; use at most {limits.MOUNTS_MAX}", field=field
        )
    used_paths = {each.path for each in parse_volumes(proto.volumes, "spec.volumes")}

    def take_path(given: str, field: str) -> str:
        path = _parse_path(given, field)
        if path in used_paths:
            raise InvalidArgumentError(f"{field}: {path} is mounted twice", field=field)
        used_paths.add(path)
        return path

    for tmpfs in proto.tmpfs:
        take_path(tmpfs.path, "spec.tmpfs")
    mounts = []
    for each in proto.mounts:
        path = take_path(each.path, field)
        if each.image:
            continue
        if each.subpath or each.digest:
            raise InvalidArgumentError(
                f"{field}: {path}: only the mount of an image has a subpath or a digest",
                field=field,
            )
        if each.file and not each.seal:
            raise InvalidArgumentError(
                f"{field}: {path}: a file must be sealed; other files need no mount", field=field
            )
        mounts.append(
            sandbox_pb2.Mount(path=path, seal=each.seal, no_copy=each.no_copy, file=each.file)
        )
    return mounts


def _parse_image_mounts(proto: sandbox_pb2.SandboxSpec, field: str) -> tuple[ImageMount, ...]:
    mounts: list[ImageMount] = []
    for each in (it for it in proto.mounts if it.image):
        path = _parse_path(each.path, field)
        problem = ""
        if not snapshot_name(each.image, field):
            parse_image(each.image, field)
        if each.image == names.HOST_IMAGE:
            problem = "the image host cannot be mounted"
        elif each.seal or each.no_copy or each.file:
            problem = "an image is mounted read-only, without the modes seal, nocopy and file"
        elif ".." in each.subpath.split("/"):
            problem = "the subpath must not have '..'"
        elif any(
            len(it) > _PATH_LENGTH_MAX or not it.isprintable() for it in (each.subpath, each.digest)
        ):
            problem = f"use at most {_PATH_LENGTH_MAX} printable characters for subpath and digest"
        elif path.count("/") > _MOUNT_DEPTH_MAX:
            problem = f"use a path of at most {_MOUNT_DEPTH_MAX} names"
        elif len(mounts) == limits.IMAGE_MOUNTS_MAX:
            problem = f"mount at most {limits.IMAGE_MOUNTS_MAX} images and snapshots"
        if problem:
            raise InvalidArgumentError(f"{field}: {path}: {problem}", field=field)
        mounts.append(ImageMount(each.image, path, each.subpath, each.digest))
    return tuple(mounts)


def _check_parent(parent: sandbox_pb2.StepReference) -> sandbox_pb2.StepReference:
    """Check only the form. The history may have expired, or be in another region."""
    names.validate_id(parent.sandbox_id, "sb", "spec.parent.sandbox_id")
    step = _amount("step", parent.step, 0, 0, limits.STEP_MAX, "spec.parent.")
    return sandbox_pb2.StepReference(sandbox_id=parent.sandbox_id, step=step)


@functools.lru_cache(maxsize=_SPECS_MAX)
def with_repeats(spec: Spec) -> Spec:
    """Return a spec with `repeat_with_network`."""
    proto = sandbox_pb2.SandboxSpec.FromString(spec.for_agent)
    proto.repeat_with_network = True
    return replace(spec, for_agent=proto.SerializeToString(deterministic=True))


@functools.lru_cache(maxsize=_SPECS_MAX)
def with_parent(spec: Spec, sandbox_id: str, step: int) -> Spec:
    """Return a spec with this parent, unless the spec has a parent or the new one is invalid."""
    proto = sandbox_pb2.SandboxSpec.FromString(spec.for_agent)
    if proto.HasField("parent"):
        return spec
    parent = sandbox_pb2.StepReference(sandbox_id=sandbox_id, step=step)
    try:
        proto.parent.CopyFrom(_check_parent(parent))
    except InvalidArgumentError:
        return spec
    return replace(spec, for_agent=proto.SerializeToString(deterministic=True))


def _parse_devices(proto: sandbox_pb2.SandboxSpec) -> Counts:
    if len(proto.devices) > _DEVICE_KINDS_MAX:
        raise InvalidArgumentError(
            f"spec.devices: {len(proto.devices)} kinds; use at most {_DEVICE_KINDS_MAX}",
            field="spec.devices",
        )
    for kind, count in proto.devices.items():
        names.validate_device_kind(kind, "spec.devices")
        if not 1 <= count <= limits.DEVICES_MAX:
            raise InvalidArgumentError(
                f"spec.devices: {kind}: the number of devices must be 1 to {limits.DEVICES_MAX}, "
                f"not {count}; the node chooses which ones",
                field="spec.devices",
            )
    return counts(proto.devices)


def _check_start_command(
    proto: sandbox_pb2.SandboxSpec, image: str
) -> sandbox_pb2.StartCommand | None:
    """Return how to start the image's own command; None if it is not to be started."""
    if not proto.HasField("start_command"):
        return None
    if image == names.HOST_IMAGE and not proto.start_command.args:
        raise InvalidArgumentError(
            "spec.start_command: the image host has no command: give one (prismctl create … "
            "-- COMMAND), or choose another image",
            field="spec.start_command",
        )
    check_count(
        len(proto.start_command.args), limits.MAIN_ARGS_BYTES_MAX, "spec.start_command.args"
    )
    args = tuple(proto.start_command.args)
    if any("\0" in each for each in args):
        raise InvalidArgumentError(
            "spec.start_command.args: an argument must not contain a NUL character",
            field="spec.start_command.args",
        )
    size = sum(len(each.encode()) + 1 for each in args)
    if size > limits.MAIN_ARGS_BYTES_MAX:
        raise InvalidArgumentError(
            f"spec.start_command.args: {size} bytes; use at most {limits.MAIN_ARGS_BYTES_MAX}",
            field="spec.start_command.args",
        )
    return sandbox_pb2.StartCommand(
        args=args,
        on_demand=proto.start_command.on_demand,
        stateless=proto.start_command.stateless,
        **_check_readiness(proto.start_command),
    )


def _check_readiness(start: sandbox_pb2.StartCommand) -> dict[str, Any]:
    """Return the fields of the readiness check, with their defaults."""
    kind = start.WhichOneof("ready_check")
    field = "spec.start_command.ready_check"
    if kind is None and not start.HasField("ready_timeout"):
        return {}
    size_max = limits.READY_COMMAND_BYTES_MAX
    command = start.ready_command.encode()
    if not (0 < start.ready_port < 2**16 or 0 < len(command) <= size_max) or 0 in command:
        text = f"{field}: use a port from 1 to 65535, or a command of up to {size_max} bytes"
        raise InvalidArgumentError(text, field=field)
    field = "spec.start_command.ready_timeout"
    timeout_ms = parse_duration_ms(start.ready_timeout, field, 0, limits.READY_TIMEOUT_S_MAX)
    timeout = duration(timeout_ms or 1000 * limits.READY_TIMEOUT_S_DEFAULT)
    return {str(kind): start.ready_port or start.ready_command, "ready_timeout": timeout}


#: The minimum and maximum of each limit, by name.
_RANGES: Final = {
    "cpu_millicores": (1, limits.CPU_MILLICORES_MAX),
    "memory_bytes": (limits.MEMORY_BYTES_MIN, limits.MEMORY_BYTES_MAX),
    "disk_bytes": (limits.DISK_BYTES_MIN, limits.DISK_BYTES_MAX),
    "processes_max": (2, limits.PROCESSES_MAX),
    "open_files_max": (16, limits.OPEN_FILES_MAX),
    "output_bytes_per_second": (
        limits.OUTPUT_BYTES_PER_SECOND_MIN, limits.OUTPUT_BYTES_PER_SECOND_MAX
    ),
    "shm_size_bytes": (1, limits.MEMORY_BYTES_MAX),
    # The limit of the same sandbox is the real maximum.
    "reserved_cpu_millicores": (1, limits.CPU_MILLICORES_MAX),
    "reserved_memory_bytes": (1, limits.MEMORY_BYTES_MAX),
}  # fmt: skip


def _limit(name: str, requested: sandbox_pb2.Limits, default: int) -> int:
    return _amount(name, getattr(requested, name), default, *_RANGES[name], "spec.limits.")


def _reserved(name: str, requested: sandbox_pb2.Limits, limit: int, default: int) -> int:
    """Return the reservation of a resource. It can never be more than the limit."""
    value = getattr(requested, f"reserved_{name}")
    return _amount(f"reserved_{name}", value, default, 1, limit, "spec.limits.")


def _amount(name: str, value: int, default: int, minimum: int, maximum: int, parent: str) -> int:
    if value == 0:
        return default
    if not minimum <= value <= maximum:
        field = f"{parent}{name}"
        least = "at most" if minimum == 1 and value > 0 else f"{_show(name, minimum)} to"
        raise InvalidArgumentError(
            f"{field}: must be {least} {_show(name, maximum)}, not {_show(name, value)}",
            field=field,
        )
    return value


def _show(name: str, value: int) -> str:
    if "cpu" in name:
        return f"{value}m"
    return format_size(value) if "bytes" in name else str(value)


def _lifetime_ms(given: duration_pb2.Duration | None, field: str) -> int:
    if given is None:
        return 0
    value = parse_duration_ms(given, field, 0, limits.TTL_S_MAX)
    if value == 0:
        raise InvalidArgumentError(
            f"{field}: must be at least 1 ms; leave the field out for no limit", field=field
        )
    return value


def parse_volumes(mounts: Sequence[sandbox_pb2.VolumeMount], field: str) -> tuple[VolumeMount, ...]:
    """Return the volumes of a sandbox, in the order of their paths.

    Raises:
        InvalidArgumentError: A name or path is invalid, or two paths are equal.
    """
    if not mounts:
        return ()
    if len(mounts) > limits.VOLUMES_PER_SANDBOX_MAX:
        raise InvalidArgumentError(
            f"{field}: {len(mounts)} volumes; use at most {limits.VOLUMES_PER_SANDBOX_MAX}",
            field=field,
        )
    by_path: dict[str, VolumeMount] = {}
    for mount in mounts:
        name = names.validate_name(mount.name, field)
        path = _parse_path(mount.path, field)
        if path in by_path:
            raise InvalidArgumentError(
                f"{field}: {path} has the volume {by_path[path].name} already",
                field=field,
            )
        by_path[path] = VolumeMount(
            name,
            path,
            mount.read_only,
            size_bytes=limits.VOLUME_BYTES_DEFAULT,
            no_copy=mount.no_copy,
        )
    # A path inside another volume comes after that volume.
    return tuple(by_path[path] for path in sorted(by_path))


def _parse_path(path: str, field: str) -> str:
    """Return the normalised path of a mount point."""
    if not path.startswith("/") or ".." in path.split("/"):
        raise InvalidArgumentError(
            f"{field}: {names.shorten(path)} must be an absolute path without '..', such as /data",
            field=field,
        )
    if len(path) > _PATH_LENGTH_MAX or not path.isprintable():
        raise InvalidArgumentError(
            f"{field}: {names.shorten(path)} must have at most {_PATH_LENGTH_MAX} printable "
            "characters",
            field=field,
        )
    path = posixpath.normpath("/" + path.lstrip("/"))
    if path == "/" or f"/{path.split('/')[1]}" in _KERNEL_DIRECTORIES:
        raise InvalidArgumentError(
            f"{field}: {path} cannot be a mount point: use a directory outside "
            f"{', '.join(_KERNEL_DIRECTORIES)}, such as /data",
            field=field,
        )
    return path
