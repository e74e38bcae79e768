"""Which settings of compose files and of Docker's API need a privileged sandbox."""

import re
from collections.abc import Iterable
from typing import Final

#: Programs that ask for one of these capabilities need it. Programs that ask for other capabilities
#: usually work without them.
_CAPABILITIES: Final = frozenset(
    {"ALL", "BPF", "NET_ADMIN", "PERFMON", "SYS_ADMIN", "SYS_BOOT", "SYS_MODULE", "SYS_RAWIO"}
)
#: Devices that need no hardware, so each virtual machine has its own.
_DEVICES: Final = re.compile("/dev/(fuse|kmsg|loop-control|mapper/control|net/tun)")
DEVICES_TEXT: Final = "/dev/fuse, /dev/net/tun, /dev/loop-control, /dev/mapper/control, /dev/kmsg"


def needs_privileges(capabilities: Iterable[str]) -> bool:
    """Return whether a container that adds these capabilities needs a privileged sandbox."""
    return any(each.upper().removeprefix("CAP_") in _CAPABILITIES for each in capabilities)


def has_device(source: str, target: str) -> bool:
    """Return whether a privileged sandbox has a device at `target`, by default its usual path."""
    return bool(_DEVICES.fullmatch(source)) and target in ("", source)
