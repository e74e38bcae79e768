"""Volumes: disks that outlive sandboxes, and that several sandboxes of the node can mount.

Each sandbox gets its own mount of the same file system, so that the files have the user ids inside
the sandbox. The kernel unmounts the disk with the last sandbox.

The sizes of volumes are not subtracted from the disk space that the node offers.

A sandbox with a read-only mount fills an empty volume only at its first start, because its programs
could replace the image's files afterwards. A sandbox does not start if a symbolic link leads one
mount into a read-only or sealed one, or puts it over the parent of such a mount.
"""

import asyncio
import contextlib
import errno
import hashlib
import logging
import os
import secrets
import threading
from collections import defaultdict
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path
from typing import Final

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.disk import BLOCK_BYTES, OPTIONS, Disks, create_empty
from prism_agent.data.disks.network_volumes import NetworkVolumes, used_bytes_in
from prism_agent.linux import loop_device
from prism_agent.linux.cgroups import read_number
from prism_agent.linux.mounts import create_mount
from prism_agent.storage.journal import is_safe_id
from prism_contract.threads import start_in_thread

logger = logging.getLogger(__name__)

_DIRECTORY: Final = "volumes"
#: An empty file in the data directory. A launcher locks one byte of this file while it populates a
#: volume with the image's files.
FILL_LOCKS: Final = "fill-locks"
#: The directory that each ext4 file system has. It is removed, because databases refuse a non-empty
#: data directory.
LOST_AND_FOUND: Final = "lost+found"
#: Polling interval for network volumes that are no longer mounted.
_INTERVAL_S: Final = 0.5
#: The polling interval while the agent shuts down.
_SHUTDOWN_INTERVAL_S: Final = 0.05
#: After this time, the shutdown continues even if network volumes are not released yet.
_SHUTDOWN_TIMEOUT_S: Final = 5.0


def measure_volume(data: Path, volume_id: str) -> tuple[int, int]:
    """Return the space that a volume uses on the node's disk, and the size of its pending writes.

    Pending writes are new data that is still in memory. This does not wait for the volume's disk.

    Args:
        data: The agent's data directory.
        volume_id: A volume on this node's disk.

    Raises:
        OSError: The volume was removed.
    """
    path = data / _DIRECTORY / volume_id
    blocks = 0
    if device := loop_device.find(path):
        blocks = read_number(f"/sys/fs/ext4/{Path(device).name}/delayed_allocation_blocks")
    return path.stat().st_blocks * 512, blocks * BLOCK_BYTES


def private_mount_name(path: str) -> str:
    """Return the directory name of a private mount on the sandbox's disk."""
    return hashlib.sha256(path.encode()).hexdigest()[:32]


class Volumes:
    """The volumes of this node. All methods block, and can run in any thread.

    Args:
        data: The agent's data directory.
        network: The volumes on network storage; None if there are none.
    """

    #: One lock per volume, held during the mount call: two loop devices on one file would corrupt
    #: the volume. Several runtimes of an agent use the volumes.
    _locks: Final[defaultdict[str, threading.Lock]] = defaultdict(threading.Lock)

    def __init__(self, data: Path, network: NetworkVolumes | None = None) -> None:
        self.network = network
        self._directory = data / _DIRECTORY
        self._disks = Disks(data / "image")

    def mount_all(
        self,
        mounts: Collection[sandbox_pb2.VolumeMount | sandbox_pb2.Mount | sandbox_pb2.Tmpfs],
        pass_descriptor: Callable[[int], int],
        image_settings: Callable[[sandbox_pb2.Mount], Iterable[str]],
        tmpfs_setting: Callable[[sandbox_pb2.Tmpfs], str],
        *,
        can_fill: bool,
    ) -> Iterator[str]:
        """Mount the volumes of a sandbox, and yield the launcher's settings for all its mounts.

        Args:
            mounts: The volumes, and its other mounts, in the order in which to mount them.
            pass_descriptor: Passes a descriptor to the launcher, and returns its number there.
            image_settings: Returns the settings for the mount of an image, without its path.
            tmpfs_setting: The same for a tmpfs.
            can_fill: Whether empty volumes get the files of the image.

        Raises:
            OSError: A volume cannot be mounted.
        """
        if mounts and can_fill:
            flags = os.O_WRONLY | os.O_CREAT | os.O_CLOEXEC
            fill_locks = os.open(self._directory.with_name(FILL_LOCKS), flags, 0o600)
            yield f"fill-locks={pass_descriptor(fill_locks)}"
        for mount in mounts:
            if isinstance(mount, sandbox_pb2.VolumeMount):
                number = pass_descriptor(self._mount_any(mount))
                yield f"{'read-only-' if mount.read_only else ''}volume={number}"
            elif isinstance(mount, sandbox_pb2.Tmpfs):
                yield from (tmpfs_setting(mount), f"volume-at={mount.path}")
                continue
            elif mount.image:
                yield from (*image_settings(mount), f"volume-at={mount.path}")
                continue
            else:
                kind = "sealed-file" if mount.file else "sealed" if mount.seal else "own"
                yield f"{kind}={private_mount_name(mount.path)}"
            yield f"{'filled' if can_fill and not mount.no_copy else 'volume'}-at={mount.path}"

    def _mount_any(self, mount: sandbox_pb2.VolumeMount) -> int:
        if not mount.epoch:
            return self.mount(mount.volume_id, mount.size_bytes)
        if self.network is None:
            raise OSError(errno.ENOTSUP, "this node has no network volumes: see --network-volumes")
        size = mount.size_bytes
        return self.network.mount(
            mount.volume_id, size, mount.epoch, lambda disk: self._mount_disk(disk, size)
        )

    def path(self, volume_id: str) -> Path:
        """Return the file of a volume on this node's disk. It may not exist.

        Raises:
            OSError: The id is invalid.
        """
        if not is_safe_id(volume_id):
            raise OSError(errno.EINVAL, f"not the id of a volume: {volume_id!r}")
        return self._directory / volume_id

    def mount(self, volume_id: str, size_bytes: int) -> int:
        """Return a descriptor of a new mount of a volume. The volume is created if it is missing.

        Raises:
            OSError: The kernel cannot mount it, or the node's disk is full.
        """
        path = self.path(volume_id)
        with self._locks[volume_id]:
            if not path.exists():
                self._directory.mkdir(mode=0o700, exist_ok=True)
                create_empty(path, size_bytes)
            return self._mount_disk(path, size_bytes)

    def _mount_disk(self, path: Path, size_bytes: int) -> int:
        # While the device is open, the kernel cannot give it to another file.
        device = loop_device.open_device(path)
        if device is not None:
            try:
                return create_mount("ext4", loop_device.device_path(device), OPTIONS)
            finally:
                os.close(device)
        mounted = self._disks.open_existing(path, size_bytes)
        with contextlib.suppress(OSError):  # not empty if e2fsck has recovered files
            os.rmdir(LOST_AND_FOUND, dir_fd=mounted)
        return mounted

    def used_bytes(self) -> dict[str, int]:
        """Return the disk space that each volume takes, by id, including network volumes."""
        sizes = used_bytes_in(self._directory)
        if self.network is not None:
            with contextlib.suppress(OSError):  # the file server does not respond
                sizes |= self.network.used_bytes()
        return sizes

    def find_unlisted(self, volume_ids: Collection[str]) -> list[str]:
        """Return the file names of the volumes that this node has, but that are not in a list."""
        with contextlib.suppress(FileNotFoundError):
            # The file of a volume that is being created has a suffix. One that is being removed
            # begins with a dot.
            names = (path.name for path in self._directory.iterdir())
            return [name for name in names if name.partition(".")[0] not in volume_ids]
        return []

    def rename_unlisted_for_removal(self, volume_ids: Collection[str]) -> list[str]:
        """Rename the volumes that are not in `volume_ids`. Return the new names, for `remove`.

        Because of the new names, a late removal cannot delete a volume that a move has brought back
        in the meantime.
        """
        new_names = []
        for name in self.find_unlisted(volume_ids):
            path = self._directory / name
            new_names.append(name if name.startswith(".") else f".{name}.{secrets.token_hex(8)}")
            try:
                path.rename(path.with_name(new_names[-1]))
            except OSError:  # a new name can need space
                self.remove([name])
                new_names.pop()
        return new_names

    def remove(self, names: Iterable[str]) -> None:
        """Remove volumes that `rename_unlisted_for_removal` has returned.

        If a sandbox still uses one, the kernel frees the space when that sandbox ends.
        """
        for name in names:
            try:
                (self._directory / name).unlink(missing_ok=True)
            except OSError as error:
                logger.warning(
                    "cannot remove a volume: the next session with the leader tries again",
                    extra={"volume": name, "error": str(error)},
                )
            else:
                logger.info("removed a volume", extra={"volume": name})


async def keep_releasing(volumes: NetworkVolumes, *, until_done: bool = False) -> None:
    """Release unused volumes until cancelled or, with `until_done`, until none is left."""
    problem = None
    while True:
        try:
            # The file server can hang. An abandoned release is safe: it holds the volume's lock.
            is_done = await start_in_thread(volumes.release_unused)
        except OSError as error:
            if str(error) != problem:
                problem = str(error)
                logger.warning("cannot release network volumes", extra={"error": problem})
        else:
            problem = None
            if until_done and is_done:
                return
        await asyncio.sleep(_SHUTDOWN_INTERVAL_S if until_done else _INTERVAL_S)


async def release_at_shutdown(volumes: NetworkVolumes) -> None:
    """Release the volumes of deleted sandboxes, for some seconds at most.

    Otherwise the next node that mounts such a volume would have to copy it.
    """
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_SHUTDOWN_TIMEOUT_S):
            await keep_releasing(volumes, until_done=True)
