"""The agent's data directory, with its lock and the node's persistent state."""

import contextlib
import os
import time
from pathlib import Path
from typing import Final, NamedTuple

import msgspec

from prism_agent.linux.libc import check, libc
from prism_agent.storage.home import Home
from prism_contract.data_format import DATA_FORMAT
from prism_contract.errors import StartupError
from prism_contract.names import generate_id, generate_name
from prism_daemon_base.files import write_atomically
from prism_daemon_base.format_file import check_format, write_format
from prism_daemon_base.process import take_lock

#: Size of the file `node`: one sector, which disks write completely or not at all.
_NODE_BYTES: Final = 512
#: Saved data and copies leave this much of the disk free. With less free space, the node would stop
#: sandboxes (sandboxes/disk_pressure.py).
_RESERVE_BYTES: Final = 2 << 30
#: On a small disk, the reserve is only this part of its size.
RESERVE_FRACTION: Final = 0.05
#: A value of `lease_until_s` that is over on each clock.
_LEASE_OVER_S: Final = 1.0
#: Twice the longest lease. A stored lease that ends later was written under a fast clock.
_LEASE_LEFT_MAX_S: Final = 120.0


class NodeState(msgspec.Struct, kw_only=True):
    """The state of this node that outlives the agent process, in the file `node`."""

    node_id: str
    #: Name of the node, as the last agent process has used it.
    name: str = ""
    #: Highest leader term that this node has seen. The node refuses leaders with a lower term.
    term: int = 0
    #: The first cluster that accepted this node. A node never changes its cluster.
    cluster_id: str = ""
    #: Wall clock time until which the leader counts this node as alive; 0 if never registered.
    lease_until_s: float = 0.0
    #: The `leadership_id` of the last welcome, and the log index of the latest list from that
    #: leader.
    leadership_id: str = ""
    index: int = 0
    #: The control plane has lost writes, and its first lists were not applied yet: see
    #: `cluster/rescue.py`.
    must_rescue: bool = False
    #: Like `must_rescue`, for network volumes, whose file server may respond much later.
    must_rescue_network_volumes: bool = False

    def lease_is_over(self, now_s: float) -> bool:
        """Return whether the lease is over at a wall clock time."""
        return 0 < self.lease_until_s <= now_s


class NetworkDirectory(NamedTuple):
    """A directory on a file system that several nodes mount.

    Attributes:
        path: The path on this node.
        id: Distinguishes it from other directories, such as the empty mount point if it is not
            mounted.
        node_name: The name of this node, for messages of other nodes.
    """

    path: Path
    id: str
    node_name: str


class DataDirectory:
    """The data directory. Only one process can use it at a time.

    Raises:
        StartupError: The directory is in use or has a newer format, or its files cannot be read or
            created.
    """

    def __init__(self, path: Path) -> None:
        self.path = path
        self.sandboxes = path / "sandboxes"
        self.store = path / "store"
        #: Lists the disks that may be frozen, so that a restarted agent can thaw them.
        self.frozen = path / "frozen"
        #: The wall clock time until which the keeper of an earlier agent has held the lease.
        self.held_lease = path / "held-lease"
        #: The directory of the volumes that other nodes can use too; None if there is none.
        self.network_volumes: NetworkDirectory | None = None
        found_format = check_format(path)  # before anything is created
        self.home = Home(path)
        self._lock = self._open(path)
        if found_format < DATA_FORMAT:
            self._raise_format()
        self.state = self._load()

    def _open(self, path: Path) -> int:
        try:
            path.mkdir(parents=True, exist_ok=True, mode=0o700)
            self.sandboxes.mkdir(exist_ok=True, mode=0o700)
            lock = os.open(path / "lock", os.O_RDWR | os.O_CREAT | os.O_CLOEXEC, 0o600)
        except OSError as error:
            raise StartupError(f"--data-dir: {path}: {error.strerror}") from None
        try:
            take_lock(lock)
        except OSError:
            os.close(lock)
            raise StartupError(
                f"--data-dir: {path} is in use by another prism-agent; use another directory"
            ) from None
        return lock

    def _raise_format(self) -> None:
        try:
            write_format(self.path, DATA_FORMAT)
        except OSError as error:
            self.close()
            raise StartupError(f"--data-dir: {self.path}: {error.strerror}") from None

    def _load(self) -> NodeState:
        file = self.path / "node"
        try:
            state = msgspec.json.decode(file.read_bytes(), type=NodeState)
        except FileNotFoundError:
            state = NodeState(node_id=generate_id("nd"))
            try:
                write_atomically(file, msgspec.json.encode(state), durable=True)
            except OSError as error:
                raise StartupError(f"--data-dir: {file}: {error.strerror}") from None
        except (msgspec.MsgspecError, OSError) as error:
            raise StartupError(f"--data-dir: {file} cannot be read: {error}") from None
        latest_s = time.time() + _LEASE_LEFT_MAX_S
        if state.lease_until_s > latest_s:
            state.lease_until_s = _LEASE_OVER_S
        with contextlib.suppress(msgspec.MsgspecError, OSError):
            held_until_s = msgspec.json.decode(self.held_lease.read_bytes(), type=float)
            if held_until_s <= latest_s:
                state.lease_until_s = max(state.lease_until_s, held_until_s)
        return state

    def save(self, durable: bool) -> None:
        """Write `state` to disk.

        Args:
            durable: Survive a crash of the machine. Required for the term and the cluster ID, not
                for the lease.
        """
        file = self.path / "node"
        content = msgspec.json.encode(self.state).ljust(_NODE_BYTES)
        if durable or file.stat().st_size != len(content):
            write_atomically(file, content, durable=True)
            return
        # Overwrite the sector. A new file that is not synced can be empty after a loss of power,
        # and then the node would not know its ID any more.
        descriptor = os.open(file, os.O_WRONLY | os.O_CLOEXEC)
        try:
            os.pwrite(descriptor, content, 0)
        finally:
            os.close(descriptor)

    def read_members(self) -> list[str]:
        """Return the addresses of the control nodes that an earlier agent process has stored."""
        try:
            return (self.path / "members").read_text(encoding="ascii").split()
        except (OSError, ValueError):
            return []

    def write_members(self, addresses: list[str]) -> None:
        """Store the addresses of the control nodes."""
        write_atomically(self.path / "members", "\n".join(addresses).encode(), durable=False)

    def choose_name(self, wanted: str) -> str:
        """Return the name of the node, which later agent processes use too.

        Args:
            wanted: The name that the user has given; empty means the last one, or a generated one.

        Raises:
            StartupError: The name cannot be stored.
        """
        name = wanted or self.state.name or generate_name()
        if name != self.state.name:
            self.state.name = name
            try:
                self.save(durable=True)
            except OSError as error:
                raise StartupError(f"--data-dir: {self.path}: {error.strerror}") from None
        return name

    def take_over(self) -> None:
        """Let the node run from this directory, although the directory was copied or moved.

        Raises:
            StartupError: The disk has an error.
        """
        self.state.lease_until_s = _LEASE_OVER_S  # it was the lease of the other machine
        try:
            self.held_lease.unlink(missing_ok=True)
            self.save(durable=True)
            self.home.take_over()
        except OSError as error:
            raise StartupError(f"--data-dir: {self.path}: {error.strerror}") from None

    def close(self) -> None:
        """Release the lock."""
        os.close(self._lock)


def bytes_above_reserve(disk: os.statvfs_result) -> int:
    """Return the free space of a disk without its reserve; negative if the reserve is in use."""
    reserve = min(_RESERVE_BYTES, int(disk.f_blocks * disk.f_frsize * RESERVE_FRACTION))
    return disk.f_bavail * disk.f_frsize - reserve


def sync_path(path: Path) -> None:
    """Write a file to the disk; for a directory, its whole file system. Blocking."""
    descriptor = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        if path.is_dir():
            check(libc.syncfs(descriptor), f"sync {path}")
        else:
            os.fsync(descriptor)
    finally:
        os.close(descriptor)
