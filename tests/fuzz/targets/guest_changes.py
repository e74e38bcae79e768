"""What a virtual machine says that it has changed."""

import contextlib
import errno
import io
import itertools
import os
import stat
import struct
import threading
from pathlib import Path
from typing import Any
from unittest.mock import Mock, patch

from blake3 import blake3

from prism_agent.data.snapshots import layer_format, saving
from prism_agent.data.snapshots.budget import Budget
from prism_agent.data.snapshots.guest_disk import ChangesRefusedError, read_through
from prism_agent.data.snapshots.scan import Status, parse_listings
from prism_agent.data.snapshots.snapshot import SourceDisk
from prism_agent.data.snapshots.tree import Tree, apply, changes_between, join
from prism_agent.linux.guest_calls import _SYSCALL_NUMBERS

DISK_BYTES = 1 << 20
_NAMES = {number: name for name, number in _SYSCALL_NUMBERS.items()}
_CALL = struct.Struct("=6I6q")
_FILE = struct.Struct("=QqqqIIIIII")
FILE = Status(
    inode=100,
    size=4,
    changed_ns=0,
    modified_s=0,
    modified_ns=0,
    mode=stat.S_IFREG | 0o644,
    uid=0,
    gid=0,
    links=1,
    is_device=0,
)
DIRECTORY = Status(
    inode=0,
    size=0,
    changed_ns=0,
    modified_s=0,
    modified_ns=0,
    mode=stat.S_IFDIR,
    uid=0,
    gid=0,
    links=0,
    is_device=0,
)


def listed(depth: int, name: bytes, entries: dict[bytes, Status], is_omitted: int = 0) -> bytes:
    """Return the output of the scanner for one directory."""
    names = b"".join(each + b"\0" for each in entries)
    own = DIRECTORY._replace(inode=depth + sum(name), is_device=is_omitted)
    header = struct.pack("=4I", depth, len(name), len(entries), len(names)) + _FILE.pack(*own)
    return header + name + b"".join(_FILE.pack(*each) for each in entries.values()) + names


def root(entries: dict[bytes, Status]) -> bytes:
    """Return the output of the scanner up to the root directory of the sandbox."""
    return listed(0, b"", {}) + listed(1, b"0", {}) + listed(2, b"upper", entries)


class LyingGuest:
    """Takes the place of a socket. All its answers agree with a list of files, however absurd.

    `lies` has a function for some system calls, which returns their result or their data.
    """

    def __init__(self, listing: bytes, redirect: bytes = b"", **lies: Any) -> None:
        self._listing = listing
        self._redirect = redirect
        self._lies = lies
        self._output = self._answer = io.BytesIO()
        self._opened = [b""]
        self._clock = itertools.count(1)
        #: Gets the waits of the node, which take no time.
        self.sleep = Mock()
        self._files: dict[bytes, Status] = {}
        with contextlib.suppress(ValueError, struct.error):
            for each in parse_listings(listing, Budget(lambda: None)):
                self._files |= {join(each.path, name): Status(*it) for name, it in each.entries()}
                self._files[each.path] = each.status

    def settimeout(self, _seconds: float) -> None:
        pass

    def recv_into(self, view: memoryview) -> int:
        return self._answer.readinto(view)

    def send(self, call: memoryview) -> int:
        answer = b"\0"
        if len(call) >= _CALL.size:
            number, _, _, _, size, _, *numbers = _CALL.unpack_from(call)
            name = _NAMES[number]
            text = bytes(call[_CALL.size :]).partition(b"\0")[0]
            made = self._lies[name]() if name in self._lies else self._make(name, text, *numbers)
            data = made[:size] if isinstance(made, bytes) else b""
            answer = struct.pack("=q", len(data) if isinstance(made, bytes) else made) + data
        self._answer = io.BytesIO(answer)
        return len(call)

    def _make(self, name: str, text: bytes, first: int, *numbers: int) -> int | bytes:
        path = self._opened[first] if 2 < first < len(self._opened) else b""
        path = join(path, text) if text else path
        it = self._files.get(path, FILE)
        if name.startswith("openat"):
            self._opened.append(path)
            return len(self._opened) - 1
        if name.startswith("fstat"):
            return struct.pack("=8xQ32xq48x2q24x", it.inode, it.size, *divmod(it.changed_ns, 10**9))
        if name == "scan":
            self._output = io.BytesIO(self._listing)
        answers: dict[str, Any] = {
            "clock_gettime": lambda: struct.pack("=2q", next(self._clock), 0),
            "read": lambda: self._output.read(numbers[1]),
            "pread": lambda: b"x" * numbers[1],
            "lseek": lambda: it.size if numbers[1] == os.SEEK_HOLE else numbers[0],
            "readlinkat": lambda: text,
            "fgetxattr": lambda: self._redirect or -errno.ENODATA,
        }
        return answers.get(name, int)()  # type: ignore[no-any-return]


def read(guest: Any, stop: threading.Event | None = None, stored_bytes: int = 0) -> Tree:
    """Read the changes of a guest, as for a step."""

    def open_disk(_source: object, _connect: object, check_stop: Any, _measure: object) -> Any:
        return read_through(guest, check_stop, DISK_BYTES, stored_bytes, may_omit=False)

    source = SourceDisk(Path(), None, stop or threading.Event(), is_of_guest=True)
    reader = saving.DiskReader("", {}, deduplicates=True)
    with (
        patch.object(saving, "open_in_guest", open_disk),
        patch.object(saving, "time", Mock(monotonic=float, sleep=guest.sleep)),
        reader.reading(source, Mock(), lambda data: blake3(data).digest()) as tree,
    ):
        return tree


def run(data: bytes) -> None:
    """The first line is the redirect of all directories. What is accepted, other nodes accept."""
    redirect, _, listing = data.partition(b"\n")
    try:
        tree = read(LyingGuest(listing, redirect))
    except ChangesRefusedError:
        return
    changes = changes_between({}, tree) or []
    assert apply({}, layer_format.decode_manifest(layer_format.encode_manifest(changes))) == tree
    with contextlib.suppress(ValueError):
        layer_format.encode(changes, tree)
