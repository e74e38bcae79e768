"""Commits sandboxes: creates container images from their disks."""

import asyncio
import contextlib
import errno
import os
from collections.abc import Generator, Iterator, Sequence
from functools import partial
from typing import Final

from prism_agent.api.snapshots import hold_files
from prism_agent.data.images import imports
from prism_agent.data.images.errors import ImageError
from prism_agent.data.images.image import Image, OwnedName, StoredImage
from prism_agent.data.images.store import ImageStore
from prism_agent.data.images.worker.process import configure
from prism_agent.data.snapshots.levels import Levels
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.store import SnapshotStore
from prism_agent.data.snapshots.tree import UPPERS
from prism_agent.data.views.archives import rechunk, write_layer
from prism_agent.data.views.image import ImageFiles
from prism_agent.data.views.view import Layout, View
from prism_agent.data.workers.jobs import job
from prism_agent.data.workers.runner import JobRunner
from prism_agent.network.proxy.trust import TRUST_DIRECTORY
from prism_agent.sandboxes.access import SandboxAccess
from prism_contract.errors import SandboxGoneError, WrongStateError
from prism_contract.names import HOST_IMAGE, shorten
from prism_contract.reasons import BY_SANDBOX
from prism_daemon_base.capabilities import Capability

#: Programs cannot open longer paths, so Docker could not unpack such an image.
_PATH_BYTES_MAX: Final = 4095


class Committer:
    """Creates container images from the disks of sandboxes.

    Args:
        store: The images of this node.
        snapshots: The snapshots of this node.
        sandboxes: The sandboxes of this node.
    """

    def __init__(
        self, store: ImageStore, snapshots: SnapshotStore, sandboxes: SandboxAccess
    ) -> None:
        self._store = store
        self._snapshots = snapshots
        self._sandboxes = sandboxes

    async def commit(
        self,
        sandbox_id: str,
        reference: str,
        changes: Sequence[str] = (),
        settings: str = "",
        exclude: Sequence[str] = (),
        size_bytes_max: int = 0,
        *,
        is_cache: bool = False,
    ) -> StoredImage:
        """Store the image of a sandbox with one more layer: all changes in the sandbox.

        Args:
            sandbox_id: The sandbox.
            reference: Reference for the new image.
            changes: Instructions of a Dockerfile that change the settings of the image.
            settings: Settings of the new image, as JSON; if empty, keep those of the sandbox's
                image.
            exclude: Normalized absolute paths in the sandbox whose changes are left out.
            size_bytes_max: The remaining quota of the project for this image; 0 means no limit.
            is_cache: Whether this node may evict the new image.

        Raises:
            NotFoundError: The sandbox is not on this node.
            WrongStateError: The sandbox is starting or stopping, is a paused virtual machine, or
                uses the image `host`.
            NotServedError: The sandbox has no disk of its own.
            InvalidArgumentError: An instruction or the settings are invalid.
            ImageError: The image cannot be stored.
        """
        store = self._store
        name = OwnedName.parse(reference)
        async with store.begin(name, 0) as transfer, contextlib.AsyncExitStack() as stack:
            self._sandboxes.require(sandbox_id, Capability.COMMIT)
            holding = hold_files(self._sandboxes, self._snapshots, sandbox_id, for_files=True)
            async with holding as (record, disk):
                base = store.load(record.image, name.owner) if record.image else None
                if base is None and record.image not in ("", HOST_IMAGE):
                    raise WrongStateError("the image of the sandbox was removed from its node")
                if base is None:
                    sandbox = record.wanted.name or sandbox_id
                    raise WrongStateError(
                        f"sandbox {sandbox} has the image host, which consists "
                        "of the system directories of its node, so no other machine has it: create "
                        "the sandbox from a container image, such as --image debian:12",
                        reason="IMAGE_IS_HOST",
                    )
                stack.enter_context(store.keep(base))
                base_config = store.read_config(base).decode(errors="replace")
                config = await store.workers.run(
                    name.owner, configure, base_config, changes, settings
                )
                transfer.size_bytes_max = size_bytes_max
                transfer.is_cache = is_cache
                layers = self._snapshots.layers
                lease = stack.enter_context(layers.content.lease(owner=name.owner))
                grow = partial(layers.content.grow_from_thread, asyncio.get_running_loop(), lease)
                try:
                    saved = await layers.save(disk, record.wanted.project, lease.hold, grow)
                except OSError as error:
                    if error.errno not in (errno.E2BIG, errno.EFBIG):
                        raise
                    text = f"the sandbox cannot be committed: {error.strerror}"
                    raise ImageError(text, metadata=BY_SANDBOX) from None
                lease.spaces.clear()  # the transfer's lease accounts for the same files
                blobs = [blob_id for blob_id, _ in saved.layers]
                runner = layers.runner_near(disk, name.owner)
                read = partial(self._archive_from_layers, blobs, disk, base, exclude, runner)
                layer = await store.transfers.store(transfer, read)
            return await imports.commit(store, transfer, base, config, layer)

    def _archive_from_layers(
        self,
        blobs: Sequence[str],
        disk: SourceDisk,
        base: Image,
        exclude: Sequence[str],
        runner: JobRunner,
    ) -> Generator[bytes, None, None]:
        """Yield the archive with the changes in a sandbox, from the layers of its last save."""
        return runner.stream(
            _read_layers, self._snapshots.layers.levels, blobs, disk, base, [*exclude]
        )


@job()
def _read_layers(
    levels: Levels, blobs: Sequence[str], disk: SourceDisk, base: Image, exclude: Sequence[str]
) -> Iterator[bytes]:
    def check_stop() -> None:
        if disk.stop.is_set():
            raise SandboxGoneError("the sandbox was stopped meanwhile")

    if UPPERS[0] not in (tree := levels.tree(blobs)):
        raise ImageError("the sandbox's disk is damaged: it has no root directory")
    excluded = [os.fsencode(path.strip("/")) for path in (*exclude, TRUST_DIRECTORY)]
    with contextlib.closing(ImageFiles()) as files:
        read = partial(levels.read, blobs)
        view = View(files, base, tree, read, Layout(), check_stop)
        try:
            yield from rechunk(write_layer(view, excluded))
        except OSError as error:
            if not isinstance(error.filename, bytes):
                raise
            raise _not_copied(error.filename, error) from None


def _not_copied(path: bytes, error: OSError) -> ImageError:
    """Return the error for a file, with a relative path, that cannot go into a layer."""
    shown = shorten(f"/{os.fsdecode(path)}")
    if error.errno == errno.ENAMETOOLONG:
        return ImageError(
            f"the sandbox's file {shown} has a path of {len(path)} bytes, and an "
            f"image can have at most {_PATH_BYTES_MAX}: remove the file, or move it",
            metadata=BY_SANDBOX,
        )
    return ImageError(f"the sandbox's file {shown} cannot be copied: {error.strerror}")
