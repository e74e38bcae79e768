"""The layers of one project cannot use up the chunk server. The tests play the kernel."""

import contextlib
import errno
import os
import signal
import socket
import struct
import subprocess
import sys
import tracemalloc
from array import array
from collections.abc import Iterator
from pathlib import Path

import pytest

from prism_agent.data.chunks import server
from prism_agent.data.chunks.blob import Blob, Index, blake3_digest, read_failure
from prism_agent.data.chunks.store import ChunkStore

_LOOKUP = 1
_READ = 15


def add_blob(store: ChunkStore, byte: bytes, count: int = 1) -> Blob:
    """Add a blob with equal chunks of one byte, which are missing."""
    ends = array("Q", range(1, count + 1))
    digests = bytes.fromhex(blake3_digest(byte)) * count
    index = Index.encode(ends, digests, count, count, struct.pack("<3Q", 0, 0, count))
    return store.add_index(blake3_digest(index), index)


@pytest.fixture
def kernel(tmp_path: Path, request: pytest.FixtureRequest) -> Iterator[socket.socket]:
    own, device = socket.socketpair(socket.AF_UNIX, socket.SOCK_SEQPACKET)
    wait_s = getattr(request, "param", server.WAIT_S)
    program = f"import {server.__name__} as server; server.WAIT_S = {wait_s}; server.main()"
    command = [sys.executable, "-c", program, str(device.fileno()), str(tmp_path)]
    with (
        own,
        device,
        subprocess.Popen(command, pass_fds=[device.fileno()], process_group=0) as first,
    ):
        own.settimeout(20)
        yield own
        os.killpg(first.pid, signal.SIGKILL)


def test_reads_that_wait_for_a_slow_source_leave_room_for_others(
    kernel: socket.socket, tmp_path: Path
) -> None:
    def send(operation: int, file: int, body: bytes = struct.pack("<QQI", 0, 0, 1)) -> None:
        kernel.send(struct.pack("<IIQQ16x", 40 + len(body), operation, file, file) + body)

    def look_up(blob: Blob) -> int:
        send(_LOOKUP, 1, blob.id.encode())
        return int.from_bytes(kernel.recv(4096)[16:24], "little")

    store = ChunkStore(tmp_path)
    blobs = add_blob(store, b"a"), add_blob(store, b"b")
    slow, other = map(look_up, blobs)
    for _ in range(6145):
        send(_READ, slow)
    assert kernel.recv(4096) == struct.pack("<IiQ", 16, -errno.EIO, slow)

    send(_READ, other)
    with (
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
        contextlib.chdir(tmp_path),
    ):
        listener.bind(server.SOCKET)
        listener.listen()
        with listener.accept()[0] as agent:
            agent.settimeout(20)
            while not agent.recv(4096).startswith(blobs[1].id.encode()):
                pass
            store.add_chunk(blobs[1], 0, b"b")
            agent.send(server.MESSAGE.pack(blobs[1].id.encode(), 0, True))
            assert kernel.recv(4096) == struct.pack("<IiQ", 17, 0, other) + b"b"


def test_a_large_index_takes_no_memory_of_the_process(tmp_path: Path) -> None:
    path = add_blob(ChunkStore(tmp_path), b"a", 50_000).path
    tracemalloc.start()
    try:
        blob = Blob(path)
        assert tracemalloc.get_traced_memory()[0] < 500_000
    finally:
        tracemalloc.stop()
    assert blob.index.name(49_999) == blake3_digest(b"a")


@pytest.mark.parametrize("kernel", [0], indirect=True)
def test_a_read_whose_chunk_never_comes_fails_with_a_reason(
    kernel: socket.socket, tmp_path: Path
) -> None:
    blob = add_blob(ChunkStore(tmp_path), b"a")
    kernel.send(struct.pack("<IIQQ16x", 40 + len(blob.id), _LOOKUP, 1, 1) + blob.id.encode())
    file = int.from_bytes(kernel.recv(4096)[16:24], "little")
    kernel.send(struct.pack("<IIQQ16xQQI", 60, _READ, file, file, 0, 0, 1))
    assert kernel.recv(4096) == struct.pack("<IiQ", 16, -errno.EIO, file)
    assert read_failure(blob.path)[1]


@pytest.mark.parametrize("kernel", [0], indirect=True)
def test_fifos_in_a_blob_block_no_thread_of_the_server(
    kernel: socket.socket, tmp_path: Path
) -> None:
    blob = add_blob(ChunkStore(tmp_path), b"a")
    for name in ("failure", "first-reads", blob.index.name(0)):
        os.mkfifo(f"{blob.path}/{name}")
    kernel.send(struct.pack("<IIQQ16x", 40 + len(blob.id), _LOOKUP, 1, 1) + blob.id.encode())
    file = int.from_bytes(kernel.recv(4096)[16:24], "little")
    kernel.send(struct.pack("<IIQQ16xQQI", 60, _READ, file, file, 0, 0, 1))
    assert kernel.recv(4096) == struct.pack("<IiQ", 16, -errno.EIO, file)


def test_a_read_of_very_many_small_chunks_fails(kernel: socket.socket, tmp_path: Path) -> None:
    blob = add_blob(ChunkStore(tmp_path), b"a", 16_385)
    kernel.send(struct.pack("<IIQQ16x", 40 + len(blob.id), _LOOKUP, 1, 1) + blob.id.encode())
    file = int.from_bytes(kernel.recv(4096)[16:24], "little")
    kernel.send(struct.pack("<IIQQ16xQQI", 60, _READ, file, file, 0, 0, blob.index.count))
    assert kernel.recv(4096) == struct.pack("<IiQ", 16, -errno.EIO, file)
