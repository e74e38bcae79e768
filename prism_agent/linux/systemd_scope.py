"""Gets a delegated cgroup for an agent without root, from the systemd manager of its user.

The cgroup is a scope with the node's id in its name. It lasts as long as the agent or one of its
sandboxes runs, so a restarted agent joins it again and finds the cgroups of its sandboxes.
"""

import logging
import os
import subprocess
import time
from pathlib import Path
from typing import Final

from prism_agent.linux.cgroup_mounts import LEAF, read_mounts

logger = logging.getLogger(__name__)

#: Where systemd mounts cgroup v2. It delegates no controllers of version 1 to users.
_ROOT: Final = Path("/sys/fs/cgroup")
#: The service, object and interface of systemd on D-Bus.
_MANAGER: Final = (
    "org.freedesktop.systemd1",
    "/org/freedesktop/systemd1",
    "org.freedesktop.systemd1.Manager",
)
#: How D-Bus writes `infinity`. The agent limits the processes of sandboxes itself.
_INFINITY: Final = 2**64 - 1
#: The time for a call, and for systemd to move the process. It is the default of D-Bus.
_TIMEOUT_S: Final = 25.0
#: systemd usually moves the process within a few milliseconds.
_POLL_INTERVAL_S: Final = 0.01


def enter(node_id: str) -> None:
    """Move this process to the node's scope, if it needs one and systemd offers one.

    Call this before entering a user namespace, in which D-Bus would refuse the process.
    """
    bus = Path(os.environ.get("XDG_RUNTIME_DIR") or f"/run/user/{os.geteuid()}") / "bus"
    if os.geteuid() == 0 or not (os.path.exists(bus) and (_ROOT / "cgroup.controllers").exists()):
        return
    try:
        if not _was_placed():
            _enter(bus, f"prism-{node_id}.scope")
    except (OSError, subprocess.TimeoutExpired) as error:
        logger.warning("systemd has not delegated a cgroup", extra={"error": str(error)})


def _was_placed() -> bool:
    """Return whether the operator has chosen the cgroup, with a service or by delegating it."""
    pid = str(os.getpid())
    own = _own_cgroup()
    if os.environ.get("SYSTEMD_EXEC_PID") == pid or own.name == LEAF:
        return True
    return os.access(own, os.W_OK) and (own / "cgroup.procs").read_text("ascii").split() == [pid]


def _enter(bus: Path, scope: str) -> None:
    pid = os.getpid()
    try:
        _call(bus, f"AttachProcessesToUnit ssau {scope} /{LEAF} 1 {pid}")
    except OSError:  # the scope does not exist
        properties = (
            f"PIDs au 1 {pid}",
            "Delegate b true",
            f"TasksMax t {_INFINITY}",
            "CollectMode s inactive-or-failed",
        )
        listed = f"{len(properties)} {' '.join(properties)}"
        _call(bus, f"StartTransientUnit ssa(sv)a(sa(sv)) {scope} fail {listed} 0")
    deadline_s = time.monotonic() + _TIMEOUT_S
    while scope not in _own_cgroup().parts:
        if time.monotonic() > deadline_s:
            raise TimeoutError(f"{scope} has not started; see journalctl --user")
        time.sleep(_POLL_INTERVAL_S)


def _call(bus: Path, words: str) -> None:
    command = ["busctl", f"--address=unix:path={bus}", "call", *_MANAGER, *words.split()]
    done = subprocess.run(  # noqa: S603
        command, capture_output=True, text=True, timeout=_TIMEOUT_S, check=False
    )
    if done.returncode != 0:
        raise OSError(done.stderr.strip())


def _own_cgroup() -> Path:
    own = read_mounts("", Path("/proc/self/cgroup").read_text("utf-8")).own_v2
    return _ROOT / own.lstrip("/")
