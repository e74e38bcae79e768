"""Volumes in a directory that all nodes have, such as one of an NFS server.

A volume is a file with a file system, and only one node can mount it at a time. The leader decides
which one, and counts these decisions: the epochs of the volume. Each node writes a claim with its
epoch before it mounts the volume. It marks the claim as released when the kernel has unmounted the
volume.

If a node is lost, its claim is not released, and the node may only be cut off: it can still write
much later, also after its sandboxes have ended. So the next node does not use the same file. It
copies it, and what the old node still writes goes to a file that nobody reads.

A node can also stop at any line of this module, and continue when others have used the volume. So
a node first writes its claim and then looks for later ones: of two nodes, at least one sees the
other. And it changes nothing that has a later epoch than its own.

A plain directory on NFS would have neither a size limit nor idmapped mounts. The locks of a file
server would not fence a node, which can send its old writes again when it is back.
"""

import contextlib
import errno
import functools
import logging
import os
import shutil
import stat
import threading
import time
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable
from pathlib import Path
from typing import Final

import msgspec

from prism_agent.data.disks.disk import create_empty
from prism_agent.data.disks.disk_copy import data_ranges, disk_data_bytes, share_blocks
from prism_agent.data.disks.rescue import set_aside
from prism_agent.linux import loop_device
from prism_agent.storage.directory import DataDirectory, NetworkDirectory
from prism_agent.storage.journal import is_safe_id
from prism_contract.errors import StartupError
from prism_contract.limits import MIB
from prism_contract.names import generate_id
from prism_contract.numerals import is_integer, parse_integer
from prism_daemon_base.files import sync_directory, write_all

logger = logging.getLogger(__name__)

#: File with the id of the directory.
_ID: Final = "prism-network-volumes"
_CLAIM: Final = "claim-"
_DISK: Final = "disk-"
#: How long to wait until a node that still runs has unmounted a volume.
_RELEASE_TIMEOUT_S: Final = 10.0
#: Time between two checks during that wait, and between two reads of a claim that is invalid.
_RELEASE_INTERVAL_S: Final = 0.1
#: How long a file server may need for an answer.
_ANSWER_TIMEOUT_S: Final = 5.0
#: How often to read a claim that is incomplete, because another node writes it now.
_READS_MAX: Final = 20
#: Errors if another node has removed a file.
_GONE: Final = frozenset({errno.ENOENT, errno.ESTALE})
#: The disk of a volume is copied in pieces of this size.
_PART_BYTES: Final = 1 * MIB
_ZEROS: Final = bytes(_PART_BYTES)


class _Claim(msgspec.Struct, omit_defaults=True):
    """A node's record that it uses a volume in one epoch.

    Attributes:
        disk: Name of the file that it uses; empty means that it has not decided yet.
        is_released: Whether it has unmounted the file.
    """

    node_id: str
    node_name: str
    disk: str = ""
    is_released: bool = False


def open_directory(path: Path) -> str:
    """Return the id of a directory for network volumes. The first node creates it.

    Raises:
        StartupError: The directory cannot be used.
    """
    file = path / _ID
    draft = path / f"{_ID}.{generate_id('new')}"
    try:
        if not file.exists():
            try:
                draft.write_text(f"{generate_id('dir')}\n", encoding="ascii")
                _sync(draft)
                with contextlib.suppress(FileExistsError):  # another node was faster
                    os.link(draft, file)
            finally:
                draft.unlink(missing_ok=True)
        found = _read_id(path)
    except OSError as error:
        raise StartupError(
            f"--network-volumes: {path}: {error}: mount the directory on this node, so that the "
            "agent can write to it"
        ) from None
    if not is_safe_id(found):
        raise StartupError(f"--network-volumes: {file} is damaged: it has no id")
    return found


def _read_id(path: Path) -> str:
    return (path / _ID).read_text(encoding="ascii", errors="replace").strip()


class NetworkVolumes:
    """The network volumes. All methods block, and can run in any thread.

    Args:
        directory: The directory.
        node_id: The id of this node.
    """

    def __init__(self, directory: NetworkDirectory, node_id: str) -> None:
        self._directory, self._directory_id, self._node_name = directory
        self._node_id = node_id
        #: By volume.
        self._locks: defaultdict[str, threading.Lock] = defaultdict(threading.Lock)
        #: Monotonic time at which this process last mounted a volume.
        self._mounted_s: dict[str, float] = {}
        #: Volumes that this node may have to release, and the names of their disks, if known.
        self._unreleased: dict[str, str] = {}
        #: Volumes of other nodes that clients have removed, and when to remove their files.
        self._removed_s: dict[str, float] = {}
        #: Whether `_unreleased` includes the volumes that an earlier process has mounted.
        self._has_searched = False
        #: The thread that probes the file server, and its monotonic start time.
        self._probe: tuple[threading.Thread, float] | None = None
        self._probe_lock = threading.Lock()

    @staticmethod
    def of(data: DataDirectory) -> "NetworkVolumes | None":
        """Return the network volumes of an agent (always the same object), or None without any."""
        if data.network_volumes is None:
            return None
        return _volumes_of(data.network_volumes, data.state.node_id)

    def _check_server(self) -> None:
        """Check that the file server answers.

        The kernel lets a thread wait for a server that is gone as long as it takes. All threads of
        the agent would soon do that, and no other sandbox could start.

        Raises:
            OSError: There is no answer.
        """
        with self._probe_lock:
            if self._probe is None or not self._probe[0].is_alive():
                thread = threading.Thread(target=self._ask_server, daemon=True)
                self._probe = (thread, time.monotonic())
                thread.start()
            thread, begin_s = self._probe
        thread.join(max(0.0, begin_s + _ANSWER_TIMEOUT_S - time.monotonic()))
        if thread.is_alive():
            raise OSError(errno.EIO, f"the file server of {self._directory} does not answer")

    def _ask_server(self) -> None:
        with contextlib.suppress(OSError):  # the caller's next access fails too
            _read_id(self._directory)

    def mount(
        self, volume_id: str, size_bytes: int, epoch: int, mount: Callable[[Path], int]
    ) -> int:
        """Return a descriptor of a new mount of a volume.

        Args:
            volume_id: The volume.
            size_bytes: The volume's size.
            epoch: The epoch in which this node may use it.
            mount: Mounts a disk, also if it is mounted already.

        Raises:
            OSError: Another node uses the volume, or it cannot be mounted.
        """
        if not is_safe_id(volume_id):
            raise OSError(errno.EINVAL, f"not the id of a volume: {volume_id!r}")
        self._check_server()
        directory = self._directory / volume_id
        with self._locks[volume_id]:
            if _read_id(self._directory) != self._directory_id:
                raise OSError(
                    errno.ENODEV,
                    f"{self._directory} is not the directory with which prism-agent has started: "
                    "mount it again",
                )
            self._mounted_s[volume_id] = time.monotonic()
            self._unreleased[volume_id] = ""
            directory.mkdir(mode=0o700, exist_ok=True)
            disk = self._unreleased[volume_id] = self._claim(directory, size_bytes, epoch)
            return mount(directory / disk)

    def _claim(self, directory: Path, size_bytes: int, epoch: int) -> str:
        """Make this node the owner of a volume, and return the name of its disk."""
        claims = _read_claims(directory)
        _check_last(claims, epoch)
        own = claims.get(epoch)
        if own is None or not own.node_id:  # an interrupted write leaves an empty claim
            own = _Claim(self._node_id, self._node_name)
        if own.node_id != self._node_id:
            raise _taken(own)
        if not own.disk:
            # Nodes with a later epoch must know of this one before it looks for a disk.
            _write_claim(directory, epoch, own)
            own.disk = self._take_over(directory, size_bytes, epoch)
        own.is_released = False
        _write_claim(directory, epoch, own)
        # A node with a later epoch either has seen this claim, or is seen now.
        _refresh(directory)
        claims = _read_claims(directory)
        _check_last(claims, epoch)
        for each in claims.keys() - {epoch}:
            (directory / f"{_CLAIM}{each}").unlink(missing_ok=True)
        for path in directory.glob(f"{_DISK}*"):
            # Nodes with a later epoch may be writing theirs now.
            if path.name != own.disk and _number(path.stem, _DISK) < epoch:
                path.unlink(missing_ok=True)
        return own.disk

    def _take_over(self, directory: Path, size_bytes: int, epoch: int) -> str:
        """Return the name of a disk with the files of the volume that only this node uses."""
        new = f"{_DISK}{epoch}"
        deadline_s = time.monotonic() + _RELEASE_TIMEOUT_S
        while True:
            claims = _read_claims(directory)
            earlier = [key for key, each in claims.items() if key < epoch and each.disk]
            if not earlier:
                if unclaimed := _find_unclaimed_disk(directory, epoch):
                    return unclaimed
                create_empty(directory / new, size_bytes)
                return new
            previous = claims[max(earlier)]
            if previous.is_released or previous.node_id == self._node_id:
                return previous.disk
            if time.monotonic() > deadline_s:
                break
            time.sleep(_RELEASE_INTERVAL_S)
        logger.warning(
            "copying a network volume, because its last node has not released it",
            extra={"volume": directory.name, "node": previous.node_name},
        )
        try:
            _copy(directory / previous.disk, directory / new, previous.node_name)
        except OSError:
            (directory / new).unlink(missing_ok=True)
            raise
        return new

    def used_bytes(self) -> dict[str, int]:
        """Return the disk space that each volume takes, by id.

        Raises:
            OSError: The file server does not answer.
        """
        self._check_server()
        return used_bytes_in(self._directory)

    def release_unused(self) -> bool:
        """Release the volumes of this node that are not mounted any more, and remove old files.

        Returns:
            Whether this node has released all its volumes.

        Raises:
            OSError: The directory cannot be read or written.
        """
        self._check_server()
        if not self._has_searched:
            for directory in self._directory.glob("vol-*"):
                self._unreleased.setdefault(directory.name, "")
            self._has_searched = True
        problem = None
        for volume_id in tuple(self._unreleased):
            lock = self._locks[volume_id]
            if lock.acquire(blocking=False):  # otherwise it is being mounted
                try:
                    if self._release(self._directory / volume_id):
                        self._unreleased.pop(volume_id, None)
                except OSError as error:  # still release the other volumes
                    problem = error
                finally:
                    lock.release()
        for volume_id, due_s in tuple(self._removed_s.items()):
            if due_s <= time.monotonic():
                self._removed_s.pop(volume_id, None)
                _remove(self._directory / volume_id)
        if problem is not None:
            raise problem
        return not self._unreleased

    def _release(self, directory: Path) -> bool:
        """Release a volume, unless it is mounted. Return False if this node still holds it."""
        try:
            known = self._unreleased.get(directory.name)  # another thread may have released it
            if known and loop_device.find(directory / known):
                return False
            claims = _read_claims(directory)
            # The next node may have written its claim already, and wait for this one.
            own = [key for key, it in claims.items() if it.disk and it.node_id == self._node_id]
            if not own or claims[max(own)].is_released:
                return True
            claim = claims[max(own)]
            if loop_device.find(directory / claim.disk):
                self._unreleased[directory.name] = claim.disk
                return False
            _sync(directory / claim.disk)
            claim.is_released = True
            _write_claim(directory, max(own), claim)
        except OSError as error:
            # The volume was removed, or another node has taken it over.
            if error.errno not in _GONE:
                raise
        return True

    def remove_unlisted(
        self, listed: Collection[str], removed: Iterable[str], listed_s: float, rescue: bool = False
    ) -> bool:
        """Remove the files of volumes that the leader does not have any more.

        The list may be old, if this node has stood still. So of the volumes that are not in it,
        only those are removed that this node was the last one to use, before the list arrived.

        Args:
            listed: The ids of all volumes.
            removed: The ids of volumes that clients have removed, whoever has used them.
            listed_s: Monotonic time at which these lists arrived.
            rescue: Keep the files in another place, because the leader may have forgotten them.

        Returns:
            Whether that has worked. An error is only logged.
        """
        for volume_id in removed:
            # The delay lets the volume's last node unmount it first.
            self._removed_s[volume_id] = time.monotonic() + _RELEASE_TIMEOUT_S
        try:
            self._check_server()
            unlisted = [it for it in self._directory.glob("vol-*") if it.name not in listed]
        except OSError as error:
            logger.warning("cannot remove network volumes", extra={"error": str(error)})
            return False
        results = [self._remove_if_own(each, listed_s, rescue) for each in unlisted]
        return all(results)

    def _remove_if_own(self, directory: Path, listed_s: float, rescue: bool) -> bool:
        """Apply `remove_unlisted` to one volume. Return False after an error."""
        try:
            with self._locks[directory.name], contextlib.suppress(FileNotFoundError):
                claims = _read_claims(directory)
                is_own = bool(claims) and claims[max(claims)].node_id == self._node_id
                if is_own and self._mounted_s.get(directory.name, 0.0) <= listed_s:
                    if rescue:
                        set_aside(self._directory, directory.name, directory)
                    else:
                        _remove(directory)
        except OSError as error:
            logger.warning("cannot remove a network volume", extra={"error": str(error)})
            return False
        return True


@functools.cache
def _volumes_of(directory: NetworkDirectory, node_id: str) -> NetworkVolumes:
    return NetworkVolumes(directory, node_id)


def used_bytes_in(directory: Path) -> dict[str, int]:
    """Return the disk space that each volume in a directory takes, by id."""
    found = {}
    for path in directory.glob("vol-*"):
        with contextlib.suppress(FileNotFoundError):  # it was removed now
            disks = path.glob(f"{_DISK}*") if path.is_dir() else [path]
            found[path.name] = max(map(disk_data_bytes, disks), default=0)
    return found


def _find_unclaimed_disk(directory: Path, epoch: int) -> str | None:
    """Return the disk of a volume whose claims name none: a claim may have been removed."""
    disks = [name for name in os.listdir(directory) if 0 < _number(name, _DISK) <= epoch]
    if len(disks) > 1:
        text = f"{directory} has several disks, and no claim names one: move all but one away"
        raise OSError(errno.EIO, text)
    return disks[0] if disks else None


def _remove(directory: Path) -> None:
    if directory.exists():
        shutil.rmtree(directory, ignore_errors=True)  # another node may do the same
        logger.info("removed a network volume", extra={"volume": directory.name})


def _refresh(directory: Path) -> None:
    """Make an NFS client forget which files it has seen in a directory, by changing it."""
    file = directory / generate_id("look")
    file.touch()
    file.unlink()


def _read_claims(directory: Path) -> dict[int, _Claim]:
    """Return all claims by epoch.

    Raises:
        OSError: A claim cannot be read, or the volume has a link or a device.
    """
    # A hostile node could otherwise make this node copy or overwrite its own files. Only the mount
    # options `nosymfollow` and `nodev` also stop a node that replaces a file after this check.
    if directory.is_symlink():
        raise OSError(errno.ELOOP, f"{directory} is a link: remove it")
    claims = {}
    for name in os.listdir(directory):
        path = directory / name
        try:
            if name.startswith((_CLAIM, _DISK)) and not stat.S_ISREG(path.lstat().st_mode):
                raise OSError(errno.EIO, f"{path} is not a regular file: remove it")
            if epoch := _number(name, _CLAIM):
                claims[epoch] = _read_claim(path)
        except OSError as error:
            if error.errno not in _GONE:
                raise
    return claims


def _read_claim(path: Path) -> _Claim:
    for _ in range(_READS_MAX):
        content = path.read_bytes()
        if not content:  # its node has created it now
            return _Claim("", "another node")
        with contextlib.suppress(msgspec.MsgspecError, ValueError, RecursionError):
            claim = msgspec.json.decode(content, type=_Claim)
            # Another node may be hostile. The name must not lead out of the directory.
            if not claim.disk or _number(claim.disk, _DISK):
                return claim
        time.sleep(_RELEASE_INTERVAL_S)
    raise OSError(errno.EIO, f"{path} is damaged: if no node uses the volume, remove this file")


def _number(name: str, prefix: str) -> int:
    """Return the epoch in the name of a file; 0 if it has another prefix."""
    number = name.removeprefix(prefix)
    return parse_integer(number) if number != name and is_integer(number) else 0


def _write_claim(directory: Path, epoch: int, claim: _Claim) -> None:
    """Write a claim to the same file, because NFS clients notice a change of an open file first."""
    content = msgspec.json.encode(claim)
    file = os.open(directory / f"{_CLAIM}{epoch}", os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC, 0o600)
    try:
        os.pwrite(file, content.ljust(os.fstat(file).st_size), 0)
        os.fsync(file)
    finally:
        os.close(file)
    sync_directory(directory)


def _check_last(claims: dict[int, _Claim], epoch: int) -> None:
    last = max(claims, default=0)
    if last > epoch:
        raise _taken(claims[last])


def _taken(claim: _Claim) -> OSError:
    return OSError(
        errno.EBUSY,
        f"the network volume is used by {claim.node_name} now: create a new sandbox with the "
        "volume",
    )


def _copy(source: Path, target: Path, node_name: str) -> None:
    """Copy the disk of a lost node.

    Raises:
        OSError: EBUSY: The node still writes to it.
    """
    target.unlink(missing_ok=True)
    with source.open("rb") as old, target.open("xb") as new:
        before = os.fstat(old.fileno())
        if not share_blocks(old.fileno(), new.fileno()):
            os.ftruncate(new.fileno(), before.st_size)
            for start, end in data_ranges(old.fileno()):
                while start < end:
                    data = os.pread(old.fileno(), min(_PART_BYTES, end - start), start)
                    if not data:
                        raise OSError(errno.EIO, "the disk became shorter during the copy")
                    # Not all network file systems know which parts are empty.
                    if data != _ZEROS[: len(data)]:
                        os.lseek(new.fileno(), start, os.SEEK_SET)
                        write_all(new.fileno(), data)
                    start += len(data)
        os.fsync(new.fileno())
    with source.open("rb") as old:  # opening it again asks the server for its state
        after = os.fstat(old.fileno())
    if (before.st_mtime_ns, before.st_size) != (after.st_mtime_ns, after.st_size):
        raise OSError(
            errno.EBUSY,
            f"node {node_name} still writes to the network volume, although it has lost it: stop "
            "that node",
        )


def _sync(path: Path) -> None:
    file = os.open(path, os.O_RDONLY | os.O_CLOEXEC)
    try:
        os.fsync(file)
    finally:
        os.close(file)
