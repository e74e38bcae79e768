"""The limits and privileges of a container, as options of its sandbox."""

import re
from collections.abc import Iterable, Sequence
from dataclasses import dataclass
from typing import Any, Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.hardening import (
    ALL_CAPABILITIES,
    CAPABILITIES,
    DEFAULT_CAPABILITIES,
    capability_name,
)
from prism_contract.limits import MEMORY_BYTES_MIN
from prism_contract.names import shorten

_NO_NEW_PRIVILEGES: Final = re.compile("no-new-privileges(?:[:=](?:(true|1)|(false|0)))?", re.I)
#: These turn off what no sandbox has.
_WITHOUT_PROFILES: Final = re.compile("apparmor[:=]unconfined|label[:=]disable")
#: These turn off what only a privileged sandbox lacks.
_WITHOUT_FILTERS: Final = re.compile("(seccomp|systempaths)[:=]unconfined")
#: Devices that need no hardware, so each virtual machine has its own.
_DEVICES: Final = re.compile("/dev/(fuse|kmsg|loop-control|mapper/control|net/tun)")
DEVICES_TEXT: Final = "/dev/fuse, /dev/net/tun, /dev/loop-control, /dev/mapper/control, /dev/kmsg"
#: GPUs as the CDI files of NVIDIA name them.
GPU: Final = "nvidia.com/gpu"
#: The runtimes of Docker that Prism has too. Empty: the default of the node.
_RUNTIMES: Final = {"": "", "runc": "", "runsc": "gvisor"}


@dataclass(frozen=True, kw_only=True)
class HostConfig:
    """The settings that Docker has in a `HostConfig`, without mounts, ports and networks.

    As in Docker, 0 and an empty value select the default.

    Attributes:
        cpu: The limit of CPU time, in the format of the option `cpu`.
        processes: The limit of processes. A negative number also selects the default.
        has_devices: Whether it asks for devices for which `has_device` is true.
        ulimits: Each as NAME=SOFT:HARD.
    """

    cpu: str = ""
    reserved_cpu: str = ""
    memory_bytes: int = 0
    reserved_memory_bytes: int = 0
    shm_size_bytes: int = 0
    processes: int = 0
    gpus: int = 0
    runtime: str = ""
    is_privileged: bool = False
    has_devices: bool = False
    is_read_only: bool = False
    cap_drop: Sequence[str] = ()
    cap_add: Sequence[str] = ()
    security_opt: Sequence[str] = ()
    ulimits: Sequence[str] = ()
    extra_hosts: Sequence[str] = ()
    hostname: str = ""

    def to_options(self) -> dict[str, Any]:
        """Return the options of the sandbox that differ from their defaults.

        Raises:
            InvalidArgumentError: A sandbox cannot have one of the settings.
        """
        if self.runtime not in _RUNTIMES:
            text = f"runtime: {self.runtime} is not supported: use runc or runsc"
            raise InvalidArgumentError(text, field="runtime")
        adds_privileges = not DEFAULT_CAPABILITIES.issuperset(map(capability_name, self.cap_add))
        is_privileged = self.is_privileged or self.has_devices or adds_privileges
        dropped, kept = _read_capabilities(self.cap_drop, self.cap_add)
        options = {
            "cpu": self.cpu,
            "reserved_cpu": self.reserved_cpu,
            # Docker allows less memory than a sandbox needs.
            "memory": max(self.memory_bytes, MEMORY_BYTES_MIN) if self.memory_bytes > 0 else 0,
            "reserved_memory": self.reserved_memory_bytes,
            "shm_size": self.shm_size_bytes,
            "processes": max(self.processes, 0),
            "devices": {GPU: self.gpus} if self.gpus else {},
            "runtime": _RUNTIMES[self.runtime],
            "privileged": is_privileged,
            # The files of bind mounts are copied before the root becomes read-only.
            "read_only": self.is_read_only and "seal",
            "cap_drop": dropped,
            "cap_add": kept,
            "no_new_privileges": _read_security_options(self.security_opt, is_privileged),
            "ulimits": list(self.ulimits),
            "extra_hosts": list(self.extra_hosts),
            "hostname": self.hostname,
        }
        return {name: value for name, value in options.items() if value}


def _read_capabilities(dropped: Iterable[str], added: Iterable[str]) -> tuple[list[str], list[str]]:
    """Return `cap_drop` and `cap_add` of a sandbox for those of a container.

    Raises:
        InvalidArgumentError: A name is not that of a capability.
    """
    drop = set(map(capability_name, dropped))
    add = set(map(capability_name, added))
    for field, names in (("cap_drop", drop), ("cap_add", add)):
        if unknown := names - {ALL_CAPABILITIES, *CAPABILITIES}:
            text = f"{field}: {shorten(min(unknown))} is not a capability, such as NET_RAW"
            raise InvalidArgumentError(text, field=field)
    if ALL_CAPABILITIES in add:  # Docker then drops only the capabilities that are named
        return sorted(drop - {ALL_CAPABILITIES}), []
    return sorted(drop), sorted(add) if drop else []


def _read_security_options(options: Iterable[str], is_privileged: bool) -> bool:
    """Return `no_new_privileges` for a container's security options.

    Raises:
        InvalidArgumentError: A sandbox cannot honour one of them.
    """
    no_new_privileges = False
    for each in options:
        if match := _NO_NEW_PRIVILEGES.fullmatch(each):
            no_new_privileges = not match[2]
        elif _WITHOUT_FILTERS.fullmatch(each):
            if not is_privileged:
                text = f"security_opt: {each} needs a privileged sandbox, which has its own kernel"
                raise InvalidArgumentError(text, field="security_opt")
        elif not _WITHOUT_PROFILES.fullmatch(each):
            text = f"security_opt: {shorten(each)} is not supported: a sandbox takes no profiles"
            raise InvalidArgumentError(text, field="security_opt")
    return no_new_privileges


def has_device(source: str, target: str) -> bool:
    """Return whether a privileged sandbox has a device at `target`, by default its usual path."""
    return bool(_DEVICES.fullmatch(source)) and target in ("", source)
