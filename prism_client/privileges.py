"""Which settings of compose and of Docker need a privileged sandbox, and which restrict one."""

import re
from collections.abc import Iterable
from typing import Final

from prism_contract.errors import InvalidArgumentError
from prism_contract.hardening import (
    ALL_CAPABILITIES,
    CAPABILITIES,
    DEFAULT_CAPABILITIES,
    capability_name,
)
from prism_contract.names import shorten

_NO_NEW_PRIVILEGES: Final = re.compile("no-new-privileges(?:[:=](?:(true|1)|(false|0)))?", re.I)
#: These turn off what no sandbox has.
_WITHOUT_PROFILES: Final = re.compile("apparmor[:=]unconfined|label[:=]disable")
#: These turn off what only a privileged sandbox lacks.
_WITHOUT_FILTERS: Final = re.compile("(seccomp|systempaths)[:=]unconfined")
#: Devices that need no hardware, so each virtual machine has its own.
_DEVICES: Final = re.compile("/dev/(fuse|kmsg|loop-control|mapper/control|net/tun)")
DEVICES_TEXT: Final = "/dev/fuse, /dev/net/tun, /dev/loop-control, /dev/mapper/control, /dev/kmsg"


def needs_privileges(capabilities: Iterable[str]) -> bool:
    """Return whether a container that adds these capabilities needs a privileged sandbox."""
    return not DEFAULT_CAPABILITIES.issuperset(map(capability_name, capabilities))


def read_capabilities(dropped: Iterable[str], added: Iterable[str]) -> tuple[list[str], list[str]]:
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


def read_security_options(options: Iterable[str], is_privileged: bool) -> bool:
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
