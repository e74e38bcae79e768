"""Keeps copies of snapshots in a container registry, so that they survive the loss of their node.

A snapshot is an OCI artifact whose tag is its name: its record is the configuration, and the parts
of its disk are the layers. The node stores nothing about this: it asks the registry what is there,
and sends the rest. So after a crash it does the same again, and skips the parts that have arrived.
"""

import asyncio
import contextlib
import logging
import os
import threading
import time
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass, field
from typing import Any, Final, NamedTuple

import msgspec

from prism_agent.images.errors import RegistryError
from prism_agent.images.network.client import RegistryClient
from prism_agent.images.pull import PullProgress
from prism_agent.registry.images import ImageCopies, image_tag, snapshot_tag
from prism_agent.runtime.rootfs.disk_copy import check_space, run_copy
from prism_agent.snapshots.parts import BLOB_BYTES_MAX, read_parts, write_part
from prism_agent.snapshots.snapshot import VERSION, Snapshot, SnapshotError, plain_name
from prism_agent.snapshots.store import DISK, SnapshotStore, explain
from prism_common.errors import InvalidArgumentError, PrismError
from prism_common.limits import DISK_BYTES_MAX, MIB
from prism_common.names import validate_id, validate_name

logger = logging.getLogger(__name__)

_RECORD: Final = "application/vnd.prism.snapshot.v1+json"
_PART: Final = "application/vnd.prism.disk.v1+gzip"
_RECORD_BYTES_MAX: Final = 1 * MIB
#: Time until failed uploads are tried again. Often somebody must repair something first.
_RETRY_S: Final = 30.0
#: Attempts to read a part whose connection breaks, and the time between them.
_ATTEMPTS: Final = 5
_ATTEMPT_S: Final = 1.0
#: Priority of the thread that compresses disks: sandboxes come first.
_NICENESS: Final = 10
_NEW: Final = os.O_RDWR | os.O_CREAT | os.O_EXCL | os.O_CLOEXEC
#: How long a list uses the records that it has read. Another node can have removed a snapshot.
_KNOWN_S: Final = 60.0


@dataclass(slots=True)
class Upload:
    """The state of a snapshot's copy in the registry.

    Attributes:
        is_complete: Whether the registry has the whole snapshot.
        done_bytes: Data of the disk that it has.
        problem: Why the last attempt failed; empty: it did not.
        is_stopped: Whether the snapshot is being removed, so that no copy may appear any more.
    """

    is_complete: bool = False
    done_bytes: int = 0
    problem: str = ""
    is_stopped: bool = False


class _Stored(NamedTuple):
    """A snapshot in the registry, with the digests of its parts."""

    snapshot: Snapshot
    parts: list[str]


@dataclass(slots=True)
class _Known:
    stored: _Stored | None
    read_s: float = field(default_factory=time.monotonic)


# The method `list` hides the type in the class.
_Snapshots = list[Snapshot]


class SnapshotRegistry:
    """Copies the snapshots of a node to a registry, and reads those of lost nodes.

    Args:
        store: The snapshots of this node.
        client: The repository.
        images: Copies the images of the snapshots.
    """

    def __init__(self, store: SnapshotStore, client: RegistryClient, images: ImageCopies) -> None:
        self._store = store
        self._client = client
        self._images = images
        #: By snapshot id. Some are of snapshots that this node has no more.
        self._uploads: dict[str, Upload] = {}
        #: Held while a copy appears in the registry, or while its snapshot begins to be removed.
        self._lock = threading.Lock()
        self._changed = asyncio.Event()
        #: Records for lists, by tag.
        self._known: dict[str, _Known] = {}

    def reference(self, name: str) -> str:
        """Return the complete reference of a snapshot in the registry."""
        return f"{self._client.name}:{snapshot_tag(name)}"

    # ── upload ──

    def notify(self) -> None:
        """Let `run` look for new snapshots."""
        self._changed.set()

    def upload(self, snapshot: Snapshot) -> Upload | None:
        """Return the state of a snapshot's copy; None if it gets none.

        Snapshots that expire get none, and neither do those of an agent without root, which other
        nodes cannot use.
        """
        if snapshot.expire_time_s or not snapshot.disk_bytes:
            return None
        return self._uploads.setdefault(snapshot.id, Upload())

    async def run(self) -> None:
        """Send each snapshot that the registry does not have. Runs until cancelled."""
        with ThreadPoolExecutor(1, "snapshot-upload", _lower_priority) as threads:
            try:
                while True:
                    self._changed.clear()
                    await self._send_all(threads)
                    has_failed = any(each.problem for each in self._uploads.values())
                    with contextlib.suppress(TimeoutError):
                        async with asyncio.timeout(_RETRY_S if has_failed else None):
                            await self._changed.wait()
            finally:
                for upload in self._uploads.values():
                    upload.is_stopped = True  # the thread ends after its current part

    async def _send_all(self, threads: ThreadPoolExecutor) -> None:
        present = self._store.all()[::-1]
        for gone in self._uploads.keys() - {each.id for each in present}:
            del self._uploads[gone]
        for snapshot in present:
            upload = self.upload(snapshot)
            if upload is None or upload.is_complete or upload.is_stopped:
                continue
            try:
                await self._send(snapshot, upload, threads)
            except (PrismError, OSError) as error:
                if self._store.find(snapshot.name) is not snapshot:
                    continue  # it was removed meanwhile
                upload.problem = str(error)
                logger.warning(
                    "cannot copy a snapshot to the registry", extra={"error": upload.problem}
                )
            else:
                upload.problem = ""

    async def _send(self, snapshot: Snapshot, upload: Upload, threads: ThreadPoolExecutor) -> None:
        """Send a snapshot with its image, unless the registry has it."""
        stored = await asyncio.to_thread(self._read, snapshot.name)
        if stored is not None and stored.snapshot.id != snapshot.id:
            raise SnapshotError(
                f"{self.reference(snapshot.name)} is another snapshot, of "
                f"{stored.snapshot.sandbox_name}: save the sandbox under another name"
            )
        if stored is not None:
            upload.is_complete, upload.done_bytes = True, snapshot.data_bytes
            return
        tag = image_tag(snapshot.name, snapshot.id)
        await self._images.add(tag, snapshot.image, snapshot.image_digest)
        loop = asyncio.get_running_loop()
        await loop.run_in_executor(threads, self._send_disk, snapshot, upload)
        if upload.is_stopped:
            # The copy of the image may have arrived after the snapshot was removed.
            await asyncio.to_thread(self._images.remove, tag)

    def _send_disk(self, snapshot: Snapshot, upload: Upload) -> None:
        """Send the disk of a snapshot, and then its record. Blocking."""
        upload.done_bytes = 0
        layers = []
        disk = os.open(self._store.disk(snapshot), os.O_RDONLY | os.O_CLOEXEC)
        try:
            for size, blob in read_parts(disk):
                if upload.is_stopped:
                    return
                layers.append(self._add(blob, _PART))
                upload.done_bytes += size
        finally:
            os.close(disk)
        record = msgspec.structs.replace(snapshot, request_id="")
        manifest = {"config": self._add(msgspec.json.encode(record), _RECORD), "layers": layers}
        with self._lock:
            if not upload.is_stopped:
                self._client.write_manifest(snapshot_tag(snapshot.name), manifest)
                upload.is_complete = True

    def _add(self, blob: bytes, kind: str) -> dict[str, Any]:
        return {"mediaType": kind, "digest": self._client.add_blob(blob), "size": len(blob)}

    def stop(self, snapshot: Snapshot) -> None:
        """Let no copy of a snapshot appear any more, because it is being removed. Blocking."""
        upload = self.upload(snapshot)
        if upload is not None:
            with self._lock:
                upload.is_stopped = True

    # ── read and remove ──

    async def find(self, name: str) -> Snapshot | None:
        """Return a snapshot in the registry; None if there is none.

        Raises:
            ImageError: The registry cannot be used.
            SnapshotError: The snapshot is damaged.
        """
        stored = await asyncio.to_thread(self._read, name)
        return stored.snapshot if stored else None

    async def list(self) -> _Snapshots:
        """Return all snapshots in the registry.

        Raises:
            ImageError: The registry cannot be used.
        """
        return await asyncio.to_thread(self._list)

    def _list(self) -> _Snapshots:
        tags = self._client.tags()
        now_s = time.monotonic()
        known = {
            tag: each
            for tag, each in self._known.items()
            if tag in tags and now_s - each.read_s < _KNOWN_S
        }
        for tag in tags:
            if tag not in known:
                with contextlib.suppress(SnapshotError):
                    known[tag] = _Known(self._read_tag(tag))
        self._known = known
        return [each.stored.snapshot for each in known.values() if each.stored]

    async def remove(self, name: str) -> bool:
        """Remove a snapshot from the registry; return whether there was one.

        Raises:
            ImageError: The registry cannot be used.
        """
        self._known.pop(snapshot_tag(name), None)
        return await asyncio.to_thread(self._remove, name)

    def _remove(self, name: str) -> bool:
        # A damaged snapshot can be removed too.
        with contextlib.suppress(SnapshotError):
            stored = self._read(name)
            if stored is None:
                return False
            self._images.remove(image_tag(name, stored.snapshot.id))
        return self._client.remove(snapshot_tag(name))

    def _read(self, name: str) -> _Stored | None:
        """Read the record of a snapshot, and check it. Blocking."""
        stored = self._read_tag(snapshot_tag(name))
        if stored is not None and stored.snapshot.name != name:
            raise SnapshotError(f"snapshot {self.reference(name)}: its record is invalid")
        return stored

    def _read_tag(self, tag: str) -> _Stored | None:
        manifest = self._client.read_manifest(tag)
        if manifest is None:
            return None
        try:
            config = manifest["config"]
            if config["mediaType"] != _RECORD:
                raise ValueError("it is no snapshot")
            record = self._client.read_blob(config["digest"], _RECORD_BYTES_MAX)
            snapshot = msgspec.json.decode(record, type=Snapshot)
            if snapshot.version > VERSION:
                raise ValueError("a later release made it: upgrade this node")
            validate_id(snapshot.id, "snap", "id")
            validate_name(plain_name(snapshot.name), "name")
            if snapshot_tag(snapshot.name) != tag or not 0 < snapshot.disk_bytes <= DISK_BYTES_MAX:
                raise ValueError("its record is invalid")
            return _Stored(snapshot, [str(layer["digest"]) for layer in manifest["layers"]])
        except (
            KeyError, TypeError, ValueError, msgspec.MsgspecError, InvalidArgumentError
        ) as error:  # fmt: skip
            raise SnapshotError(f"snapshot {self._client.name}:{tag}: {error}") from None

    async def fetch(self, name: str, on_progress: Callable[[PullProgress], None]) -> bool:
        """Get a snapshot from the registry; return whether it has the snapshot.

        Raises:
            ImageError: The registry cannot be used.
            SnapshotError: The snapshot is damaged, or cannot be stored.
        """
        stored = await asyncio.to_thread(self._read, name)
        if stored is None:
            return False
        snapshot, parts = stored
        # The parts are written in a thread that ends with the block.
        is_stopped = threading.Event()

        def copy() -> None:
            with self._store.add(snapshot) as draft:
                check_space(draft, snapshot.data_bytes)
                done_bytes = 0
                disk = os.open(draft / DISK, _NEW, 0o600)
                try:
                    os.ftruncate(disk, snapshot.disk_bytes)
                    for blob in self._read_parts(parts, is_stopped):
                        done_bytes += write_part(disk, blob)
                        progress = PullProgress(done_bytes, max(snapshot.data_bytes, done_bytes))
                        loop.call_soon_threadsafe(on_progress, progress)
                finally:
                    os.close(disk)
                self._store.complete(snapshot, draft)

        loop = asyncio.get_running_loop()
        try:
            await run_copy(copy, is_stopped)
        except OSError as error:
            raise explain(name, error) from None
        except ValueError as error:
            raise SnapshotError(
                f"snapshot {self.reference(name)}: it is damaged: {error}"
            ) from None
        self._store.on_change()
        return True

    def _read_parts(self, digests: Iterable[str], is_stopped: threading.Event) -> Iterator[bytes]:
        for digest in digests:
            for attempt in range(1, _ATTEMPTS + 1):
                if is_stopped.is_set():
                    raise SnapshotError("the transfer was cancelled")
                try:
                    blob = self._client.read_blob(digest, BLOB_BYTES_MAX)
                    break
                except RegistryError:
                    if attempt == _ATTEMPTS:
                        raise
                    is_stopped.wait(_ATTEMPT_S)
            yield blob


def _lower_priority() -> None:
    """Give way to other threads: sandboxes come first."""
    os.setpriority(os.PRIO_PROCESS, threading.get_native_id(), _NICENESS)
