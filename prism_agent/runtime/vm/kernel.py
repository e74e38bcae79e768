"""The kernel of virtual machines, and its initramfs."""

import gzip
import hashlib
import lzma
import re
import shutil
import stat
import zlib
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import Final

import zstandard

from prism_agent.errors import StartError
from prism_agent.runtime.vm.modules import write_modules_disk
from prism_contract.limits import MIB

#: Directories to search for kernels, in order. `deploy/fetch_vm_kernel.sh` fills the first one.
_KERNEL_DIRECTORIES: Final = (Path("/usr/local/lib/prism/vm/boot"), Path("/boot"))
_PREFIX: Final = "vmlinuz-"
#: The drivers that VMs can need.
_DRIVERS: Final = (
    "virtio_pci", "virtio_console", "virtio_blk", "virtio_balloon", "virtio_net", "virtiofs",
    "ext4", "overlay", "erofs", "tcp_diag",
)  # fmt: skip
#: ext4 and EROFS request this module by an alias, which only `modprobe` can resolve.
_CHECKSUM_MODULE: Final = "crc32c_generic"
_DEPENDS: Final = re.compile(rb"\0depends=([\w,-]*)\0")
#: The limit for a module whose packed file does not state its size.
_MODULE_BYTES_MAX: Final = 64 * MIB
_UNPACK: Final[dict[str, Callable[[bytes], bytes]]] = {
    ".ko": bytes,
    ".xz": lzma.decompress,
    ".gz": gzip.decompress,
    ".zst": lambda data: zstandard.decompress(data, _MODULE_BYTES_MAX),
}
_DAMAGED: Final = (lzma.LZMAError, zlib.error, gzip.BadGzipFile, EOFError, zstandard.ZstdError)


@dataclass(frozen=True, slots=True)
class Module:
    """A kernel module, with the names of the modules that must be loaded before it."""

    content: bytes
    needs: tuple[str, ...]


@dataclass(frozen=True, slots=True)
class Kernel:
    """A guest kernel. Its file is a copy, so an upgrade of its package does not affect the agent.

    Attributes:
        version: Such as 6.1.0-30-cloud-amd64.
        image: The kernel's file.
        modules: The modules that a boot can need, by name. Built-in drivers are not included.
        modules_disk: The file with the modules that VMs load later.
    """

    version: str
    image: Path
    modules: dict[str, Module]
    modules_disk: Path

    def modules_for(self, drivers: Iterable[str]) -> dict[str, bytes]:
        """Return the modules for some drivers, in the order in which they must be loaded."""
        ordered: dict[str, bytes] = {}
        for name in (_CHECKSUM_MODULE, *drivers):
            self._add(name, ordered)
        return ordered

    def _add(self, name: str, ordered: dict[str, bytes]) -> None:
        if name in self.modules and name not in ordered:
            for each in self.modules[name].needs:
                self._add(each, ordered)
            ordered[name] = self.modules[name].content


def find_kernel() -> Path | None:
    """Return the newest kernel in the first directory that has one."""
    for directory in _KERNEL_DIRECTORIES:
        # Sorted, so that all nodes choose the same one of two kernels with equal numbers.
        if kernels := sorted(directory.glob(f"{_PREFIX}*")):
            return max(kernels, key=lambda path: list(map(int, re.findall(r"\d+", path.name))))
    return None


def load_kernel(path: Path, copy: Path) -> Kernel:
    """Copy a kernel to a file, and read its modules in ../lib/modules/VERSION. Blocking.

    Raises:
        StartError: The kernel lacks a driver, or a module is damaged.
        OSError: A file cannot be read.
    """
    path = path.resolve()
    version = path.name.removeprefix(_PREFIX)
    directory = path.parent.parent / "lib" / "modules" / version
    if not directory.is_dir():
        raise StartError(f"--vm-kernel: the modules of {path} must be in {directory}")
    built_in = set(map(_name_of, (directory / "modules.builtin").read_text("ascii").split()))
    files = {_name_of(each.name): each for each in (directory / "kernel").rglob("*.ko*")}
    modules: dict[str, Module] = {}
    pending = [*_DRIVERS, *([_CHECKSUM_MODULE] if _CHECKSUM_MODULE in files else [])]
    while pending:
        if (name := pending.pop()) in modules or name in built_in:
            continue
        if name not in files or files[name].suffix not in _UNPACK:
            raise StartError(
                f"--vm-kernel: {path} has no module {name} that is plain, or packed with xz, "
                "zstd or gzip: use Debian's linux-image-cloud-amd64"
            )
        try:
            content = _UNPACK[files[name].suffix](files[name].read_bytes())
        except _DAMAGED as error:
            raise StartError(f"--vm-kernel: {files[name]} is damaged: {error}") from None
        dependencies = match[1].decode() if (match := _DEPENDS.search(content)) else ""
        modules[name] = Module(content, tuple(map(_name_of, filter(None, dependencies.split(",")))))
        pending += modules[name].needs
    temporary = copy.with_suffix(".new")
    shutil.copyfile(path, temporary)
    temporary.chmod(0o444)
    temporary.replace(copy)
    disk = copy.with_name(f"modules-{hashlib.sha256(copy.read_bytes()).hexdigest()[:16]}")
    for other in set(copy.parent.glob("modules-*")) - {disk}:
        other.unlink()
    if not disk.exists():
        write_modules_disk(directory, disk)
    return Kernel(version, copy, modules, disk)


def _name_of(file: str) -> str:
    return file.rpartition("/")[2].partition(".")[0].replace("-", "_")


class Initramfs:
    """Builds an archive in the format that the kernel unpacks: "newc" of cpio."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []

    def add_directory(self, path: str, mode: int = 0o755) -> None:
        """Add a directory. Its parent must have been added."""
        self._add(path, stat.S_IFDIR | mode, b"")

    def add_file(self, path: str, content: bytes, mode: int = 0o444) -> None:
        """Add a file. Its directory must have been added."""
        self._add(path, stat.S_IFREG | mode, content)

    def finish(self) -> bytes:
        """Return the archive."""
        self._add("TRAILER!!!", 0, b"")
        return b"".join(self._parts)

    def _add(self, path: str, mode: int, content: bytes) -> None:
        name = path.lstrip("/").encode() + b"\0"
        # Inode, mode, owner, group, links, time, size, two devices, size of the name, checksum.
        fields = (len(self._parts), mode, 0, 0, 1, 0, len(content), 0, 0, 0, 0, len(name), 0)
        header = b"070701" + b"".join(b"%08x" % each for each in fields) + name
        self._parts += (header, bytes(-len(header) % 4), content, bytes(-len(content) % 4))
