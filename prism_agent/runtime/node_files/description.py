"""Describes files, and recognizes those that are interfaces of the kernel."""

import contextlib
import errno
import os
import stat
from typing import Final

from google.protobuf.timestamp_pb2 import Timestamp
from prism.sandbox.v1 import sandbox_pb2

from prism_agent.linux.kernel import current
from prism_agent.runtime.layout import SHARED, SUPERVISOR_INSIDE
from prism_contract.errors import WrongStateError
from prism_contract.names import shorten
from prism_formats.archive.system import system

#: File systems whose files are interfaces of the kernel. Some of these look like regular files, for
#: example /proc/1/mem.
_KERNEL_FILE_SYSTEMS: Final = frozenset(
    {
        0x9FA0,  # proc
        0x62656572,  # sysfs
        0x27E0EB,  # cgroup
        0x63677270,  # cgroup2
        0x1CD1,  # devpts
        0x19800202,  # mqueue
        0x64626720,  # debugfs
        0x74726163,  # tracefs
        0x73636673,  # securityfs
        0xCAFE4A11,  # bpf
        0x42494E4D,  # binfmt_misc
        0x6165676C,  # pstore
        0x6E736673,  # nsfs
    }
)
#: Directories that file calls never use, whatever is mounted there. Only the supervisor may use the
#: last two: gVisor hides them from programs, but its file server has them.
_KERNEL_DIRECTORIES: Final = ("/proc/", "/sys/", f"{SHARED}/", f"{SUPERVISOR_INSIDE}/")
#: TMPFS_MAGIC of <linux/magic.h>.
_TMPFS: Final = 0x01021994
#: A protobuf Timestamp begins with the year 1. A file's time may be earlier.
_TIME_MIN_NS: Final = -62_135_596_800 * 10**9
#: A protobuf Timestamp ends with the year 9999.
_TIME_MAX_NS: Final = 253_402_300_799 * 10**9
_TYPES: Final = {
    stat.S_IFREG: sandbox_pb2.FILE_TYPE_REGULAR,
    stat.S_IFDIR: sandbox_pb2.FILE_TYPE_DIRECTORY,
    stat.S_IFLNK: sandbox_pb2.FILE_TYPE_SYMLINK,
}


def valid_text(name: str) -> str:
    """Replace bytes that are not UTF-8, which a protobuf string cannot contain."""
    return name.encode("utf-8", "surrogateescape").decode("utf-8", "replace")


def path_in_namespace(descriptor: int) -> str:
    """Return the path of a file in its mount namespace, without a slash at the end."""
    try:
        return system.readlink(f"/proc/self/fd/{descriptor}").rstrip("/")
    except OSError as error:
        if error.errno != errno.ENAMETOOLONG:
            raise
        return ""  # only the sandbox creates such deep trees


def refuse_kernel_files(descriptor: int, top: str, path: str) -> None:
    """Raise WrongStateError if a file is an interface of the kernel, or of the supervisor.

    Args:
        descriptor: The file.
        top: The result of `path_in_namespace` for the sandbox's root directory. With gVisor, it is
            not empty.
        path: The path that the error names; empty if there is none.
    """
    # Check the path first. The sandbox's supervisor serves some files in these directories, so even
    # the query of the file system would block while the sandbox is paused.
    location = path_in_namespace(descriptor).removeprefix(top)
    if (
        f"{location}/".startswith(_KERNEL_DIRECTORIES)
        or current.kernel.file_system_type(descriptor) in _KERNEL_FILE_SYSTEMS
    ):
        raise WrongStateError(
            (f"{shorten(path)}: " if path else "")
            + "this is an interface of the kernel, not a file of the sandbox",
            field="path",
            reason="FILE_OF_THE_KERNEL",
        )


def refuse_memory(descriptor: int, path: str = "") -> None:
    """Raise WrongStateError if a file or directory is in memory, as those in /dev/shm are.

    Call it before anything is created or written there. The kernel charges such memory to the
    process that writes, so it would count for the agent, and not for the sandbox's limit.
    """
    if current.kernel.file_system_type(descriptor) == _TMPFS:
        raise WrongStateError(
            (f"{shorten(path)}: " if path else "")
            + "files there are in memory, and only programs in the sandbox can write them: copy "
            "to another directory, such as /tmp, and run mv in the sandbox",
            field="path",
            reason="FILE_IN_MEMORY",
        )


def common_info(mode: int, ids: tuple[int, int], names: tuple[str, str]) -> bytes:
    """Return the part of the API message that many files have in common, serialized.

    Args:
        mode: The `st_mode` of the files.
        ids: Their user and group in the sandbox.
        names: The names of these two.
    """
    kind = _TYPES.get(stat.S_IFMT(mode), sandbox_pb2.FILE_TYPE_OTHER)
    info = sandbox_pb2.FileInfo(type=kind, mode=stat.S_IMODE(mode))
    info.user_id, info.group_id = ids
    info.owner, info.group = names
    return info.SerializeToString()


def file_info(
    common: bytes, path: str, status: os.stat_result, name: str, directory: int | None
) -> sandbox_pb2.FileInfo:
    """Return the API message for a file.

    Args:
        common: The result of `common_info` for it.
        path: Its path in the sandbox.
        status: The file's `stat` result.
        name: For a link: its name in `directory`, to read its target.
        directory: Descriptor of the directory; if None, don't read the target.
    """
    info = sandbox_pb2.FileInfo.FromString(common)
    info.path = path if path.isascii() else valid_text(path)
    info.size_bytes = status.st_size
    _set_time(info.modify_time, status.st_mtime_ns)
    _set_time(info.access_time, status.st_atime_ns)
    _set_time(info.change_time, status.st_ctime_ns)
    if stat.S_ISLNK(status.st_mode) and directory is not None:
        # The sandbox may have replaced the link meanwhile.
        with contextlib.suppress(OSError):
            info.link_target = valid_text(system.readlink(name, dir_fd=directory))
    return info


def _set_time(field: Timestamp, time_ns: int) -> None:
    if not _TIME_MIN_NS <= time_ns <= _TIME_MAX_NS:
        time_ns = _TIME_MIN_NS if time_ns < 0 else _TIME_MAX_NS
    # FromNanoseconds would check the range again, which slows down a listing.
    field.seconds, field.nanos = divmod(time_ns, 10**9)
