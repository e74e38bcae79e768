"""Writes the OCI bundle with which runsc starts a sandbox."""

import json
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.project_processes import OOM_SCORE
from prism_agent.runtime import hardening
from prism_agent.runtime.base import SandboxDisks
from prism_agent.runtime.id_ranges import ids_of_sandbox
from prism_agent.runtime.layout import SHARED, SUPERVISOR_INSIDE, mount_order
from prism_agent.runtime.limits import shared_memory_bytes
from prism_agent.runtime.runtime_state import RuntimeState
from prism_agent.storage.record import Record
from prism_contract.hardening import DEFAULT_CAPABILITIES

#: Where the launcher mounts the root file system and the files that runsc needs
#: (guest/supervisor/src/launcher/create.h).
STAGE: Final = "/tmp"  # noqa: S108
#: The capabilities that Docker gives to a container, as in guest/supervisor/src/launcher/create.c.
CAPABILITIES: Final = tuple(f"CAP_{name}" for name in sorted(DEFAULT_CAPABILITIES))
#: Only the supervisor has this capability. After it has hidden its own mounts, it removes the
#: capability from its bounding set, so that no program that it starts gets it.
_MOUNT_CAPABILITY: Final = "CAP_SYS_ADMIN"
_NAMESPACES: Final = ("pid", "mount", "ipc", "uts", "user")


@dataclass(frozen=True, slots=True)
class BundleSettings:
    """The settings of a bundle.

    Attributes:
        hostname: The sandbox's hostname.
        first_id: The host's id of the sandbox's root.
        shared_memory_bytes: Size of /dev/shm.
        arguments: Command line of the supervisor.
        mounted: The paths of volumes and other mounts. A parent comes before its nested mounts.
        read_only: The mounted paths that are read-only. `guest/supervisor/src/gvisor.c` reads both
            lists.
        images: The paths of mounted images. The directories above them cannot be renamed.
        no_exec: The mounted paths whose files cannot be executed.
        restrictions: The text for `guest/supervisor/src/restrictions.h`.
        locked_memory_max: The supervisor's limit of locked memory, which it cannot raise itself.
    """

    hostname: str
    first_id: int
    shared_memory_bytes: int
    arguments: tuple[str, ...]
    mounted: tuple[str, ...] = ()
    read_only: tuple[str, ...] = ()
    images: tuple[str, ...] = ()
    no_exec: tuple[str, ...] = ()
    has_read_only_root: bool = False
    restrictions: str | None = None
    locked_memory_max: int | None = None


def settings_for(
    record: Record, disks: SandboxDisks, limits: sandbox_pb2.Limits, arguments: tuple[str, ...]
) -> BundleSettings:
    """Return the settings of a sandbox that is starting."""
    # Omit read-only files: such a file may not exist, and is not a mount during the first start.
    mounted = [it.path for it in disks.mounts if not it.file]
    mounted += (it.path for it in disks.volumes)
    own = sandbox_pb2.SandboxSpec.FromString(record.wanted.spec)
    mounted += (it.path for it in own.tmpfs)
    read_only = [*disks.mounted, *(it.path for it in disks.volumes if it.read_only)]
    read_only += (it.path for it in own.tmpfs if it.read_only)
    return BundleSettings(
        hostname=hardening.hostname(own, record.wanted),
        first_id=RuntimeState(record).uid,
        shared_memory_bytes=shared_memory_bytes(limits),
        arguments=arguments,
        mounted=tuple(sorted(mounted, key=mount_order)),
        read_only=tuple(read_only),
        images=tuple(disks.mounted),
        no_exec=tuple(it.path for it in own.tmpfs if not it.executable),
        has_read_only_root=hardening.has_read_only_root(own, record.wanted),
        restrictions=hardening.restrictions(own),
        locked_memory_max=hardening.locked_memory_max(own),
    )


def write_bundle(directory: Path, settings: BundleSettings) -> None:
    """Write config.json for `runsc run --bundle`."""
    (directory / "config.json").write_text(json.dumps(build_config(settings)), encoding="utf-8")


def meminfo(limit_bytes: int) -> str:
    """Return a /proc/meminfo with which runsc reports a memory limit to the sandbox."""
    return f"MemTotal: {limit_bytes >> 10} kB\n"


def arguments_in(directory: Path) -> tuple[str, ...]:
    """Return the command line of the supervisor in a bundle."""
    content = json.loads((directory / "config.json").read_bytes())
    return tuple(content["process"]["args"])


def build_config(settings: BundleSettings) -> dict[str, Any]:
    """Return the content of the bundle's config.json."""
    mapping = [
        {"containerID": inside, "hostID": host, "size": count}
        for inside, host, count in ids_of_sandbox(settings.first_id)
    ]
    image_parents = {str(parent) for path in settings.images for parent in Path(path).parents[:-1]}
    capabilities = [*CAPABILITIES, _MOUNT_CAPABILITY]
    shared_memory = [f"size={settings.shared_memory_bytes}", "mode=1777", "nosuid", "nodev"]
    rlimits = []
    if (locked := settings.locked_memory_max) is not None:
        rlimits.append({"type": "RLIMIT_MEMLOCK", "soft": locked, "hard": locked})
    return {
        "ociVersion": "1.0.0",
        "hostname": settings.hostname,
        "root": {"path": f"{STAGE}/root", "readonly": settings.has_read_only_root},
        "process": {
            "args": list(settings.arguments),
            "cwd": "/",
            "env": [
                *(f"MOUNT_{number}={path}" for number, path in enumerate(settings.mounted)),
                *(f"READ_ONLY_{number}={path}" for number, path in enumerate(settings.read_only)),
                *(f"HELD_{number}={path}" for number, path in enumerate(sorted(image_parents))),
                *(f"NO_EXEC_{number}={path}" for number, path in enumerate(settings.no_exec)),
                *([f"RESTRICTIONS={settings.restrictions}"] if settings.restrictions else []),
            ],
            "rlimits": rlimits,
            "user": {"uid": 0, "gid": 0},
            "noNewPrivileges": False,
            "oomScoreAdj": OOM_SCORE,
            "capabilities": dict.fromkeys(("bounding", "effective", "permitted"), capabilities),
        },
        "mounts": [
            {"destination": "/proc", "type": "proc", "source": "proc"},
            _mount("/dev/shm", "tmpfs", "tmpfs", *shared_memory),  # noqa: S108
            # gVisor lacks this directory, without which `lsblk` fails. There are no devices.
            _mount("/sys/dev/block", "tmpfs", "tmpfs", "mode=755", "ro"),
            _mount(SHARED, "bind", f"{STAGE}/shared", "bind", "rw", "nosuid", "nodev"),
            _mount(SUPERVISOR_INSIDE, "bind", f"{STAGE}/supervisor", "bind", "ro", "nodev"),
        ],
        "linux": {
            "namespaces": [{"type": each} for each in _NAMESPACES],
            "uidMappings": mapping,
            "gidMappings": mapping,
        },
    }


def _mount(path: str, kind: str, source: str, *options: str) -> dict[str, Any]:
    return {"destination": path, "type": kind, "source": source, "options": list(options)}
