"""Makes system calls in a virtual machine, with the interface of `os`.

`guest/supervisor/src/vm/agent.h` describes the protocol. Each response is untrusted, and is at most
as large as requested. A descriptor of the guest gets a number here that no descriptor of the agent
can have. So if code passes one to `os` by mistake, that call fails.
"""

# ruff: noqa: D102

import contextlib
import errno
import math
import os
import re
import socket
import stat
import struct
import time
from collections.abc import Callable, Iterator, Sequence
from dataclasses import dataclass
from typing import AnyStr, Final

from prism_agent.linux.kernel import OPEN_HOW, OPENAT2, Kernel
from prism_contract.errors import PrismError, SandboxGoneError, WrongStateError
from prism_contract.limits import KIB, MIB

#: Added to the number of a descriptor in the guest.
_DESCRIPTOR_OFFSET: Final = 1 << 30
#: The descriptor of the guest's root directory, after `GuestSystem.begin`.
ROOT_DESCRIPTOR: Final = _DESCRIPTOR_OFFSET + 1
_PROC_FD_NUMBER: Final = re.compile(rb"(?<=^/proc/self/fd/)[0-9]+")
#: `struct call`, and the result of one.
_CALL: Final = struct.Struct("=6I6q")
_RESULT: Final = struct.Struct("=q")
#: Maximum bytes that one call reads or writes.
_DATA_BYTES_MAX: Final = MIB
#: XATTR_SIZE_MAX and XATTR_LIST_MAX of <linux/limits.h>. A larger value fails with E2BIG.
_ATTRIBUTE_BYTES_MAX: Final = 64 * KIB
#: PATH_MAX of <linux/limits.h>, which includes the NUL. A longer path fails with ENAMETOOLONG.
_PATH_BYTES_MAX: Final = 4096
#: The buffer of one getdents call. A larger directory needs several calls.
_LISTING_BYTES: Final = 32 * KIB
#: The agent's CPU time budget for one step of a file call. It is enough to remove some hundred
#: thousand files. A hostile guest can list files forever, and would keep the agent busy while a
#: client waits.
_STEP_CPU_S: Final = 30.0
#: Sends and receives of one step that need no turn: enough for 1 MiB of data. A hostile guest can
#: cause any number, for example by answering byte by byte.
_FREE_TRANSFERS: Final = 256
#: `struct stat`: device, inode, links, mode, uid, gid, rdev, size, blocks, atime, mtime, ctime.
_STATUS: Final = struct.Struct("=QQQIII4xQq8xq6q24x")
#: `struct linux_dirent64` up to the name: its size, and the type of the file.
_ENTRY: Final = struct.Struct("=16xHB")
#: From <linux/fcntl.h>.
_AT_FDCWD: Final = -100
_AT_SYMLINK_NOFOLLOW: Final = 0x100
_AT_REMOVEDIR: Final = 0x200
_AT_SYMLINK_FOLLOW: Final = 0x400
#: The numbers of the calls on x86-64, and CALL_SCAN.
_SYSCALL_NUMBERS: Final = {
    "read": 0, "write": 1, "close": 3, "fstat": 5, "poll": 7, "lseek": 8, "ioctl": 16, "pread": 17,
    "pwrite": 18, "access": 21, "dup": 32, "sendfile": 40, "ftruncate": 77,
    "fchmod": 91, "fchown": 93, "setgroups": 116, "setresuid": 117, "setresgid": 119,
    "fstatfs": 138, "sync": 162, "setxattr": 188, "lsetxattr": 189, "fsetxattr": 190,
    "getxattr": 191, "lgetxattr": 192, "fgetxattr": 193, "listxattr": 194, "llistxattr": 195,
    "flistxattr": 196, "fremovexattr": 199, "getdents": 217, "inotify_add_watch": 254,
    "inotify_rm_watch": 255, "openat": 257, "mkdirat": 258, "fchownat": 260, "fstatat": 262,
    "unlinkat": 263, "renameat": 264, "linkat": 265, "symlinkat": 266, "readlinkat": 267,
    "fchmodat": 268, "utimensat": 280, "inotify_init": 294, "openat2": OPENAT2,
    "clock_gettime": 228, "syncfs": 306, "memfd_create": 319, "scan": 65_536,
}  # fmt: skip

_Name = str | bytes


@dataclass(frozen=True, slots=True)
class _Out:
    """An output buffer of a call. If `size_is_result`, the call returns the filled size."""

    size: int
    size_is_result: bool = True


def _fd(descriptor: int | None) -> int:
    return _AT_FDCWD if descriptor is None else descriptor - _DESCRIPTOR_OFFSET


def _c_string(text: _Name) -> bytes:
    if b"\0" in (encoded := os.fsencode(text)):
        raise ValueError("embedded null byte")
    return encoded + b"\0"


def _path(path: _Name) -> bytes:
    if len(encoded := _c_string(path)) > _PATH_BYTES_MAX:
        raise OSError(errno.ENAMETOOLONG, os.strerror(errno.ENAMETOOLONG))
    return _PROC_FD_NUMBER.sub(lambda found: b"%d" % (int(found[0]) % _DESCRIPTOR_OFFSET), encoded)


def _reported(code: int) -> OSError:
    error = OSError(code, os.strerror(code))
    vars(error)["is_of_guest"] = True  # no subclass: callers catch FileNotFoundError and the like
    return error


def is_of_guest(error: OSError) -> bool:
    """Return whether a guest has reported an error."""
    return "is_of_guest" in vars(error)


def _to_status(data: bytes) -> os.stat_result:
    device, inode, links, mode, uid, gid, special, size, blocks, *times = _STATUS.unpack(data)
    extra_fields = {"st_blocks": blocks, "st_rdev": special}
    for index, name in enumerate(("st_atime_ns", "st_mtime_ns", "st_ctime_ns")):
        extra_fields[name] = times[2 * index] * 10**9 + times[2 * index + 1]
    fields = (mode & 0xFFFF, inode, device, links, uid, gid, max(size, 0), *times[::2])
    return os.stat_result(fields, extra_fields)


class GuestSystem(Kernel):
    """A process in a guest that makes system calls. Methods block, and behave as in `os`.

    Args:
        connection: A stream to that process, with a timeout. The caller closes it.
        may_wait: Returns whether to keep waiting after a timeout.
        wait_for_turn: Called often during a long step, so that other threads can run.
    """

    def __init__(
        self,
        connection: socket.socket,
        may_wait: Callable[[], bool],
        wait_for_turn: Callable[[], None] = lambda: None,
    ) -> None:
        self._connection = connection
        self._may_wait = may_wait
        self._wait_for_turn = wait_for_turn
        self._transfers = 0
        self._cpu_end_s = math.inf

    # ── the stream ──

    def begin_step(self) -> None:
        """Start a new CPU time budget for this thread.

        When it is used up, calls raise WrongStateError.
        """
        self._cpu_end_s = time.thread_time() + _STEP_CPU_S
        self._transfers = 0

    def begin(self, purpose: int = 0) -> None:
        """Start the process in the guest, and open its root directory. See `agent.h` for `purpose`.

        Raises:
            OSError: The guest cannot do that.
            SandboxGoneError: The guest does not respond. All other methods can raise this too.
        """
        self._send(purpose.to_bytes(4, "little"))
        if code := self._receive(1)[0]:
            raise _reported(code)
        if self.open("/", os.O_PATH) != ROOT_DESCRIPTOR:
            raise self._broken()

    def _broken(self) -> PrismError:
        with contextlib.suppress(OSError):
            self._connection.shutdown(socket.SHUT_RDWR)
        return _BrokenError("the sandbox ended, or does not answer")

    def _send(self, data: bytes) -> None:
        view = memoryview(data)
        while view:
            view = view[self._transfer(self._connection.send, view) :]

    def _receive(self, size: int) -> bytes:
        data = bytearray(size)
        view = memoryview(data)
        while view:
            view = view[self._transfer(self._connection.recv_into, view) :]
        return bytes(data)

    def _transfer(self, move: Callable[[memoryview], int], view: memoryview) -> int:
        self._transfers += 1
        if self._transfers > _FREE_TRANSFERS:
            self._wait_for_turn()
        while True:
            try:
                if done := move(view):
                    return done
            except TimeoutError:
                if self._may_wait():
                    continue
            except OSError:
                pass
            raise self._broken()

    def _exchange(self, name: str, *arguments: int | bytes | _Out) -> tuple[int, bytes]:
        """Make a system call, and return its result and the contents of its output buffer."""
        if name != "close" and time.thread_time() > self._cpu_end_s:
            raise WrongStateError(
                "the sandbox has too many files for one call; use a command in the sandbox instead",
                reason="TOO_MANY_FILES",
            )
        memory = bytearray()
        numbers = [0] * 6
        pointers = 0
        out = _Out(0)
        for index, argument in enumerate(arguments):
            if isinstance(argument, bytes):
                numbers[index] = len(memory)
                memory += argument + bytes(-len(argument) % 8)
            elif isinstance(argument, int):
                numbers[index] = argument
            if not isinstance(argument, int):
                pointers |= 1 << index
        for index, argument in enumerate(arguments):
            if isinstance(argument, _Out):
                numbers[index] = len(memory)
                out = argument
        sizes = (len(memory), len(memory), out.size, out.size_is_result)
        self._send(_CALL.pack(_SYSCALL_NUMBERS[name], pointers, *sizes, *numbers) + memory)
        (result,) = _RESULT.unpack(self._receive(_RESULT.size))
        if result < 0:
            code = -result if -result in errno.errorcode else errno.EIO
            raise _reported(code)
        return result, self._receive(min(result, out.size) if out.size_is_result else out.size)

    def _call(self, name: str, *arguments: int | bytes) -> int:
        return self._exchange(name, *arguments)[0]

    def _call_for_descriptor(self, name: str, *arguments: int | bytes) -> int:
        """Make a call that returns a descriptor."""
        return _DESCRIPTOR_OFFSET + self._call(name, *arguments) % _DESCRIPTOR_OFFSET

    # ── the process ──

    def become(self, uid: int, gid: int, groups: Sequence[int]) -> None:
        """Make all further calls as a user."""
        self._call("setgroups", len(groups), struct.pack(f"={len(groups)}I", *groups))
        self._call("setresgid", gid, gid, gid)
        self._call("setresuid", uid, uid, uid)

    def sync(self) -> None:
        """Write all data to the disks."""
        self._call("sync")

    def syncfs(self, descriptor: int) -> None:
        self._call("syncfs", _fd(descriptor))

    def clock_gettime_ns(self, clock: int) -> int:
        answer = self._exchange("clock_gettime", clock, _Out(16, False))[1]
        seconds, nanoseconds = memoryview(answer).cast("q")
        return seconds * 10**9 + nanoseconds

    def scan(self, directory: int, option: str) -> tuple[int, int]:
        """Run `scan/scan.h`. Return a descriptor of its output, and its exit status."""
        output = self._call_for_descriptor("memfd_create", _c_string("scan"), 0)
        return output, self._call("scan", _fd(directory), _fd(output), _c_string(option))

    # ── descriptors ──

    def open(self, path: _Name, flags: int, mode: int = 0o777, *, dir_fd: int | None = None) -> int:
        return self._call_for_descriptor("openat", _fd(dir_fd), _path(path), flags, mode)

    def close(self, descriptor: int) -> None:
        with contextlib.suppress(_BrokenError):  # the process has ended, with all its descriptors
            self._call("close", _fd(descriptor))

    def dup(self, descriptor: int) -> int:
        return self._call_for_descriptor("dup", _fd(descriptor))

    def read(self, descriptor: int, size: int) -> bytes:
        size = min(size, _DATA_BYTES_MAX)
        return self._exchange("read", _fd(descriptor), _Out(size), size)[1]

    def pread(self, descriptor: int, size: int, offset: int) -> bytes:
        size = min(size, _DATA_BYTES_MAX)
        return self._exchange("pread", _fd(descriptor), _Out(size), size, offset)[1]

    def write(self, descriptor: int, data: memoryview) -> int:
        part = bytes(data[:_DATA_BYTES_MAX])
        return min(self._call("write", _fd(descriptor), part, len(part)), len(part))

    def pwrite(self, descriptor: int, data: memoryview, offset: int) -> int:
        part = bytes(data[:_DATA_BYTES_MAX])
        return min(self._call("pwrite", _fd(descriptor), part, len(part), offset), len(part))

    def ioctl(self, descriptor: int, request: int) -> None:
        self._call("ioctl", _fd(descriptor), request, 0)

    def lseek(self, descriptor: int, offset: int, how: int) -> int:
        return self._call("lseek", _fd(descriptor), offset, how)

    def sendfile(self, target: int, source: int, offset: int, size: int) -> int:
        return self._call("sendfile", _fd(target), _fd(source), _RESULT.pack(offset), size)

    def ftruncate(self, descriptor: int, size: int) -> None:
        self._call("ftruncate", _fd(descriptor), size)

    truncate = ftruncate

    # ── names ──

    def mkdir(self, path: _Name, mode: int, *, dir_fd: int) -> None:
        self._call("mkdirat", _fd(dir_fd), _path(path), mode)

    def rmdir(self, path: _Name, *, dir_fd: int) -> None:
        self._call("unlinkat", _fd(dir_fd), _path(path), _AT_REMOVEDIR)

    def unlink(self, path: _Name, *, dir_fd: int) -> None:
        self._call("unlinkat", _fd(dir_fd), _path(path), 0)

    def rename(self, source: _Name, target: _Name, *, src_dir_fd: int, dst_dir_fd: int) -> None:
        self._call("renameat", _fd(src_dir_fd), _path(source), _fd(dst_dir_fd), _path(target))

    def symlink(self, target: _Name, path: _Name, *, dir_fd: int) -> None:
        self._call("symlinkat", _c_string(target)[:_PATH_BYTES_MAX], _fd(dir_fd), _path(path))

    def link(
        self,
        source: _Name,
        target: _Name,
        *,
        src_dir_fd: int | None = None,
        dst_dir_fd: int,
        follow_symlinks: bool,
    ) -> None:
        places = (_fd(src_dir_fd), _path(source), _fd(dst_dir_fd), _path(target))
        self._call("linkat", *places, _AT_SYMLINK_FOLLOW if follow_symlinks else 0)

    def readlink(self, path: AnyStr, *, dir_fd: int | None = None) -> AnyStr:
        out = _Out(_PATH_BYTES_MAX)
        target = self._exchange("readlinkat", _fd(dir_fd), _path(path), out, out.size)[1]
        target = target.partition(b"\0")[0]
        return target if isinstance(path, bytes) else os.fsdecode(target)

    def scandir(self, directory: int) -> "contextlib.nullcontext[Iterator[_Entry]]":
        return contextlib.nullcontext(self._entries(directory))

    def _entries(self, directory: int) -> "Iterator[_Entry]":
        self.lseek(directory, 0, os.SEEK_SET)
        out = _Out(_LISTING_BYTES)
        dots = 0
        while data := self._exchange("getdents", _fd(directory), out, out.size)[1]:
            offset = 0
            while offset + _ENTRY.size < len(data):
                size, kind = _ENTRY.unpack_from(data, offset)
                name = data[offset + _ENTRY.size : offset + size].partition(b"\0")[0]
                dots += (is_dot := name in (b".", b".."))
                if not 0 < len(name) < 256 or b"/" in name or dots > 2:
                    raise self._broken()
                if not is_dot:
                    yield _Entry(self, directory, os.fsdecode(name), kind << 12)
                offset += size

    # ── file metadata ──

    def fstat(self, descriptor: int) -> os.stat_result:
        return _to_status(self._exchange("fstat", _fd(descriptor), _Out(_STATUS.size, False))[1])

    def stat(self, path: _Name, *, dir_fd: int | None, follow_symlinks: bool) -> os.stat_result:
        out = _Out(_STATUS.size, False)
        flags = 0 if follow_symlinks else _AT_SYMLINK_NOFOLLOW
        return _to_status(self._exchange("fstatat", _fd(dir_fd), _path(path), out, flags)[1])

    def access(self, path: _Name, mode: int) -> bool:
        try:
            return self._call("access", _path(path), mode) == 0
        except OSError:
            return False

    def chmod(self, file: int | _Name, mode: int) -> None:
        if isinstance(file, int):
            self._call("fchmod", _fd(file), mode)
        else:
            self._call("fchmodat", _AT_FDCWD, _path(file), mode)

    def chown(
        self,
        file: int | _Name,
        uid: int,
        gid: int,
        *,
        dir_fd: int | None = None,
        follow_symlinks: bool = True,
    ) -> None:
        if isinstance(file, int):
            self._call("fchown", _fd(file), uid, gid)
        else:
            flags = 0 if follow_symlinks else _AT_SYMLINK_NOFOLLOW
            self._call("fchownat", _fd(dir_fd), _path(file), uid, gid, flags)

    fchmod = chmod
    fchown = chown

    def utime(
        self,
        file: int | _Name,
        *,
        ns: Sequence[int],
        dir_fd: int | None = None,
        follow_symlinks: bool = True,
    ) -> None:
        times = struct.pack("=4q", *divmod(ns[0], 10**9), *divmod(ns[1], 10**9))
        place = (_fd(file), 0) if isinstance(file, int) else (_fd(dir_fd), _path(file))
        self._call("utimensat", *place, times, 0 if follow_symlinks else _AT_SYMLINK_NOFOLLOW)

    def _xattr_call(
        self, name: str, file: int | _Name, follows: bool, *arguments: int | bytes | _Out
    ) -> bytes:
        """Make an xattr call, in the variant for a descriptor, a path or a link."""
        if isinstance(file, int):
            return self._exchange(f"f{name}", _fd(file), *arguments)[1]
        return self._exchange(name if follows else f"l{name}", _path(file), *arguments)[1]

    def listxattr(self, file: int | _Name, *, follow_symlinks: bool = True) -> list[str]:
        out = _Out(_ATTRIBUTE_BYTES_MAX)
        names = self._xattr_call("listxattr", file, follow_symlinks, out, out.size)
        return [os.fsdecode(name) for name in names.split(b"\0") if name]

    def getxattr(self, file: int | _Name, name: _Name, *, follow_symlinks: bool = True) -> bytes:
        out = _Out(_ATTRIBUTE_BYTES_MAX)
        return self._xattr_call("getxattr", file, follow_symlinks, _path(name), out, out.size)

    def setxattr(self, file: int | _Name, name: _Name, value: bytes) -> None:
        if len(value) > _ATTRIBUTE_BYTES_MAX:
            raise OSError(errno.E2BIG, os.strerror(errno.E2BIG))
        self._xattr_call("setxattr", file, True, _path(name), value, len(value), 0)

    def removexattr(self, file: int, name: _Name) -> None:
        self._xattr_call("removexattr", file, True, _path(name))

    # ── `Kernel` ──

    def openat2(self, directory: int, path: bytes, flags: int, resolve: int) -> int:
        how = OPEN_HOW.pack(flags, 0, resolve)
        return self._call_for_descriptor("openat2", _fd(directory), _path(path), how, len(how))

    def file_system_type(self, descriptor: int) -> int:
        data = self._exchange("fstatfs", _fd(descriptor), _Out(120, False))[1]
        return int.from_bytes(data[:4], "little")

    def inotify_init(self, flags: int) -> int:
        return self._call_for_descriptor("inotify_init", flags)

    def inotify_add(self, queue: int, path: bytes, mask: int) -> int:
        return self._call("inotify_add_watch", _fd(queue), _path(path), mask)

    def inotify_remove(self, queue: int, watch: int) -> None:
        self._call("inotify_rm_watch", _fd(queue), watch)

    def wait_readable(self, descriptor: int, timeout_s: float) -> bool:
        pollfd = struct.pack("=ihh", _fd(descriptor), 1, 0)
        return self._call("poll", pollfd, 1, int(1000 * timeout_s)) > 0


class _BrokenError(SandboxGoneError):
    """The stream has ended. Not an OSError, which callers would treat as one file's error."""


@dataclass(frozen=True, slots=True)
class _Entry:
    """An `os.DirEntry` that never follows links. `kind` is the S_IFMT file type; 0 if unknown."""

    system: GuestSystem
    directory: int
    name: str
    kind: int

    def stat(self, *, follow_symlinks: bool) -> os.stat_result:
        return self.system.stat(self.name, dir_fd=self.directory, follow_symlinks=follow_symlinks)

    def _is(self, kind: int) -> bool:
        return (self.kind or stat.S_IFMT(self.stat(follow_symlinks=False).st_mode)) == kind

    def is_dir(self, *, follow_symlinks: bool) -> bool:
        del follow_symlinks
        return self._is(stat.S_IFDIR)

    def is_file(self, *, follow_symlinks: bool) -> bool:
        del follow_symlinks
        return self._is(stat.S_IFREG)

    def is_symlink(self) -> bool:
        return self._is(stat.S_IFLNK)
