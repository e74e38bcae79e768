"""Finds QEMU and its file server, and writes their command lines."""

import contextlib
import os
import re
import socket
import struct
import subprocess
import tempfile
from dataclasses import dataclass, field
from typing import Final

from prism_agent.data.disks.disk import GUEST_HEADER
from prism_agent.errors import StartError
from prism_agent.limits import START_TIMEOUT_S
from prism_contract.limits import MIB
from prism_daemon_base.isolation import MACHINE_OVERHEAD_BYTES

#: The accelerators, which execute the guest's instructions.
KVM: Final = "kvm"
EMULATION: Final = "emulation"
#: QEMU must be below /usr, because the jail contains no other programs.
QEMU: Final = "/usr/bin/qemu-system-x86_64"
_FILE_SERVERS: Final = ("/usr/libexec/virtiofsd", "/usr/lib/qemu/virtiofsd")
#: The first request of the protocol vhost-user: its number, the version, and the size of its data.
_GET_FEATURES: Final = struct.pack("=III", 1, 1, 0)
#: The network between the guest and QEMU. Like all sandbox networks, it uses the RFC 2544 range.
ADDRESS: Final = "198.18.2.15"
GATEWAY: Final = "198.18.2.2"
#: QEMU forwards DNS queries to the sandbox's server, whose loopback address containers in the guest
#: could not reach.
NAME_SERVER: Final = "198.18.2.3"
NETWORK6: Final = "fd50:7269:736d:2::"
_NETWORK: Final = f"net=198.18.2.0/24,host={GATEWAY},dns={NAME_SERVER},ipv6-net={NETWORK6}/64"
#: Memory for translated code under emulation.
_TRANSLATIONS_MIB: Final = 64
#: Memory that QEMU, the file servers and the bridge may use in addition to the guest's memory.
OVERHEAD_BYTES: Final = {KVM: MACHINE_OVERHEAD_BYTES, EMULATION: (128 + _TRANSLATIONS_MIB) * MIB}
#: The first PCI slot for disks. Each slot holds eight disks. Lower slots hold the other devices.
_FIRST_DISK_SLOT: Final = 8
#: The disks that fit into the slots from there up to slot 30.
DISKS_MAX: Final = 8 * (31 - _FIRST_DISK_SLOT)
#: The QEMU fdset of the block map. Each disk uses the fdset with its own number, so this is free.
_MAP_SET: Final = DISKS_MAX
#: The fdset of the device that backs the block map.
_BASE_SET: Final = DISKS_MAX + 1
_KERNEL_ARGUMENTS: Final = (
    # Otherwise a pause or a busy node would look like a fault of the processor or its clock.
    "console=ttyS0 quiet panic=-1 nowatchdog no_timer_check tsc=reliable "
    "rcupdate.rcu_cpu_stall_suppress=1 "
    # Omit AppArmor. Otherwise Docker would need AppArmor's programs.
    "lsm=landlock,yama "
    # Skip tests and probes that only slow down the boot.
    "cryptomgr.notests i8042.nokbd i8042.noaux pci=lastbus=0 rcupdate.rcu_expedited=1 -- boot"
)
#: The `ioctl` types that QEMU needs: for terminals, sockets and KVM. With the ioctls of loop
#: devices, QEMU could replace a layer that other sandboxes use too. With the ioctls of block
#: devices, it could trace such a layer into buffers of any size in the node's kernel.
IOCTL_KINDS: Final = (0x54, 0x89, 0xAE)
_FILTER: Final = "on,obsolete=deny,elevateprivileges=deny,spawn=deny,resourcecontrol=deny"


def find_version() -> str:
    """Return the version of QEMU. Blocking.

    Raises:
        StartError: QEMU is not installed.
    """
    try:
        result = subprocess.run([QEMU, "--version"], capture_output=True, text=True, check=False)  # noqa: S603
    except OSError:
        raise StartError(f"{QEMU} is missing (Debian: apt install qemu-system-x86)") from None
    match = re.search(r"version ([0-9.]+)", result.stdout)
    return match[1] if match else "unknown"


def find_file_server() -> str:
    """Return the path of virtiofsd.

    Raises:
        StartError: virtiofsd is not installed.
    """
    for path in _FILE_SERVERS:
        if os.access(path, os.X_OK):
            return path
    raise StartError("virtiofsd is missing (Debian: apt install virtiofsd)")


def file_server_arguments(directory: str, listener: int, *, can_change: bool) -> list[str]:
    """Return the command line of a file server. Blocking.

    Debian 12 has QEMU's virtiofsd. Debian 13 and Ubuntu 24.04 have its successor in Rust, which has
    other options. The program is asked each time, because it can be replaced while the agent runs.

    Args:
        directory: The directory to serve.
        listener: Descriptor of the socket to which QEMU is connected.
        can_change: Whether others can change the files while the guest uses them.
    """
    common = ["virtiofsd", f"--fd={listener}", "--rlimit-nofile=0"]
    usage = subprocess.run([find_file_server(), "--help"], capture_output=True, check=False)  # noqa: S603
    if b"--shared-dir" not in usage.stdout:
        cache = "cache=auto,timeout=0" if can_change else "cache=always"
        options = f"source={directory},sandbox=chroot,announce_submounts,xattr,log_level=err"
        return [*common, "-o", f"{options},{cache}"]
    return [
        *common,
        *(f"--shared-dir={directory}", "--sandbox=chroot", "--announce-submounts", "--xattr"),
        "--log-level=error",
        # With file handles, it would keep the capability to open files outside the directory.
        "--inode-file-handles=never",
        # With `auto`, this server lets the guest see old files for a second.
        *(("--cache=never", "--allow-mmap") if can_change else ("--cache=always",)),
    ]


def check_file_server() -> None:
    """Let a file server answer a request. In a VM, its failure looks like one of KVM. Blocking.

    Raises:
        StartError: virtiofsd is not installed, or does not work.
    """
    program = find_file_server()
    with (
        tempfile.TemporaryDirectory() as directory,
        socket.socket(socket.AF_UNIX) as listener,
        socket.socket(socket.AF_UNIX) as connection,
    ):
        os.mkdir(empty := f"{directory}/empty")
        listener.bind(path := f"{directory}/socket")
        listener.listen()
        connection.settimeout(START_TIMEOUT_S)
        connection.connect(path)
        connection.sendall(_GET_FEATURES)
        with subprocess.Popen(  # noqa: S603
            file_server_arguments(empty, listener.fileno(), can_change=True),
            executable=program,
            pass_fds=[listener.fileno()],
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
        ) as server:
            listener.close()  # so that the connection ends with the server
            answer = b""
            with contextlib.suppress(OSError):
                answer = connection.recv(1)
            server.kill()
            output = server.communicate()[0].decode("utf-8", "replace").strip()
    if not answer:
        raise StartError(f"the file server {program} does not work: {output or 'no output'}")


@dataclass(slots=True)
class Hardware:
    """The virtual hardware of a VM. Files and sockets are descriptor numbers in QEMU.

    Attributes:
        accelerator: KVM or EMULATION.
        memory_bytes: The VM's memory.
        processors: Number of its processors.
        kernel: The kernel.
        initramfs: The initramfs.
        channel: The socket to the bridge.
        own_disk: Its first disk, with the header.
        base: The device of the base snapshot that backs the first disk; -1 if there is none.
        base_bytes: Where the disk ends on that device.
        block_map: The map of the blocks that are stored in `own_disk` instead of `base`.
        modules: Its second disk, with modules of the kernel.
        layers: Its further disks, which are read-only.
        shares: The sockets of the file servers, by their tags.
        has_network: Whether the VM has a network card. It can reach whatever QEMU can.
        has_ipv6: Whether the network has IPv6.
        disk_bytes: Where its first disk ends in its file.
        monitor: The listening socket for QMP; -1 means that the VM cannot be saved.
        memory_file: An empty file that stands for the memory of a VM that can be saved.
        is_resumed: Whether it waits for a saved state, and does not boot.
        preloaded: The descriptors for `preload/memory.c`.
    """

    accelerator: str
    memory_bytes: int
    processors: int
    kernel: int = -1
    initramfs: int = -1
    channel: int = -1
    own_disk: int = -1
    base: int = -1
    base_bytes: int = 0
    block_map: int = -1
    modules: int = -1
    layers: list[int] = field(default_factory=list)
    shares: dict[str, int] = field(default_factory=dict)
    has_network: bool = False
    has_ipv6: bool = False
    disk_bytes: int = 0
    monitor: int = -1
    memory_file: int = -1
    is_resumed: bool = False
    preloaded: list[int] = field(default_factory=list)

    @property
    def descriptors(self) -> list[int]:
        """All descriptors that QEMU needs."""
        files = [self.kernel, self.initramfs, self.own_disk, self.modules, *self.layers]
        files += (self.base, self.block_map, self.memory_file)
        sockets = [self.channel, self.monitor, *self.shares.values()]
        return [each for each in (*files, *sockets, *self.preloaded) if each >= 0]


def disk_device(number: int) -> str:
    """Return the device of a disk in the guest: vda for 0 (the writable disk), vdaa for 26."""
    first, last = divmod(number, 26)
    return f"/dev/vd{chr(ord('a') + first - 1) if first else ''}{chr(ord('a') + last)}"


def arguments(machine: Hardware) -> list[str]:
    """Return the command line of QEMU."""
    is_kvm = machine.accelerator == KVM
    size = f"{machine.memory_bytes // MIB}M"
    memory = "memory-backend-memfd"
    if machine.memory_file >= 0:  # QEMU 10 omits memory from the saved state only if it has a path
        memory = f"memory-backend-file,mem-path=/proc/self/fd/{machine.memory_file}"
    options = [
        ("-sandbox", _FILTER),
        ("-machine", "q35,memory-backend=ram,sata=off,smbus=off,usb=off,vmport=off,smm=off"),
        ("-accel", "kvm" if is_kvm else f"tcg,tb-size={_TRANSLATIONS_MIB}"),
        # No nested virtualization: it would expose much more code of the node's kernel.
        ("-cpu", "host,-vmx,-svm" if is_kvm else "max,-svm,-la57"),
        ("-smp", str(machine.processors)),
        ("-m", size),
        ("-object", f"{memory},id=ram,size={size},share=on"),
        ("-display", "none"),
        ("-serial", "stdio"),
        ("-kernel", f"/proc/self/fd/{machine.kernel}"),
        ("-append", _KERNEL_ARGUMENTS),
        ("-chardev", f"socket,id=channel,fd={machine.channel}"),
        ("-device", "virtio-serial-pci,max_ports=2"),
        ("-device", "virtserialport,chardev=channel"),
        # The guest gives free memory back to the node.
        ("-device", "virtio-balloon-pci,free-page-reporting=on"),
    ]
    if machine.is_resumed:
        options.append(("-incoming", "defer"))
    else:
        options.append(("-initrd", f"/proc/self/fd/{machine.initramfs}"))
    if machine.monitor >= 0:
        options.append(("-chardev", f"socket,id=monitor,fd={machine.monitor},server=on,wait=off"))
        options.append(("-mon", "chardev=monitor,mode=control"))
    for tag, number in machine.shares.items():
        options.append(("-chardev", f"socket,id={tag},fd={number}"))
        options.append(("-device", f"vhost-user-fs-pci,chardev={tag},tag={tag}"))
    if machine.has_network:
        ipv6 = "on" if machine.has_ipv6 else "off"
        network = _NETWORK if machine.has_ipv6 else _NETWORK.rpartition(",")[0]
        options.append(("-netdev", f"user,id=network,ipv4=on,ipv6={ipv6},{network}"))
        options.append(("-device", "virtio-net-pci,netdev=network,romfile="))
    for index, number in enumerate((machine.own_disk, machine.modules, *machine.layers)):
        options += _disk_options(index, number, machine)
    flags = ["-nodefaults", "-no-user-config", "-no-reboot"]
    return ["qemu-system-x86_64", *flags, *(each for option in options for each in option)]


def _disk_options(index: int, descriptor: int, machine: Hardware) -> list[tuple[str, str]]:
    files = {index: descriptor}
    # The format is always given: QEMU would otherwise guess it from bytes that a guest can write.
    drive = f"driver=raw,node-name=disk{index}"
    if index:
        drive += (
            f",read-only=on,{_file_options('file', index, 'file' if index == 1 else 'host_device')}"
        )
    else:
        size_bytes = (machine.disk_bytes - len(GUEST_HEADER)) // 512 * 512
        drive += f",offset={len(GUEST_HEADER)},size={size_bytes},discard=unmap,"
        drive += (
            _file_options("file", 0) if machine.base < 0 else _overlay_options(machine.base_bytes)
        )
        if machine.base >= 0:
            files |= {_MAP_SET: machine.block_map, _BASE_SET: machine.base}
    slot, function = divmod(index, 8)
    pci_address = f"addr={_FIRST_DISK_SLOT + slot:x}.{function},multifunction=on"
    return [
        *(("-add-fd", f"fd={each},set={number}") for number, each in files.items()),
        ("-blockdev", drive),
        # With `stop`, the default for a full disk of the node, the VM would hang.
        ("-device", f"virtio-blk-pci,drive=disk{index},num-queues=1,werror=report,{pci_address}"),
    ]


def _file_options(role: str, number: int, driver: str = "file") -> str:
    """Return the options for the file in a set of descriptors."""
    # After each save, QEMU would drop the node's cache of the file, which others use too.
    options = f"driver={driver}", f"filename=/dev/fdset/{number}", "locking=off", "drop-cache=off"
    return ",".join(f"{role}.{each}" for each in options)


def _overlay_options(base_bytes: int) -> str:
    """Return the options for a disk that stores only changes (`data/disks/block_map.py`)."""
    return ",".join(
        (
            f"file.driver=qcow2,file.l2-cache-size={4 * MIB},file.l2-cache-entry-size=4096",
            _file_options("file.file", _MAP_SET),
            _file_options("file.data-file", 0),
            f"file.backing.driver=raw,file.backing.read-only=on,file.backing.size={base_bytes}",
            _file_options("file.backing.file", _BASE_SET, "host_device"),
        )
    )
