"""What a read-only root, dropped capabilities, ulimits and extra hosts mean for each runtime.

With a read-only root, volumes, other mounts, each `VOLUME` of the image, `/dev` and `/run/prism`
stay writable.

The highest hard ulimit is the agent's own. With `SYS_RESOURCE`, `nofile` can be 1,048,576, and with
cgroups too, `memlock` and `nproc` can have any value. A virtual machine allows all values. `nproc`
does not lift the sandbox's limit of processes, but a higher `nproc` lets a fork bomb take the
processes that are kept free for the next command.
"""

from collections.abc import Iterator, Sequence
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.reconciler.model import WantedSandbox
from prism_contract.hardening import ALL_CAPABILITIES, CAPABILITIES, DEFAULT_CAPABILITIES, ULIMITS

#: The values of `setrlimit` and the masks of capabilities have 64 bits.
_ALL_BITS: Final = 2**64 - 1


def has_read_only_root(spec: pb.SandboxSpec, wanted: WantedSandbox) -> bool:
    """Return whether the root is read-only in this start.

    The epoch ends the time in which a sealed root is writable. A marker on the disk would be lost
    with the disk.
    """
    return spec.read_only and not (spec.seal and wanted.epoch == 1)


def hostname(spec: pb.SandboxSpec, wanted: WantedSandbox) -> str:
    """Return the host name of a sandbox."""
    return spec.hostname or wanted.name or wanted.sandbox_id


def restrictions(spec: pb.SandboxSpec) -> str | None:
    """Return the text for `guest/supervisor/src/restrictions.h`; None if there are none."""
    if not (spec.cap_drop or spec.no_new_privileges or spec.ulimits or spec.read_only):
        return None
    # In a virtual machine, root has all capabilities, with which it could undo each restriction.
    kept = _ALL_BITS if spec.privileged else _mask(sorted(DEFAULT_CAPABILITIES))
    kept &= ~_mask(spec.cap_drop)
    kept |= _mask(spec.cap_add)
    numbers = [_ALL_BITS & ~kept, int(spec.no_new_privileges)]
    for each in spec.ulimits:
        numbers += (ULIMITS.index(each.name), each.soft & _ALL_BITS, each.hard & _ALL_BITS)
        numbers.append(int(each.or_less))
    return " ".join(map(str, numbers))


def _mask(names: Sequence[str]) -> int:
    if ALL_CAPABILITIES in names:
        return _ALL_BITS
    return sum(1 << CAPABILITIES.index(it) for it in set(names))


def locked_memory_max(spec: pb.SandboxSpec) -> int | None:
    """Return the hard limit of the ulimit `memlock`, as `setrlimit` takes it."""
    return next((it.hard & _ALL_BITS for it in spec.ulimits if it.name == "memlock"), None)


def hardening_settings(spec: pb.SandboxSpec, wanted: WantedSandbox) -> Iterator[str]:
    """Yield the launcher's settings for these options."""
    if has_read_only_root(spec, wanted):
        yield "read-only=1"
    if spec.extra_hosts:
        yield "hosts=" + "".join(f"{it.address}\t{it.name}\n" for it in spec.extra_hosts)
    if spec.hostname.lower() in spec.network.private.hostnames:
        yield "hostname-in-dns=1"
    if text := restrictions(spec):
        yield f"restrictions={text}"


def tmpfs_setting(tmpfs: pb.Tmpfs, default_bytes: int) -> str:
    """Return the launcher's setting for a tmpfs, without its path."""
    mode = tmpfs.mode if tmpfs.HasField("mode") else 0o1777
    size = tmpfs.size_bytes or default_bytes
    flags = f"{tmpfs.executable:d} {tmpfs.read_only:d}"
    return f"tmpfs={size} {mode:o} {tmpfs.uid} {tmpfs.gid} {flags}"
