"""Derives specs from that of a sandbox: the spec of a copy, such as a fork, and its settings."""

import copy
import posixpath
from collections.abc import Sequence
from typing import Any, Final

from google.protobuf.message import Message
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_contract.errors import InvalidArgumentError
from prism_contract.hardening import ALL_CAPABILITIES, capability_name
from prism_contract.names import NODE_LABEL, shorten

#: Prefix of the labels that make ports public.
PUBLIC_PORT_LABEL: Final = "public.prism/"
#: The values of `on_idle` with which an idle sandbox is kept, and the next call wakes it.
SLEEPS: Final = (pb.ON_IDLE_STOP, pb.ON_IDLE_PAUSE)
#: Entries of `SandboxSpec.reset`. More are refused.
_RESETS_MAX: Final = 512


def settings_of(spec: pb.SandboxSpec) -> pb.SandboxSpec:
    """Return the `SandboxUsage.settings` of a sandbox with this spec."""
    return pb.SandboxSpec(
        start_command=spec.start_command if spec.HasField("start_command") else None,
        idle_timeout=spec.idle_timeout if spec.HasField("idle_timeout") else None,
        on_idle=spec.on_idle,
    )


def inherit(original: pb.SandboxSpec, changes: pb.SandboxSpec) -> pb.SandboxSpec:
    """Return the spec of a copy. It inherits neither the original's public ports nor its node.

    Args:
        original: The spec of the original.
        changes: The overrides. Environment variables, labels, limits, volumes, mounts, secrets and
            the lists that harden a sandbox are merged with the original's.

    Raises:
        InvalidArgumentError: The copy could write to a volume that the changes do not name.
    """
    reset(original := copy.copy(original), changes.reset)
    spec = copy.copy(original)
    spec.without_memory = False  # this applied only to the original's snapshot
    spec.seal = False  # the copy has the files already, so it is read-only at once
    spec.node_selector.pop(NODE_LABEL, None)  # a snapshot outlives that node
    # Protection is inherited as a default, because the changes may rule it out. Its absence is not
    # inherited, so that the project's default reaches the copies of an older snapshot.
    if spec.on_node_loss > pb.ON_NODE_LOSS_LOST:
        spec.default_on_node_loss = spec.on_node_loss
    spec.ClearField("on_node_loss")
    spec.ClearField("unprotected_reason")
    for key in original.labels:
        if key.startswith(PUBLIC_PORT_LABEL):
            del spec.labels[key]
    for field, value in changes.ListFields():
        # A duration or a list of rules replaces the old value as a whole.
        if isinstance(value, Message) and field.name != "limits":
            spec.ClearField(field.name)  # type: ignore[arg-type]
    # The original's paths and secrets are normalised already, but those of the changes are not.
    paths = {_normalised(mount.path) for mount in changes.volumes}
    paths |= {_normalised(mount.path) for mount in changes.mounts}
    paths |= {_normalised(mount.path) for mount in changes.tmpfs}
    spec.ClearField("volumes")
    spec.volumes.extend(mount for mount in original.volumes if mount.path not in paths)
    _check_shared_volumes(spec.volumes, changes)
    spec.ClearField("mounts")
    spec.mounts.extend(mount for mount in original.mounts if mount.path not in paths)
    spec.ClearField("tmpfs")
    spec.tmpfs.extend(mount for mount in original.tmpfs if mount.path not in paths)
    # What the changes drop is gone, even if the original has kept it.
    dropped = set(map(capability_name, changes.cap_drop))
    spec.cap_add[:] = [it for it in original.cap_add if dropped.isdisjoint((it, ALL_CAPABILITIES))]
    names = {host.name for host in changes.extra_hosts}
    spec.ClearField("extra_hosts")
    spec.extra_hosts.extend(host for host in original.extra_hosts if host.name not in names)
    targets = {use.path or use.env or use.name for use in changes.secrets}
    spec.ClearField("secrets")
    spec.secrets.extend(use for use in original.secrets if (use.path or use.env) not in targets)
    if not (original.HasField("idle_timeout") or changes.HasField("idle_timeout")):
        spec.ClearField("on_idle")
    spec.MergeFrom(changes)
    spec.ClearField("reset")
    if "repeat_with_network" in changes.reset:  # otherwise the project's default would set it again
        spec.reset.append("repeat_with_network")
    return spec


def _check_shared_volumes(inherited: Sequence[pb.VolumeMount], changes: pb.SandboxSpec) -> None:
    """Refuse a copy that could change the original's files, unless the caller asks for that."""
    named = {mount.name for mount in changes.volumes if not mount.read_only}
    for mount in inherited:
        if not mount.read_only and mount.name not in named:
            raise InvalidArgumentError(
                f"spec.volumes: volumes are not copied, so the copy would write to the original's "
                f"volume {mount.name}. To share it, name it again ({mount.name}:{mount.path}). Or "
                "mount it read-only, mount another volume there, or reset the option volumes",
                field="spec.volumes",
            )


def _normalised(path: str) -> str:
    # `normpath` would keep two slashes at the start.
    return posixpath.normpath("/" + path.lstrip("/"))


def reset(spec: pb.SandboxSpec, paths: Sequence[str]) -> None:
    """Clear what `SandboxSpec.reset` names. Raises an InvalidArgumentError."""
    if len(paths) > _RESETS_MAX:
        raise InvalidArgumentError(f"reset: at most {_RESETS_MAX} options", field="reset")
    for path in paths:
        name, _, key = path.partition(".")
        if key and name in ("env", "labels", "node_selector", "devices"):
            getattr(spec, name).pop(key, None)
            continue
        message: Any = spec.limits if key and name == "limits" else spec
        if (field := path.removeprefix("limits.")) not in message.DESCRIPTOR.fields_by_name:
            text = f"reset: {shorten(path)} is not an inherited option, such as ttl or env.TOKEN"
            raise InvalidArgumentError(text, field="reset")
        message.ClearField(field)
