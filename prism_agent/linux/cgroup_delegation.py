"""Creates the agent's cgroup in the version 2 hierarchy.

As root, the agent uses the root of the hierarchy. Otherwise it needs a delegated cgroup: the one in
which it was started. There one more kernel rule applies: a cgroup that enables controllers for its
children must not contain processes. Therefore the agent moves itself to a leaf cgroup beside the
sandboxes.
"""

import contextlib
import errno
from collections.abc import Sequence
from pathlib import Path
from typing import Final

from prism_agent.linux.cgroup_mounts import CONTROLLERS, LEAF, CgroupMounts

#: The controllers without which cgroups are not used. Not "cpu": older systemd versions delegate it
#: only if they are configured to.
_NEEDED: Final = {"memory", "pids"}
#: Number of rounds in which processes are moved to the leaf. A process can fork during a round; the
#: next round then moves the child.
_ROUNDS: Final = 20


def create_agent_cgroup(mounts: CgroupMounts, node_id: str) -> Path:
    """Create the parent cgroup of an agent's sandboxes, with all available controllers enabled.

    Args:
        mounts: The mount points of this machine.
        node_id: The agent's node id, which is part of the cgroup's name.

    Raises:
        OSError: The cgroup cannot be created; EBUSY if other processes are in the agent's cgroup.
    """
    if mounts.v2 is None:
        raise OSError(errno.ENOENT, "cgroup v2 is not mounted")
    _limit_oom_kills(mounts.v2)
    own = mounts.v2 / mounts.own_v2.lstrip("/")
    # A restarted agent begins in the leaf of the previous one, because the kernel does not allow
    # processes in the parent cgroup of the sandboxes.
    delegated = own.parent if own.name == LEAF else own
    problem = OSError()
    for parent in dict.fromkeys((mounts.v2, delegated)):
        try:
            return _prepare(parent, node_id)
        except OSError as error:
            problem = error
            for path in (parent / "prism" / node_id, parent / "prism"):
                with contextlib.suppress(OSError):
                    path.rmdir()
    if problem.errno != errno.EBUSY:
        raise problem
    # In a container, the visible root is an ordinary cgroup, and all its processes belong to the
    # container, so all of them can be moved. The machine's real root has no cgroup.type file and
    # may contain processes.
    is_container_root = own == mounts.v2 and (own / "cgroup.type").exists()
    _move_to_leaf(delegated, all_processes=is_container_root)
    return _prepare(delegated, node_id)


def _prepare(parent: Path, node_id: str) -> Path:
    root = parent / "prism" / node_id
    root.mkdir(parents=True, exist_ok=True)
    available = (parent / "cgroup.controllers").read_text(encoding="ascii").split()
    if not set(available) >= _NEEDED:
        raise OSError(errno.ENOTSUP, "prism-agent's cgroup lacks the memory or pids controller")
    wanted = [name for name in CONTROLLERS if name in available]
    for path in (parent, parent / "prism", root):
        try:
            _enable(path, wanted)
        except OSError as error:
            if error.errno != errno.EINVAL or "cpu" not in wanted:
                raise
            # With CONFIG_RT_GROUP_SCHED, the kernel refuses "cpu" while a real-time process is
            # outside the root cgroup. Then it has not enabled the other controllers either.
            wanted.remove("cpu")
            _enable(path, wanted)
    return root


def _enable(group: Path, controllers: Sequence[str]) -> None:
    """Enable controllers for the children of a cgroup: all of them, or none."""
    control = group / "cgroup.subtree_control"
    enabled = control.read_text(encoding="ascii").split()
    if missing := [f"+{name}" for name in controllers if name not in enabled]:
        control.write_text(" ".join(missing), encoding="ascii")


def _limit_oom_kills(root: Path) -> None:
    """Let the kernel kill single processes if the container runs out of memory.

    Kubernetes sets memory.oom.group for each container. Then the kernel kills the agent and all
    sandboxes together with the process that it has chosen. A machine's real root has no such file.
    """
    file = root / "memory.oom.group"
    with contextlib.suppress(OSError):  # the container may not change its own cgroup
        if file.read_text(encoding="ascii").strip() == "1":
            file.write_text("0", encoding="ascii")


def _move_to_leaf(group: Path, all_processes: bool) -> None:
    """Move this process, or all processes of a cgroup, to the leaf of that cgroup."""
    leaf = group / LEAF
    leaf.mkdir(exist_ok=True)
    pids = ["0"]
    for _ in range(_ROUNDS):
        for pid in pids:
            with contextlib.suppress(ProcessLookupError):
                (leaf / "cgroup.procs").write_text(pid, encoding="ascii")
        pids = (group / "cgroup.procs").read_text(encoding="ascii").split() if all_processes else []
        if not pids:
            return
