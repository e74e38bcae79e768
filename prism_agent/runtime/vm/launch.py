"""Builds the settings for starting a VM: for its jail on the node, and for its guest."""

import hashlib
import os
import posixpath
import socket
from array import array
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Final, NamedTuple

from prism_agent.data.disks.block_map import map_of, prepare_map
from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.data.disks.saved_machine import decode_header
from prism_agent.data.images.image import Image, MountedLayer
from prism_agent.errors import StartError
from prism_agent.network import namespace
from prism_agent.network.policy import PROXY_ADDRESS
from prism_agent.network.private_networks import listen_on_all_ports
from prism_agent.runtime.base import MOUNT_POINTS
from prism_agent.runtime.launcher import LaunchDescriptors
from prism_agent.runtime.layout import public_settings
from prism_agent.runtime.namespaces.sandbox_directory import CONTROL_SOCKET, listen
from prism_agent.runtime.vm import qemu
from prism_agent.runtime.vm.guest import STATUS, STREAMS_SOCKET
from prism_agent.runtime.vm.kernel import Initramfs, Kernel
from prism_agent.runtime.vm.monitor import COPIES_SOCKET, MONITOR_SOCKET, SAVING_SOCKET
from prism_contract.limits import MIB
from prism_contract.names import SECRETS_DIRECTORY

#: The kind of shared directory for layers, which a guest only reads. Each kind has its own server.
_IMAGE: Final = "image"
#: The only kind of shared directory whose server can change files.
_VOLUMES: Final = "volumes"
#: Maximum new streams that can wait until the bridge accepts them.
_BACKLOG: Final = 1024
#: A resumed VM has its kernel in its memory, so QEMU needs only the header of the kernel image.
_KERNEL_START_BYTES: Final = 64 * 1024
#: Saved memory is mapped in parts, each a multiple of this size.
_PART_BYTES: Final = 2 * MIB
#: A large guest gets larger parts, because a process can have only 65,530 mappings.
_PARTS_MAX: Final = 16_384


class SavedMemory(NamedTuple):
    """The saved memory from which a VM resumes.

    Attributes:
        open: Returns a read-only descriptor of the file or device with the memory.
        offset: The offset of the memory in that file.
        blocks: The positions of the blocks that have data, in order.
    """

    open: Callable[[], int]
    offset: int
    blocks: Sequence[int]


class Launch:
    """The settings for one start. Add the parts of the sandbox, and then call `finish`.

    Args:
        hardware: The VM, without any files yet.
        descriptors: The launcher's descriptors.

    Attributes:
        guest_settings: Settings for the guest (`guest/supervisor/src/vm/boot.h`).
    """

    def __init__(self, hardware: qemu.Hardware, descriptors: LaunchDescriptors) -> None:
        self._hardware = hardware
        self._descriptors = descriptors
        #: Settings for the jail (`guest/supervisor/src/launcher/jail.h`).
        self._jail_settings: list[str] = []
        self.guest_settings: list[str] = []
        self._drivers = ["virtio_pci", "virtio_console", "virtio_blk", "virtio_balloon"]
        self._drivers += ["ext4", "overlay", "erofs"]
        #: How many directories of each kind the node serves.
        self._shared: dict[str, int] = {}
        #: The socket that gets the connections of a private network, if there is one.
        self._private_listener_fds: list[int] = []
        self._files = Initramfs()
        #: For QEMU's environment.
        self._variables: list[str] = []
        #: The secret files, encoded as settings for a resumed guest.
        self._secrets = b""
        for name in ("mounts", "shares", "tmp", "secrets", "base"):
            self._files.add_directory(name)
        for name, mode in MOUNT_POINTS.items():
            self._files.add_directory(f"base/{name}", mode)

    def _share(self, kind: str, setting: str) -> str:
        """Let the node serve a directory, and return its path in the guest."""
        number = self._shared[kind] = self._shared.get(kind, 0) + 1
        self._jail_settings += (setting, f"at={kind}/{number}")
        return f"/shares/{kind}/{number}"

    def add_own_disk(self, path: Path, base: MountedLayer | None) -> None:
        """Add the guest's writable disk, and the base snapshot that backs it."""
        hardware = self._hardware
        add = self._descriptors.add
        hardware.own_disk = add(os.open(path, os.O_RDWR | os.O_CLOEXEC))
        if base is not None:
            hardware.block_map = add(blocks := os.open(map_of(path), os.O_RDWR | os.O_CLOEXEC))
            prepare_map(blocks, hardware.disk_bytes)
            hardware.base = add(device := base.open_device())
            size_bytes = os.lseek(device, 0, os.SEEK_END)
            saved = decode_header(os.pread(device, len(GUEST_HEADER), 0), size_bytes)
            hardware.base_bytes = saved.disk_bytes if saved else size_bytes
        self.guest_settings.append(f"disk={qemu.disk_device(0)}")

    def add_image(self, image: Image) -> None:
        """Add the layers of an image: blobs as disks, and directories through a file server."""
        self.guest_settings.append("tree=/")
        for layer in image.layers:
            if isinstance(layer, Path):
                self.guest_settings.append(f"layer={self._share(_IMAGE, f'layer={layer}')}")
            else:
                self.guest_settings.append(f"layer={self.add_layer(layer)}")
        self.guest_settings.append("layer=/base")
        for name, path in image.directories.items():
            self.guest_settings += (f"tree={name}", f"layer={self._share(_IMAGE, f'layer={path}')}")
            self._jail_settings += public_settings(image, name)

    def add_layer(self, layer: MountedLayer) -> str:
        """Add a read-only disk with a layer, and return its device in the guest."""
        disks = self._hardware.layers
        if len(disks) == qemu.DISKS_MAX - 2:
            raise StartError(f"a virtual machine can have at most {len(disks)} image layers")
        disks.append(self._descriptors.add(layer.open_device()))
        return qemu.disk_device(1 + len(disks))

    def add_mounts(self, settings: Sequence[str]) -> None:
        """Add volumes and other mounts, from the settings that `Volumes.mount_all` yields."""
        for setting in settings:
            kind = setting.partition("=")[0]
            if kind == "fill-locks":
                continue  # a guest cannot lock a volume on the node; see `VolumeWriters`
            is_volume = kind in ("volume", "read-only-volume")
            self.guest_settings.append(
                f"{kind}={self._share(_VOLUMES, setting)}" if is_volume else setting
            )

    def add_secrets(self, secrets: Sequence[tuple[str, str]]) -> None:
        """Add files that stay in the guest's memory."""
        for path, content in secrets:
            name = posixpath.basename(path)
            data = content.encode()
            self._files.add_file(f"secrets/{name}", data)
            self._secrets += b"secret=%d %s\0%s" % (len(data), name.encode(), data)
        if secrets:
            self.guest_settings += ("read-only-volume=/secrets", f"volume-at={SECRETS_DIRECTORY}")

    def add_network(self, resolv: str) -> None:
        """Give the guest the same network access as a program in the sandbox's network namespace.

        Args:
            resolv: The /etc/resolv.conf of such a program.
        """
        self._hardware.has_ipv6 = namespace.has_ipv6()
        self._hardware.has_network = True
        self._drivers += ("virtio_net", "tcp_diag")
        self.guest_settings += (f"address={qemu.ADDRESS}", f"gateway={qemu.GATEWAY}")
        if self._hardware.has_ipv6:
            self.guest_settings += (f"network6={qemu.NETWORK6}",)
        self.guest_settings += (
            f"outside={PROXY_ADDRESS}",
            f"resolv=nameserver {qemu.NAME_SERVER}\n",
        )
        self._jail_settings.append(f"resolv={resolv}")

    def add_private_network(self, namespace_path: Path, address: str) -> None:
        """Give the guest its address, and let other sandboxes connect to it through the bridge."""
        self.guest_settings.append(f"member={address}")
        self._private_listener_fds = [self._descriptors.add(listen_on_all_ports(namespace_path))]

    @property
    def can_be_saved(self) -> bool:
        """Whether QEMU holds the whole state of the VM. This is false if a file server is used."""
        return not self._shared

    def digest_mounts(self, image: Image, mounted: Iterable[Image]) -> str:
        """Return a digest of the guest's mounts. Call this before other settings are added."""
        others = ((it.content_digest, [layer.blob for layer in it.saved]) for it in mounted)
        described = repr((image.content_digest, self.guest_settings, *others))
        return hashlib.sha256(described.encode()).hexdigest()[:32]

    def enable_saving(self, library: Path, directory: Path, saved: SavedMemory | None) -> None:
        """Add the sockets and the preload library for saving. With `saved`, the VM resumes."""
        hardware = self._hardware
        add = self._descriptors.add
        hardware.monitor = add(listen(directory / MONITOR_SOCKET, socket.SOCK_STREAM))
        hardware.memory_file = add(os.memfd_create("memory", os.MFD_CLOEXEC))
        hardware.is_resumed = saved is not None
        preloaded = add(os.open(library, os.O_RDONLY | os.O_CLOEXEC))
        copies = add(listen(directory / COPIES_SOCKET))
        size_bytes = hardware.memory_bytes // MIB * MIB
        file = -1
        offset = 0
        parts = -1
        if saved is not None:
            file = add(saved.open())
            offset = saved.offset
            parts = self._descriptors.add_data(_mapped_parts(saved.blocks, size_bytes))
        hardware.preloaded = [preloaded, copies, file, parts]
        self._variables.append(f"LD_PRELOAD=/proc/self/fd/{preloaded}")
        self._variables.append(f"PRISM_MEMORY={size_bytes},{copies},{file},{offset},{parts}")

    def resume_settings(self) -> bytes:
        """Return the settings for a resumed guest (`guest/supervisor/src/vm/resuming.h`)."""
        keys = ("sandbox=", "hostname=", "resolv=", "processes=", "address=", "member=")
        settings = [it for it in self.guest_settings if it.startswith((*keys, "keep-names="))]
        settings.append(f"network6={qemu.NETWORK6}")
        return b"".join(os.fsencode(each) + b"\0" for each in settings) + self._secrets

    def finish(self, kernel: Kernel, supervisor: bytes, directory: Path, tag: str) -> list[str]:
        """Create the sockets and the initramfs, and return the settings for the jail.

        Args:
            kernel: The kernel.
            supervisor: The content of the supervisor program.
            directory: The sandbox's directory.
            tag: Identifies the bridge in the node's list of processes.
        """
        hardware = self._hardware
        descriptors = self._descriptors
        hardware.modules = descriptors.add(os.open(kernel.modules_disk, os.O_RDONLY | os.O_CLOEXEC))
        if hardware.is_resumed:
            with kernel.image.open("rb") as image:
                hardware.kernel = descriptors.add_data(image.read(_KERNEL_START_BYTES))
        else:
            hardware.kernel = descriptors.add(os.open(kernel.image, os.O_RDONLY | os.O_CLOEXEC))
            hardware.initramfs = descriptors.add_data(self._build_initramfs(kernel, supervisor))
        for kind in self._shared:
            self._add_server(kind, directory / kind)
        channel, hardware.channel = (descriptors.add(end.detach()) for end in socket.socketpair())
        if hardware.accelerator == qemu.KVM:
            self._jail_settings.append("kvm=1")
        self._add_program(f"program={qemu.QEMU}", qemu.arguments(hardware), hardware.descriptors)
        self._jail_settings += (f"variable={each}" for each in self._variables)
        flags = os.O_WRONLY | os.O_CREAT | os.O_TRUNC | os.O_CLOEXEC
        bridge_fds = [
            descriptors.add(listen(directory / CONTROL_SOCKET)),
            descriptors.add(listen(directory / STREAMS_SOCKET, socket.SOCK_STREAM, _BACKLOG)),
            channel,
            descriptors.add(os.open(directory / STATUS, flags, 0o600)),
            descriptors.add(listen(directory / SAVING_SOCKET)),
        ]
        numbers = "".join(f"{each}:" for each in self._private_listener_fds) + ",".join(
            map(str, bridge_fds)
        )
        self._add_program(f"bridge={numbers}", [tag], [*self._private_listener_fds, *bridge_fds])
        return self._jail_settings

    def _build_initramfs(self, kernel: Kernel, supervisor: bytes) -> bytes:
        modules = kernel.modules_for([*self._drivers, *(["virtiofs"] if self._shared else [])])
        for name, content in modules.items():
            self._files.add_file(f"{name}.ko", content)
        settings = [f"module=/{name}.ko" for name in modules]
        settings.append(f"modules={qemu.disk_device(1)}")
        # Mount points of `guest/supervisor/src/vm/linux.c`. In most images, /lib is a link to
        # /usr/lib.
        for path in (
            *("var", "var/lib", "var/lib/containerd", "var/lib/containers", "var/lib/docker"),
            *("lib", "lib/modules", f"lib/modules/{kernel.version}"),
            *("usr", "usr/lib", "usr/lib/modules", f"usr/lib/modules/{kernel.version}"),
        ):
            self._files.add_directory(f"base/{path}")
        settings += [*(f"share={kind}" for kind in self._shared), *self.guest_settings]
        self._files.add_file("settings", b"".join(os.fsencode(each) + b"\0" for each in settings))
        self._files.add_file("init", supervisor, 0o500)
        return self._files.finish()

    def _add_server(self, kind: str, path: Path) -> None:
        """Add a file server, and connect QEMU to it through a temporary socket at `path`."""
        listener = self._descriptors.add(listen(path, socket.SOCK_STREAM))
        path_fd = os.open(path, os.O_PATH | os.O_CLOEXEC)
        try:
            with socket.socket(socket.AF_UNIX) as connection:
                connection.connect(f"/proc/self/fd/{path_fd}")
                self._hardware.shares[kind] = self._descriptors.add(connection.detach())
        finally:
            os.close(path_fd)
            path.unlink()
        command = qemu.file_server_arguments(
            f"/shares/{kind}", listener, can_change=kind == _VOLUMES
        )
        self._add_program(f"server={qemu.find_file_server()}", command, [listener])

    def _add_program(
        self, setting: str, arguments: Sequence[str], inherited_fds: Sequence[int]
    ) -> None:
        self._jail_settings.append(setting)
        self._jail_settings += (f"argument={each}" for each in arguments)
        self._jail_settings += (f"keep={each}" for each in inherited_fds)


def _mapped_parts(blocks: Sequence[int], memory_bytes: int) -> bytes:
    """Return the memory ranges to map, in the format of the file PARTS of `preload/memory.c`."""
    part_bytes = (memory_bytes // _PART_BYTES // _PARTS_MAX + 1) * _PART_BYTES
    parts = array("q")
    for start in dict.fromkeys(each - each % part_bytes for each in blocks if each < memory_bytes):
        if not parts or parts[-2] + parts[-1] != start:
            parts.extend((start, 0))
        parts[-1] += min(part_bytes, memory_bytes - start)
    return parts.tobytes()
