"""Rescues volumes and disks that the control plane no longer knows because it has lost writes."""

import asyncio
import contextlib
import time
from collections.abc import Collection, Sequence
from pathlib import Path

from prism.agent.v1 import agent_pb2

from prism_agent.cluster.node_state import SessionRefusedError, save_state
from prism_agent.data.disks.block_map import map_of
from prism_agent.data.disks.disk import DISK
from prism_agent.data.disks.rescue import link_base_snapshot, set_aside
from prism_agent.data.disks.volumes import Volumes
from prism_agent.reconciler.model import Phase
from prism_agent.sandboxes.manager import SandboxManager
from prism_agent.storage.directory import DataDirectory
from prism_contract.threads import start_in_thread


class Rescue:
    """Removes the volumes that the leader does not list, or sets them aside after lost writes.

    Methods raise a SessionRefusedError if they cannot keep a disk.
    """

    def __init__(self, data: DataDirectory, sandboxes: SandboxManager, volumes: Volumes) -> None:
        self._data = data
        self._sandboxes = sandboxes
        self._volumes = volumes

    def apply_volume_list(self, listed: agent_pb2.VolumeList) -> None:
        """Set aside or remove each volume that is not in the leader's list."""
        if self._data.state.must_rescue:
            for name in self._volumes.find_unlisted(set(listed.volume_ids)):
                if "." not in name:  # otherwise it is being created
                    self._set_aside(name, self._volumes.path(name))
        self._remove_unlisted(listed)

    def _remove_unlisted(self, listed: agent_pb2.VolumeList) -> None:
        """Remove the volumes that the leader does not list, in background threads.

        Deleting large files is slow, and a file server that hangs must not end the session.
        """
        volumes = self._volumes
        # Select the volumes now: a later assignment can create new ones, which must not be removed.
        if removed := volumes.rename_unlisted_for_removal(set(listed.volume_ids)):
            start_in_thread(volumes.remove, removed)
        if volumes.network is not None:
            ids = set(listed.network_volume_ids), tuple(listed.removed_network_volume_ids)
            rescue = self._data.state.must_rescue_network_volumes
            done = start_in_thread(volumes.network.remove_unlisted, *ids, time.monotonic(), rescue)
            if rescue:
                done.add_done_callback(self._end_network_rescue)

    def _end_network_rescue(self, done: asyncio.Future[bool]) -> None:
        if not done.cancelled() and done.result():
            with contextlib.suppress(SessionRefusedError):  # the next list tries it again
                save_state(self._data, must_rescue_network_volumes=False)

    def _set_aside(self, key: str, path: Path, blobs: Sequence[str] = ()) -> None:
        """Set a disk aside.

        If that fails, end the session, because the leader's list would otherwise delete the disk.
        """
        try:
            if blobs and path.exists() and map_of(path).exists():
                blob = self._data.store / "chunks" / "blobs" / blobs[0]
                if blob.exists():  # otherwise no later session could keep it either
                    set_aside(self._data.path, f"{key}-base", link_base_snapshot(path, blob))
            set_aside(self._data.path, key, path)
        except OSError as error:
            raise SessionRefusedError(f"cannot keep the disk of {key}: {error}") from None

    def finish(self, assigned: Collection[str]) -> None:
        """Set the disks of unassigned sandboxes aside. Call this after `apply_volume_list`."""
        for key, sandbox in self._sandboxes.reconciler.sandboxes.items():
            if key not in assigned and sandbox.phase is not Phase.DELETING:
                blobs = self._sandboxes.layers_below(key)
                self._set_aside(key, self._data.sandboxes / key / DISK, blobs)
        save_state(self._data, must_rescue=False)
