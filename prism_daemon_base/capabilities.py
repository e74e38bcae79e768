"""The capabilities of runtimes. Agents report them; code checks them instead of runtime names."""

from enum import StrEnum
from typing import Final


class Capability(StrEnum):
    """A feature that some runtimes have. The values are those of `RuntimeStatus.capabilities`."""

    PROGRAMS = "programs"
    OWN_KERNEL = "own-kernel"
    PRIVILEGED = "privileged"
    NETWORKS = "networks"
    PRIVATE_NETWORKS = "private-networks"
    DISK = "disk"
    NODE_CACHE = "node-cache"
    COMMIT = "commit"
    STEP_FILES = "step-files"
    VOLUMES = "volumes"
    READ_ONLY_FILL = "read-only-fill"
    SHARED_LOCKS = "shared-locks"
    SECRET_FILES = "secret-files"  # noqa: S105
    DEVICES = "devices"
    HARDENING = "hardening"
    SETUID = "setuid"
    FILE_ATTRIBUTES = "file-attributes"
    SPECIAL_FILES = "special-files"
    DEV_TTY = "dev-tty"
    LIMITS = "limits"
    PAUSE = "pause"
    MEMORY = "memory"
    PAUSED_FILES = "paused-files"
    SURVIVES_OOM = "survives-oom"
    SHOWS_LIMITS = "shows-limits"
    LIVE_NETWORK = "live-network"
    LIVE_MEMORY_LIMIT = "live-memory-limit"
    LIVE_PROCESS_LIMITS = "live-process-limits"


#: The feature that each capability gives to users. The texts are used as the rows of the table in
#: docs/sandboxes/runtimes.md, and in error messages.
FEATURES: Final = {
    Capability.PROGRAMS: "commands, files and ports, with all images and users",
    Capability.OWN_KERNEL: "a separate kernel for each sandbox",
    Capability.PRIVILEGED: "privileged programs, such as Docker, systemd and `mount`",
    Capability.NETWORKS: "networks",
    Capability.PRIVATE_NETWORKS: "private networks",
    Capability.DISK: "a disk limit, and snapshots while programs keep writing",
    Capability.NODE_CACHE: "keeping writes without `fsync` when the sandbox is killed",
    Capability.COMMIT: "creating an image from a sandbox",
    Capability.STEP_FILES: "saving the files of each history step, and `--on-node-loss restore`",
    Capability.VOLUMES: "volumes",
    Capability.READ_ONLY_FILL: "copying the image's files into an empty read-only volume",
    Capability.SHARED_LOCKS: "several sandboxes that write to one volume",
    Capability.SECRET_FILES: "secrets as files",
    Capability.DEVICES: "devices",
    Capability.HARDENING: "options such as `--read-only`, `--tmpfs`, `--cap-drop` and `--ulimit`",
    Capability.SETUID: "`sudo` and other programs with the set-user-id bit",
    Capability.FILE_ATTRIBUTES: "extended attributes and file capabilities",
    Capability.SPECIAL_FILES: "access to FIFOs and `/dev` through the file API",
    Capability.DEV_TTY: "`/dev/tty`",
    Capability.LIMITS: "memory and CPU limits, and usage statistics",
    Capability.PAUSE: "pause",
    Capability.MEMORY: "snapshots and forks with memory",
    Capability.PAUSED_FILES: "the file API on a paused sandbox",
    Capability.SURVIVES_OOM: "a sandbox that keeps running when a process runs out of memory",
    Capability.SHOWS_LIMITS: "showing the sandbox's limits in `free`, `nproc` and `/sys/fs/cgroup`",
    Capability.LIVE_NETWORK: "adding the first network without a restart",
    Capability.LIVE_MEMORY_LIMIT: "changing the memory limit without a restart",
    Capability.LIVE_PROCESS_LIMITS: "changing process and open-file limits without a restart",
}


def needed_capabilities(
    *,
    volumes: bool,
    secret_files: bool,
    devices: bool,
    privileged: bool,
    restores: bool,
    hardened: bool,
) -> tuple[Capability, ...]:
    """Return the capabilities that a runtime needs for a sandbox with these features."""
    if not (volumes or secret_files or devices or privileged or restores or hardened):
        return ()  # nearly all sandboxes
    uses = {
        Capability.PRIVILEGED: privileged,
        Capability.VOLUMES: volumes,
        Capability.SECRET_FILES: secret_files,
        Capability.DEVICES: devices,
        Capability.STEP_FILES: restores,
        Capability.HARDENING: hardened,
    }
    return tuple(capability for capability, is_used in uses.items() if is_used)


def can_resume(node_machine: str, saved_machine: str) -> bool:
    """Return whether a runtime can resume a saved VM. Both values are `Runtime.memory_format`."""
    return bool(saved_machine) and node_machine == saved_machine


def explain_unsupported(runtime: str, capability: Capability, note: str = "") -> str:
    """Return the error message for a runtime that lacks a capability. `note` says why."""
    if capability is Capability.PRIVILEGED:  # the runtime's own note would not help
        note = "they need a node with virtual machines (prism-agent --vm-accelerator kvm)"
    why = f": {note}" if note else ""
    return f"the runtime {runtime} does not support {FEATURES[capability]}{why}"
