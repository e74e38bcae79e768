"""Names what the sandboxes of a local cluster lack, with the command that provides it."""

import os
from collections.abc import Iterator, Mapping
from pathlib import Path
from typing import Any, Final

from prism_cli.local.cluster import IS_CHECKOUT, SUDO_UID, down_command, up_command

#: Both exist if systemd manages cgroup v2, and so can delegate cgroups to users.
_SYSTEMD_FILES: Final = ("/run/systemd/system", "/sys/fs/cgroup/cgroup.controllers")
#: Has a file for each user whose systemd manager outlives the user's sessions.
_LINGER: Final = Path("/var/lib/systemd/linger")
#: What only a node with cgroups offers.
_NEED_CGROUPS: Final = "limits for memory and CPU, and pause"
#: What only a node with root offers.
_NEED_ROOT: Final = "disk limits, volumes, gVisor, and images that load on demand"


def describe_missing(runtimes: Mapping[str, Any]) -> Iterator[str]:
    """Yield lines for the user, from the statuses of a node's runtimes by their names."""
    capabilities = runtimes["namespaces"].get("capabilities", ())
    is_root = os.geteuid() == 0
    has_systemd = not is_root and all(map(os.path.exists, _SYSTEMD_FILES))
    restart = f"{down_command()} && {up_command()}"
    as_root = f"{down_command()} && sudo {up_command()}"
    if is_root:
        as_root = "start the container with `docker run --privileged`"
    missing = []
    if "limits" not in capabilities:
        session = "sudo apt-get install dbus-user-session && sudo loginctl enable-linger $USER"
        missing.append((_NEED_CGROUPS, f"{session} && {restart}" if has_systemd else as_root))
    elif has_systemd and not (_LINGER / os.environ.get("USER", "")).is_file():
        missing.append(("nodes that keep running after you log out", "loginctl enable-linger"))
    if "disk" not in capabilities:
        missing.append((_NEED_ROOT, as_root))
    elif "limits" in capabilities and not runtimes["gvisor"].get("ready"):
        sudo = "sudo " if SUDO_UID else ""
        install = f"{sudo}make gvisor &&" if IS_CHECKOUT else "install it from gvisor.dev, then:"
        missing.append(("gVisor, for hostile code", f"{install} {restart}"))
    for what, command in missing:
        yield f"Missing here: {what}. To change that:\n  {command}"
