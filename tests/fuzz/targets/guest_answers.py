"""What a virtual machine answers to the system calls of file calls."""

import contextlib
import io
import socket
import stat
import struct
from collections.abc import Callable
from typing import cast

from prism_agent.linux.guest_calls import ROOT_DESCRIPTOR, GuestSystem
from prism_agent.linux.kernel import calling
from prism_agent.runtime.node_files import archives
from prism_agent.runtime.node_files.ids import SandboxIds
from prism_agent.runtime.node_files.tree import SandboxFiles
from prism_agent.runtime.node_files.watch import DirectoryWatch
from prism_agent.runtime.node_files.writing import PendingFile
from prism_contract.errors import PrismError
from prism_formats.archive.entry import END, Entry, Kind, encode, padding

#: The beginning of `struct call` in supervisor/src/vm/agent.h.
_CALL = struct.Struct("=6I")
#: The number of the system call getdents64 on x86-64.
_GETDENTS = 217
#: The size of `struct stat` on x86-64.
_STATUS_BYTES = 144
_KINDS = (stat.S_IFDIR, stat.S_IFREG, stat.S_IFLNK, stat.S_IFCHR)
_IDS = SandboxIds(0)
_ARCHIVE = b"".join(
    (
        encode(Entry(b"d", Kind.DIRECTORY, 0o755)),
        encode(Entry(b"d/f", Kind.FILE, 0o644, size=1)) + b"x" + padding(1),
        encode(Entry(b"d/l", Kind.SYMLINK, target=b"f")),
        encode(Entry(b"d/h", Kind.HARD_LINK, target=b"d/f")),
        END,
    )
)


class _Guest:
    """Takes the place of a socket, and makes each answer of the next bytes of the input.

    One byte says what the result is, and one how many bytes of data follow. Where the call expects
    more, zeros follow them. So short inputs get through many calls.
    """

    def __init__(self, data: bytes) -> None:
        self._input = io.BytesIO(data)
        self._answer = io.BytesIO()

    def send(self, call: memoryview) -> int:
        number, _, _, _, size, is_counted = _CALL.unpack_from(call)
        head = self._input.read(2)
        self._answer = io.BytesIO(self._make(number, size, is_counted, *head) if head[1:] else b"")
        return len(call)

    def _make(self, number: int, size: int, is_counted: int, kind: int, length: int) -> bytes:
        if kind >= 250:
            result = int.from_bytes(self._input.read(8), "little", signed=True)
        else:
            result = kind if kind < 200 else 199 - kind
        data = self._input.read(length)
        if size == _STATUS_BYTES and len(data) <= 24:  # a file of a usual type
            data = struct.pack("=QQQI20xq", 1, length, 1 + kind // 4 % 2, _KINDS[kind % 4], length)
        elif number == _GETDENTS and kind < 16 and data:  # one entry of this type
            data = struct.pack("=16xHB", 20 + len(data), kind) + data + b"\0"
        if size and is_counted and 0 <= kind < 200:
            result = len(data)
        size = min(max(result, 0), size) if is_counted else size
        return struct.pack("=q", result) + data[:size].ljust(size, b"\0")

    def recv_into(self, view: memoryview) -> int:
        return self._answer.readinto(view)

    def shutdown(self, _how: int) -> None:
        self._input = io.BytesIO()


def _write(files: SandboxFiles) -> None:
    pending = PendingFile(files, "/d/f")
    pending.write(b"data")
    pending.finish(0o600, 1, {"user.a": "b"}).SerializeToString()


def _read_archive(files: SandboxFiles) -> None:
    parts = archives.start_reading(files, b"/d", b"d", _IDS)
    while archives.next_part(files, parts, b"/d") is not None:
        pass


def _write_archive(files: SandboxFiles) -> None:
    unpacker = archives.start_writing(files, b"/", b"", _IDS.owners((0, 0), keep=True))
    archives.write_part(files, unpacker, _ARCHIVE, False, b"/")
    unpacker.close()


def _watch(files: SandboxFiles) -> None:
    watch = DirectoryWatch(files, "/d", True, lambda _: None)
    while not watch.is_over:
        watch.read()


_CALLS: tuple[Callable[[SandboxFiles], object], ...] = (
    lambda files: files.describe("/d/f", True),
    lambda files: files.list_directory("/d", True),
    lambda files: files.make_directory("/d/e", True, 0),
    lambda files: files.make_link("/d/l", "f"),
    lambda files: files.move("/d/f", "/g"),
    lambda files: files.remove("/d", True),
    lambda files: files.open_read("~/f", 1),
    lambda files: files.find_user("app:staff").encode(),
    _write,
    _read_archive,
    _write_archive,
    _watch,
    lambda files: files.describe("/d/l", False),
)


def run(data: bytes) -> None:
    """The first byte chooses the call. Its only errors are those that a caller expects."""
    if not data:
        return
    system = GuestSystem(cast("socket.socket", _Guest(data[1:])), lambda: False)
    files = SandboxFiles(ROOT_DESCRIPTOR, _IDS)
    with calling(system, system):
        with contextlib.suppress(PrismError, OSError):
            _CALLS[data[0] % len(_CALLS)](files)
        with contextlib.suppress(PrismError, OSError):
            files.close()
