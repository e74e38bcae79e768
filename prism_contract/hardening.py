"""The options that harden and tune a sandbox as Docker's do: their names and limits."""

import posixpath
from collections.abc import Iterable
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

ALL_CAPABILITIES: Final = "ALL"
#: The capabilities of Linux. The position of each is its number.
CAPABILITIES: Final = (
    "CHOWN", "DAC_OVERRIDE", "DAC_READ_SEARCH", "FOWNER", "FSETID", "KILL", "SETGID", "SETUID",
    "SETPCAP", "LINUX_IMMUTABLE", "NET_BIND_SERVICE", "NET_BROADCAST", "NET_ADMIN", "NET_RAW",
    "IPC_LOCK", "IPC_OWNER", "SYS_MODULE", "SYS_RAWIO", "SYS_CHROOT", "SYS_PTRACE", "SYS_PACCT",
    "SYS_ADMIN", "SYS_BOOT", "SYS_NICE", "SYS_RESOURCE", "SYS_TIME", "SYS_TTY_CONFIG", "MKNOD",
    "LEASE", "AUDIT_WRITE", "AUDIT_CONTROL", "SETFCAP", "MAC_OVERRIDE", "MAC_ADMIN", "SYSLOG",
    "WAKE_ALARM", "BLOCK_SUSPEND", "AUDIT_READ", "PERFMON", "BPF", "CHECKPOINT_RESTORE",
)  # fmt: skip
#: The capabilities that Docker gives to a container, and each runtime to a sandbox.
DEFAULT_CAPABILITIES: Final = frozenset({
    "AUDIT_WRITE", "CHOWN", "DAC_OVERRIDE", "FOWNER", "FSETID", "KILL", "MKNOD", "NET_BIND_SERVICE",
    "NET_RAW", "SETFCAP", "SETGID", "SETPCAP", "SETUID", "SYS_CHROOT",
})  # fmt: skip
#: The resources of `setrlimit`. The position of each is its number on x86-64 and arm64.
ULIMITS: Final = (
    "cpu", "fsize", "data", "stack", "core", "rss", "nproc", "nofile", "memlock", "as", "locks",
    "sigpending", "msgqueue", "nice", "rtprio", "rttime",
)  # fmt: skip
#: The value of a ulimit that sets no limit.
UNLIMITED: Final = -1
#: The launcher gets all settings of a sandbox in one message of 128 KiB.
EXTRA_HOSTS_MAX: Final = 64
#: The kernel takes no longer host name.
HOSTNAME_LENGTH_MAX: Final = 64
#: Each sandbox has its own users and groups up to this id, in each runtime.
TMPFS_OWNER_MAX: Final = 65_535


def capability_name(text: str) -> str:
    """Return a capability's name as in `CAPABILITIES`. Docker also takes "cap_chown"."""
    return text.upper().removeprefix("CAP_")


def find_hidden_hosts(spec: pb.SandboxSpec, mount_paths: Iterable[str]) -> str | None:
    """Return an error message if one of these mounts would hide the spec's `extra_hosts`."""
    for path in mount_paths if spec.extra_hosts else ():
        if posixpath.normpath(path).lstrip("/") in ("etc", "etc/hosts"):
            return f"the mount at {path} would hide these lines: add them to its own file `hosts`"
    return None


def is_hardened(spec: pb.SandboxSpec) -> bool:
    """Return whether a spec has an option that needs the runtime capability `hardening`."""
    return bool(
        spec.read_only
        or spec.cap_drop
        or spec.no_new_privileges
        or spec.ulimits
        or spec.extra_hosts
        or spec.hostname
        or spec.tmpfs
        or spec.limits.shm_size_bytes
        or spec.HasField("stop_grace_period")
    )
