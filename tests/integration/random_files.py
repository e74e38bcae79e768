"""Runs in a sandbox with the image `host`: changes files at random, or describes all of them.

    python3 random_files.py change SEED COUNT     prints the result of each operation
    python3 random_files.py describe [SINCE_NS]   prints a line for each file, with newer times

The same seed does the same to equal files. So a copy and its original must print the same.
"""

import contextlib
import hashlib
import os
import random
import shutil
import socket
import stat
import struct
import sys
from collections.abc import Callable, Iterator

#: Directories of the image: of its first overlay, and of a second one.
TOPS = (b"/var/cache", b"/var/log", b"/etc/apt", b"/etc/dpkg", b"/workspace", b"/usr/share/dpkg")
NAMES = (b"a", b"b", b"c", b"apt", b"\xff\xfe", b".wh.a", b"new\nline", b"x" * 30)
#: The owner may read and write, and so may the user 1234.
ACL = struct.pack("<I", 2) + b"".join(
    struct.pack("<HHi", *each)
    for each in ((1, 6, -1), (2, 6, 1234), (4, 4, -1), (16, 6, -1), (32, 0, -1))
)


def walk() -> Iterator[tuple[bytes, os.stat_result]]:
    waiting = [each for each in TOPS if os.access(each, os.W_OK)]
    while waiting:
        status = os.lstat(path := waiting.pop())
        yield path, status
        if stat.S_ISDIR(status.st_mode):
            waiting += (path + b"/" + name for name in sorted(os.listdir(path)))


def describe(since_ns: int) -> None:
    first_names: dict[tuple[int, int], bytes] = {}
    for path, it in walk():
        facts: list[object] = [path, oct(it.st_mode), it.st_uid, it.st_gid]
        # Each node makes its own image `host`, so those files have other times.
        facts.append(since_ns and not 10**15 < it.st_mtime_ns < since_ns and it.st_mtime_ns)
        if stat.S_ISLNK(it.st_mode):
            facts.append(os.readlink(path))
        elif stat.S_ISREG(it.st_mode):
            with open(path, "rb") as file:
                facts += (it.st_size, hashlib.sha256(file.read()).hexdigest()[:16])
        if stat.S_ISREG(it.st_mode) or stat.S_ISDIR(it.st_mode):
            with contextlib.suppress(OSError):
                facts += ((name, os.getxattr(path, name)) for name in sorted(os.listxattr(path)))
        if stat.S_ISREG(it.st_mode):
            facts += (it.st_nlink, first_names.setdefault((it.st_dev, it.st_ino), path))
        print(*facts)


def operations(choice: random.Random) -> dict[str, Callable[[], object]]:
    found = list(walk())
    directories = [path for path, it in found if stat.S_ISDIR(it.st_mode)]
    files = [path for path, it in found if stat.S_ISREG(it.st_mode)]
    linked = [path for path, it in found if stat.S_ISREG(it.st_mode) and it.st_nlink > 1]
    some = choice.choice([path for path, _ in found if path not in TOPS] or [b"/nothing"])
    inner = choice.choice([each for each in directories if each not in TOPS] or [b"/nothing"])
    file = choice.choice((choice.random() < 0.4 and linked) or files or [b"/nothing"])
    near = [each for each in directories if each[:4] == file[:4]] or directories
    new = choice.choice(choice.choice((near, directories))) + b"/" + choice.choice(NAMES)
    data = choice.randbytes(choice.choice((0, 1, 100, 5000, 70_000, 600_000)))
    number = choice.randrange(2_000_000)
    plain = choice.choice((*files, *directories))

    def write(path: bytes, flags: int, offset: int = 0) -> None:
        descriptor = os.open(path, os.O_WRONLY | os.O_NOFOLLOW | flags, 0o644)
        os.pwrite(descriptor, data, offset)
        os.close(descriptor)

    def write_unseen() -> None:
        before = os.stat(file)
        with open(file, "r+b") as opened:
            opened.write(data[: before.st_size])
        os.utime(file, ns=(before.st_atime_ns, before.st_mtime_ns))

    def link() -> None:
        # A file of the node in /usr and a new link to it show different inode numbers.
        if file.startswith(b"/usr/") and os.stat(file).st_nlink == 1:
            shutil.copy2(file, b"/usr/own")
            os.rename(b"/usr/own", file)
        os.link(file, new)

    def replace_directory() -> None:
        shutil.rmtree(inner)
        os.mkdir(inner)

    def set_acl() -> None:
        os.chmod(file, 0o600)  # overlayfs sets no ACL on a file that is only in EROFS
        os.setxattr(file, "system.posix_acl_access", ACL)

    def bind() -> None:
        with socket.socket(socket.AF_UNIX) as server:
            server.bind(new)

    return {
        **dict.fromkeys(("create", "create 2"), lambda: write(new, os.O_CREAT | os.O_EXCL)),
        **dict.fromkeys(("mkdir", "mkdir 2"), lambda: os.mkdir(new)),
        **dict.fromkeys(("link", "link 2"), link),
        "write": lambda: write(file, 0, number),
        "write with the old size and time": write_unseen,
        "truncate": lambda: os.truncate(file, number),
        "symlink": lambda: os.symlink(some, new),
        "fifo": lambda: os.mkfifo(new),
        "socket": bind,
        "unlink": lambda: os.unlink(choice.choice((file, some))),
        "remove a directory": lambda: shutil.rmtree(inner),
        "replace a directory": replace_directory,
        "rename": lambda: os.rename(choice.choice((file, some)), new),
        "rename a directory": lambda: os.rename(inner, new),
        "chmod": lambda: os.chmod(plain, number % 0o10000 | 0o700),
        "chown": lambda: os.lchown(some, number % 60_000, number % 7),
        "utime": lambda: os.utime(some, ns=(0, number * 1_000_003), follow_symlinks=False),
        "attribute": lambda: os.setxattr(plain, f"user.{number % 2}", data[:50]),
        "acl": set_acl,
    }


def change(seed: int, count: int) -> None:
    choice = random.Random(seed)
    for _ in range(count):
        name, run = choice.choice([*operations(choice).items()])
        try:
            run()
            print(name)
        except OSError as error:
            print(name, error)


if __name__ == "__main__":
    if sys.argv[1] == "change":
        change(int(sys.argv[2]), int(sys.argv[3]))
    else:
        describe(int(sys.argv[2]) if sys.argv[2:] else 0)
