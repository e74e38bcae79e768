"""The chunk server: exposes each blob to the kernel as a file, through FUSE.

    python -m prism_agent.data.chunks.server DESCRIPTOR_OF_DEV_FUSE DIRECTORY_OF_THE_STORE

The server outlives the agent, and exits when the kernel no longer uses any of its files. It reads
only the local disk. If a chunk is missing or damaged, it requests the chunk from the agent.

One process serves the kernel, and a watchdog process restarts it if it exits or hangs. Requests are
read into shared memory, so the restarted process completes those that were in progress. Server
threads block in the native library `reads`, which returns only the requests that need Python.
The protocol is that of <linux/fuse.h>, version 7.31.
"""

import contextlib
import ctypes
import errno
import functools
import itertools
import mmap
import operator
import os
import select
import signal
import socket
import stat
import struct
import sys
import threading
import time
from collections import Counter, deque
from typing import Final

from prism_agent.data.chunks import reads
from prism_agent.data.chunks.blob import (
    FIRST_READS,
    FIRST_READS_MAX,
    Blob,
    record_read_failure,
)
from prism_agent.data.chunks.files import open_regular
from prism_agent.linux.missing_calls import add_missing_calls
from prism_contract.numerals import parse_integer
from prism_daemon_base.confinement import calls
from prism_daemon_base.confinement.rights import Rights, confine

#: The agent's socket, in the directory of the store.
SOCKET: Final = "fetcher.socket"
#: A message on that socket: blob id, chunk number and, in a response, whether the chunk is stored.
MESSAGE: Final = struct.Struct("<64sI?")
#: A read fails if its chunk has not arrived after this time: the agent is down, or a source is
#: slow.
WAIT_S: Final = 60.0
#: After a timeout, reads of the blob that would wait fail immediately for this long. The kernel
#: retries each read, which would otherwise double the wait.
FAILED_S: Final = 2.0

_TIMEOUT_REASON: Final = (
    f"no data has come in {WAIT_S:.0f} s: prism-agent was down, or the sources are slow"
)
#: Concurrent disk reads.
_THREADS: Final = 8
#: If the kernel schedules by session (autogroup), the server's session gets three times the CPU
#: share of other sessions, because many programs wait for the server.
_SESSION_NICENESS: Final = b"-5"
#: How long reads are recorded in `FIRST_READS`, after the first read of file data.
_FIRST_READS_S: Final = 10.0
#: Interval between attempts to connect to the agent, and between heartbeats.
_TICK_S: Final = 0.1
#: The server process is restarted if it writes no heartbeat in this time.
_WATCHDOG_TIMEOUT_S: Final = 10
#: Maximum number of requests in progress. A blob that lacks chunks has a loop device, which sends
#: up to 128.
_SLOTS: Final = 32_768
#: The kernel sends no more reads, of any blob, while this many are in progress.
_READS_MAX: Final = _SLOTS // 2
#: Maximum number of reads that wait for chunks. One blob may have only as many waiting reads as
#: there is free capacity left. So a blob with slow sources cannot block the reads of other blobs.
_WAITING_MAX: Final = _READS_MAX * 3 // 4
#: More than the extents that `Index.check` allows in one read. A hostile index can have a chunk for
#: each byte, and such a read would take longer than the watchdog waits.
_CHUNKS_PER_READ_MAX: Final = 16_384
#: Enough for a header with a name of 64 characters. The first slot holds the heartbeat timestamp.
_SLOT_BYTES: Final = 128

#: Values of `enum fuse_opcode` in <linux/fuse.h>, without the prefix FUSE.
_LOOKUP: Final = 1
_FORGET: Final = 2
_GETATTR: Final = 3
_OPEN: Final = 14
_READ: Final = 15
_STATFS: Final = 17
_RELEASE: Final = 18
_INIT: Final = 26
_INTERRUPT: Final = 36
_BATCH_FORGET: Final = 42
#: FUSE_ROOT_ID: the node id of the top directory.
_ROOT: Final = 1
#: FUSE_ASYNC_READ, FUSE_ASYNC_DIO and FUSE_MAX_PAGES: a read that waits does not delay others.
_FEATURES: Final = 1 << 0 | 1 << 15 | 1 << 22
#: FOPEN_KEEP_CACHE: a blob never changes.
_KEEP_CACHE: Final = 2
#: How long the kernel may cache the attributes of a blob: 68 years.
_FOREVER_S: Final = 1 << 31
#: Length, operation, id of the request, file; then for a read: handle, offset and size.
_REQUEST: Final = struct.Struct("<IIQQ16xQQI")
#: Size of `struct fuse_in_header`. The arguments of a request follow it.
_HEADER_BYTES: Final = 40
_REPLY: Final = struct.Struct("<IiQ")
_INIT_REPLY: Final = struct.Struct("<IIIIHHIIH34x")
#: Inode, size, blocks, three times, mode, links, owner, group, device, size of a block.
_ATTRIBUTES: Final = struct.Struct("<QQQ36xII12xI4x")
#: Length of a blob's id in hexadecimal digits, as a file name and in the stored list of names.
_ID_BYTES: Final = 64


class _OpenBlob:
    """A blob that the kernel uses, and the record of its first reads.

    The native fast path serves a chunk only after the chunk's first read has been recorded.
    """

    def __init__(self, blob_id: str, file: int, library: ctypes.CDLL) -> None:
        self.blob = Blob(f"blobs/{blob_id}")
        self._path = f"{self.blob.path}/{FIRST_READS}"
        self._content_chunks = self.blob.index.content_chunks
        #: The chunks recorded so far; None means that recording has ended.
        self._recorded: set[int] | None = set()
        self._end_s = 0.0
        self._allow = functools.partial(library.reads_allow, file)
        index = _shared_mapping(self.blob.index.data)
        library.reads_add(file, self.blob.path.encode(), _address(index), len(index))
        if os.path.exists(self._path):
            self._stop_recording()

    def record_read(self, number: int) -> None:
        self._allow(number)
        recorded = self._recorded
        if recorded is None or number in recorded or number >= self._content_chunks:
            return
        self._end_s = self._end_s or time.monotonic() + _FIRST_READS_S
        if time.monotonic() > self._end_s or len(recorded) >= FIRST_READS_MAX:
            self._stop_recording()
            return
        recorded.add(number)
        with (
            contextlib.suppress(OSError),
            open(self._path, "ab", buffering=0, opener=open_regular) as file,
        ):
            file.write(number.to_bytes(4, "little"))

    def _stop_recording(self) -> None:
        self._recorded = None
        self._allow(reads.ALL_CHUNKS)


class _Server:
    """Serves the FUSE requests of the kernel.

    Args:
        device: Descriptor of /dev/fuse.
        slots: The requests in progress. A slot is free if its request has the length 0.
        names: Descriptor of a file with the id of each blob that the kernel has looked up. The
            position of an id gives the number of its file.
        library: The result of `reads.load`.
    """

    def __init__(self, device: int, slots: mmap.mmap, names: int, library: ctypes.CDLL) -> None:
        self._device = device
        self._slots = memoryview(slots)
        self._names = names
        stored_ids = os.pread(names, os.fstat(names).st_size, 0).decode()
        self._ids = [stored_ids[at : at + _ID_BYTES] for at in range(0, len(stored_ids), _ID_BYTES)]
        self._files = {blob_id: _ROOT + 1 + at for at, blob_id in enumerate(self._ids)}
        self._library = library
        #: The open blobs by file number. `_open_lock` guards this table and its copy in the
        #: library.
        self._open_blobs: dict[int, _OpenBlob] = {}
        self._open_lock = threading.Lock()
        self._free_slots = deque[int]()
        self._lock = threading.Lock()
        #: For each missing chunk: the deadline, and the slots of the reads that wait for it.
        self._waiting: dict[tuple[bytes, int], tuple[float, list[int]]] = {}
        #: The number of these slots, by the id of the blob.
        self._waiting_reads = Counter[bytes]()
        #: By blob id: the time of the last timeout.
        self._last_timeout_s: dict[bytes, float] = {}
        #: The missing chunks that were not requested from the agent yet.
        self._to_request = deque[tuple[bytes, int]]()
        self._wakeup_fd = os.eventfd(0, os.EFD_NONBLOCK)

    def run(self) -> None:
        """Serve until the file system is gone. Then the process ends."""
        for slot in range(_SLOT_BYTES, len(self._slots), _SLOT_BYTES):
            if self._slots[slot : slot + 4] == bytes(4):
                self._free_slots.appendleft(slot)
            else:
                self._handle(slot)
        threading.excepthook = lambda _: os._exit(1)
        for _ in range(_THREADS):
            threading.Thread(target=self._read_requests, daemon=True).start()
        while True:
            with (
                socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as agent,
                contextlib.suppress(OSError),
            ):
                agent.setblocking(False)
                agent.connect(SOCKET)
                self._request_chunks(agent)
            self._tick()
            time.sleep(_TICK_S)

    # ── the kernel ──

    def _read_requests(self) -> None:
        buffer = memoryview(mmap.mmap(-1, reads.READ_BYTES_MAX, mmap.MAP_PRIVATE))
        slots_at = _address(self._slots)
        buffer_at = _address(buffer)
        while True:
            slot = self._free_slots.pop()
            error = self._library.reads_serve(self._device, slots_at + slot, _SLOT_BYTES, buffer_at)
            if error in (errno.ENODEV, errno.ECONNABORTED):
                os._exit(0)
            if error:
                self._free_slots.append(slot)
            else:
                self._handle(slot)

    def _handle(self, slot: int) -> None:
        """Reply to a request, unless it must wait for chunks."""
        _, operation, _, file, _, offset, size = _REQUEST.unpack_from(self._slots, slot)
        try:
            if operation in (_FORGET, _BATCH_FORGET, _INTERRUPT):
                self._release(slot)
            elif operation != _READ:
                self._reply(slot, 0, self._handle_metadata_request(operation, file, slot))
            elif (data := self._read(slot, self._blob(file), offset, size)) is not None:
                self._reply(slot, 0, data)
        except NotImplementedError:
            self._reply(slot, errno.ENOSYS)
        except (OSError, ValueError, IndexError):
            if operation == _READ:
                record_read_failure(
                    f"blobs/{self._ids[file - _ROOT - 1]}", "the node cannot read its disk"
                )
            self._reply(slot, errno.ENOENT if operation == _LOOKUP else errno.EIO)

    def _handle_metadata_request(self, operation: int, file: int, slot: int) -> bytes:
        """Return the response to any request other than a read."""
        if operation == _INIT:
            background = _READS_MAX
            pages = reads.READ_BYTES_MAX // mmap.PAGESIZE
            # Do not limit the read-ahead here: the agent sets the limit.
            return _INIT_REPLY.pack(
                7, 31, 0xFFFF_FFFF, _FEATURES, background, background, 4096, 1, pages
            )
        if operation == _LOOKUP:
            name = bytes(self._slots[slot + _HEADER_BYTES : slot + _HEADER_BYTES + _ID_BYTES])
            file = self._file_of(bytes.fromhex(name.decode()).hex())
            return struct.pack("<QQQQ8x", file, 0, 0, _FOREVER_S) + self._attributes(file)
        if operation == _GETATTR:
            return struct.pack("<Q8x", _FOREVER_S) + self._attributes(file)
        if operation == _OPEN:
            return struct.pack("<QI4x", 0, _KEEP_CACHE)
        if operation == _STATFS:
            return bytes(80)
        if operation == _RELEASE:
            with self._open_lock:
                self._open_blobs.pop(file, None)
                self._library.reads_remove(file)
            return b""
        raise NotImplementedError

    def _file_of(self, blob_id: str) -> int:
        with self._lock:
            if blob_id not in self._files:
                os.stat(f"blobs/{blob_id}")
                os.pwrite(self._names, blob_id.encode(), len(self._ids) * _ID_BYTES)
                self._ids.append(blob_id)
                self._files[blob_id] = _ROOT + len(self._ids)
            return self._files[blob_id]

    def _blob(self, file: int) -> _OpenBlob:
        if (open_blob := self._open_blobs.get(file)) is not None:
            return open_blob
        with self._open_lock:
            if file not in self._open_blobs:
                self._open_blobs[file] = _OpenBlob(self._ids[file - _ROOT - 1], file, self._library)
            return self._open_blobs[file]

    def _attributes(self, file: int) -> bytes:
        if file == _ROOT:
            return _ATTRIBUTES.pack(file, 0, 0, stat.S_IFDIR | 0o500, 2, 4096)
        size = self._blob(file).blob.index.device_bytes
        return _ATTRIBUTES.pack(file, size, 0, stat.S_IFREG | 0o400, 1, 4096)

    def _read(self, slot: int, opened: _OpenBlob, start: int, size: int) -> bytearray | None:
        """Return a part of a blob's device; None if the request waits now, or has failed."""
        blob = opened.blob
        missing = []
        data = bytearray(max(0, min(size, blob.index.device_bytes - start)))
        view = memoryview(data)
        # Many small files share a chunk, which is read only once.
        parts = blob.index.on_device(start, len(data))
        groups = itertools.groupby(parts, operator.itemgetter(1))
        for count, (number, chunk_parts) in enumerate(groups):
            if count == _CHUNKS_PER_READ_MAX:
                raise ValueError("the index has too many small chunks")
            opened.record_read(number)
            if (chunk := blob.read(number)) is None:
                missing.append((blob.id.encode(), number))
                continue
            for position, _, offset, part_bytes in chunk_parts:
                view[position : position + part_bytes] = chunk[offset : offset + part_bytes]
        if not missing:
            return data
        if time.monotonic() - self._last_timeout_s.get(missing[0][0], -FAILED_S) < FAILED_S:
            self._reply_timeout(slot, missing[0][0])
            return None
        if not self._wait(slot, missing):
            record_read_failure(blob.path, "too many reads of the node wait for slow sources")
            self._reply(slot, errno.EIO)
        return None

    def _wait(self, slot: int, missing: list[tuple[bytes, int]]) -> bool:
        """Queue a read until its missing chunks arrive. Return False if too many reads wait."""
        blob_id = missing[0][0]
        with self._lock:
            if self._waiting_reads[blob_id] >= _WAITING_MAX - self._waiting_reads.total():
                return False
            for key in missing:
                if key not in self._waiting:
                    self._waiting[key] = (time.monotonic() + WAIT_S, [])
                    self._to_request.append(key)
            self._waiting[missing[-1]][1].append(slot)
            self._waiting_reads[blob_id] += 1
        os.eventfd_write(self._wakeup_fd, 1)
        return True

    def _pop_waiting(self, key: tuple[bytes, int]) -> list[int]:
        """End the wait for a chunk, and return its slots."""
        with self._lock:
            _, slots = self._waiting.pop(key, (0.0, []))
            self._waiting_reads[key[0]] -= len(slots)
            if not self._waiting_reads[key[0]]:
                del self._waiting_reads[key[0]]
        return slots

    def _reply(self, slot: int, error: int, data: bytes | bytearray = b"") -> None:
        request = _REQUEST.unpack_from(self._slots, slot)[2]
        # The write fails if the kernel has aborted the request, or an earlier process has replied.
        with contextlib.suppress(OSError):
            os.writev(self._device, [_REPLY.pack(_REPLY.size + len(data), -error, request), data])
        self._release(slot)

    def _reply_timeout(self, slot: int, blob_id: bytes) -> None:
        record_read_failure(f"blobs/{blob_id.decode()}", _TIMEOUT_REASON)
        self._reply(slot, errno.EIO)

    def _release(self, slot: int) -> None:
        self._slots[slot : slot + 4] = bytes(4)
        self._free_slots.append(slot)

    # ── the agent ──

    def _request_chunks(self, agent: socket.socket) -> None:
        """Request missing chunks from the agent, until the connection closes."""
        with self._lock:
            self._to_request = deque(self._waiting)
        poll = select.poll()  # `select.select` fails for descriptors from 1024 on
        poll.register(self._wakeup_fd, select.POLLIN)
        while True:
            with contextlib.suppress(BlockingIOError):
                while self._to_request:
                    agent.send(MESSAGE.pack(*self._to_request[0], False))
                    self._to_request.popleft()
            poll.register(agent, select.POLLIN | (select.POLLOUT if self._to_request else 0))
            readable = [each for each, events in poll.poll(1000) if events != select.POLLOUT]
            if self._wakeup_fd in readable:
                os.eventfd_read(self._wakeup_fd)
            if agent.fileno() in readable:
                if not (message := agent.recv(MESSAGE.size)):
                    return
                blob_id, number, is_here = MESSAGE.unpack(message)
                self._end_wait((blob_id, number), is_here=is_here)
            self._tick()

    def _end_wait(self, key: tuple[bytes, int], *, is_here: bool) -> None:
        for slot in self._pop_waiting(key):
            if is_here:
                self._handle(slot)
            else:
                self._reply(slot, errno.EIO)

    def _tick(self) -> None:
        """Write a heartbeat, and fail the reads that are past their deadline."""
        now_s = time.monotonic()
        struct.pack_into("<d", self._slots, 0, now_s)
        while True:
            with self._lock:  # the oldest one is first
                key, (end_s, _) = next(iter(self._waiting.items()), (None, (now_s, [])))
            if key is None or end_s > now_s:
                return
            self._last_timeout_s[key[0]] = now_s
            for slot in self._pop_waiting(key):
                self._reply_timeout(slot, key[0])


def _shared_mapping(index: bytes | memoryview) -> memoryview:
    """Return the mapping that holds an index, or else a new one with a copy."""
    if isinstance(index, memoryview):
        return memoryview(index.obj)
    mapping = mmap.mmap(-1, len(index))
    mapping.write(index)
    return memoryview(mapping)


def _address(memory: memoryview) -> int:
    return ctypes.addressof(ctypes.c_char.from_buffer(memory))


def _watch(pid: int, slots: mmap.mmap) -> int:
    """Wait for the server process to exit, and return its status. Kill it if it hangs."""
    process = os.pidfd_open(pid)
    last = b""
    silent_s = 0
    while not select.select([process], [], [], 1.0)[0]:
        heartbeat = slots[:8]
        silent_s = silent_s + 1 if heartbeat == last else 0
        last = heartbeat
        if silent_s >= _WATCHDOG_TIMEOUT_S:
            os.kill(pid, signal.SIGKILL)
    os.close(process)
    return os.waitpid(pid, 0)[1]


def rights(directory: str) -> Rights:
    """Return the rights of the server and its watchdog, given the directory of the store."""
    allowed = (
        *calls.READING,
        *calls.SOCKETS,
        *calls.WAITING,
        *calls.PROCESSES,
        *calls.named("cachestat chdir connect pidfd_open pwrite64 rename renameat utimensat"),
        *calls.new_sockets(socket.AF_UNIX, socket.SOCK_SEQPACKET),
    )
    return Rights(allowed, readable=(), writable=[directory], ends_children=True)


def main() -> None:
    """Daemonize, and supervise the server process."""
    add_missing_calls()
    device = parse_integer(sys.argv[1])
    first_pid = os.getpid()
    directory = os.path.realpath(sys.argv[2])
    library = reads.load()  # now, because an upgrade can replace its file
    if os.fork():
        return
    if os.getsid(0) == first_pid:
        with contextlib.suppress(OSError), open("/proc/self/autogroup", "wb", buffering=0) as file:
            file.write(_SESSION_NICENESS)
    slots = mmap.mmap(-1, _SLOTS * _SLOT_BYTES)
    names = os.memfd_create("blobs")
    confine(rights(directory))
    os.chdir(directory)
    while True:
        if not (pid := os.fork()):
            try:
                _Server(device, slots, names, library).run()
            finally:
                os._exit(1)
        if not _watch(pid, slots):
            return
        time.sleep(_TICK_S)


if __name__ == "__main__":
    main()
