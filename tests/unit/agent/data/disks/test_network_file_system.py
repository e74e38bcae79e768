"""Network volumes on a real network file system: two nodes mount a directory of an SFTP server."""

import os
import socket
import subprocess
import threading
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import pytest
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.data.disks.network_volumes import NetworkVolumes, open_directory
from prism_agent.data.disks.volumes import Volumes
from prism_agent.storage.directory import NetworkDirectory
from tests import needs
from tests.rigs.waiting import wait_for

_SERVER = "/usr/lib/openssh/sftp-server"
#: Clients do not remember what they have seen, like those of NFS after a change of the directory.
_OPTIONS = "dir_cache=no,attr_timeout=0,entry_timeout=0"

pytestmark = [needs.root, needs.fuse, needs.programs("sshfs", _SERVER)]


@pytest.fixture
def nodes(tmp_path: Path) -> Iterator[list[Volumes]]:
    """Two nodes, each with a connection of its own to the file server."""
    (tmp_path / "served").mkdir()
    with ExitStack() as stack:
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        found = []
        for name in ("one", "two"):
            mounted = tmp_path / f"{name}-mounted"
            data = tmp_path / name
            mounted.mkdir()
            (data / "image").mkdir(parents=True)
            accepting = threading.Thread(target=_serve_one, args=(listener, stack))
            accepting.start()
            source = f"127.0.0.1:{tmp_path}/served"
            port = listener.getsockname()[1]
            command = ("sshfs", "-o", f"directport={port},{_OPTIONS}", source, mounted)
            subprocess.run(command, check=True, timeout=60)
            stack.callback(subprocess.run, ("umount", "--lazy", mounted), check=True)
            accepting.join()
            directory = NetworkDirectory(mounted, open_directory(mounted), name)
            found.append(Volumes(data, NetworkVolumes(directory, f"nd-{name}")))
        yield found


def _serve_one(listener: socket.socket, stack: ExitStack) -> None:
    connection, _ = listener.accept()
    with connection:
        server = subprocess.Popen([_SERVER], stdin=connection, stdout=connection)
    stack.callback(server.wait)
    # Sandboxes that started meanwhile can have a copy of the mount, so the client may stay.
    stack.callback(server.kill)


def _use(node: Volumes, epoch: int) -> list[str]:
    """Mount the volume, add a file, and unmount it. Return the files that were there."""
    mount = sandbox_pb2.VolumeMount(volume_id="vol-1", size_bytes=64 << 20, epoch=epoch, path="/v")
    settings = list(
        node.mount_all([mount], lambda number: number, lambda _: (), str, can_fill=False)
    )
    mounted = int(settings[0].partition("=")[2])
    try:
        file = os.open(f"file-{epoch}", os.O_WRONLY | os.O_CREAT, dir_fd=mounted)
        os.write(file, b"x" * 100_000)
        os.close(file)
        directory = os.open(".", os.O_RDONLY | os.O_DIRECTORY, dir_fd=mounted)
        names = sorted(each for each in os.listdir(directory) if each.startswith("file-"))
        os.close(directory)
    finally:
        os.close(mounted)
    assert node.network is not None
    wait_for("the kernel unmounts it", node.network.release_unused)
    return names


def test_a_volume_moves_between_nodes_with_its_files(nodes: list[Volumes], tmp_path: Path) -> None:
    one, two = nodes
    assert _use(one, 1) == ["file-1"]
    assert _use(two, 2) == ["file-1", "file-2"]
    assert _use(one, 3) == ["file-1", "file-2", "file-3"]
    # The disk was handed over, and not copied as after the loss of a node.
    assert sorted(os.listdir(tmp_path / "served" / "vol-1")) == ["claim-3", "disk-1"]
    assert one.used_bytes().keys() == {"vol-1"}
