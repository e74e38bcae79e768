"""Network namespaces of sandboxes. Blocking.

A sandbox's only device besides loopback is a TUN device, which exists only in its namespace. The
relay (`relay/relay.c`) reads its packets and connects the sandbox to other machines. So the node's
own network has no device, address, route or rule for sandboxes.

Most functions run in a thread of `run_in_new_thread` that has entered the namespace.
"""

import contextlib
import fcntl
import os
import socket
import struct
import threading
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from typing import Final

from prism_agent.linux import user_namespace
from prism_agent.linux.libc import check, libc
from prism_agent.linux.mounts import unmount
from prism_agent.linux.network_namespace import enter_new_network_namespace
from prism_agent.linux.process import Process
from prism_agent.network import refusals, tools
from prism_agent.network.policy import CHECK_MARK

#: Name of the device in every sandbox.
DEVICE: Final = "eth0"
#: Addresses of every sandbox, and the port of its relay; `relay/` has the same values. The IPv4
#: address is from the benchmarking range (RFC 2544), and the IPv6 address is from a private range.
#: Both are visible only inside the sandbox.
ADDRESS: Final = IPv4Address("198.18.0.2")
ADDRESS6: Final = IPv6Address("fd50:7269:736d::2")
#: The port on which the relay listens at these addresses.
_RELAY_PORT: Final = 1
#: Connections that can wait until the relay accepts them.
_BACKLOG: Final = 512
#: Packets do not leave the node in this form, so they can be as large as IPv4 allows.
_MTU: Final = 65_535
_TUN: Final = Path("/dev/net/tun")
#: From <linux/if_tun.h>.
_TUNSETIFF: Final = 0x4004_54CA
_IFF_TUN: Final = 0x0001
_IFF_NO_PI: Final = 0x1000
_INTERFACE_REQUEST: Final = struct.Struct("16sH22x")
#: The level and number of IP_RECVERR and of IPV6_RECVERR.
_REPORT_ERRORS: Final = {
    socket.AF_INET: (socket.IPPROTO_IP, 11),
    socket.AF_INET6: (socket.IPPROTO_IPV6, 25),
}
#: From <linux/mount.h>.
_MS_BIND: Final = 4096
#: As in Docker's containers: programs without root may listen on port 80 and use ping.
_SETTINGS: Final = {
    "net/ipv4/ip_unprivileged_port_start": "0",
    "net/ipv6/conf/all/accept_ra": "0",
    "net/ipv6/conf/default/accept_ra": "0",
}
_PING_GROUPS: Final = "net/ipv4/ping_group_range"


def missing_device() -> str | None:
    """Return why this machine cannot create TUN devices; None if it can."""
    try:
        os.close(os.open(_TUN, os.O_RDWR | os.O_CLOEXEC))
    except PermissionError:
        return f"prism-agent may not open {_TUN}: as root, run 'chmod 666 {_TUN}'"
    except OSError as error:
        return f"cannot open {_TUN} ({error.strerror}): run 'modprobe tun'"
    return None


def has_ipv6() -> bool:
    """Return whether the node has an IPv6 address that other machines can reach."""
    try:
        lines = Path("/proc/net/if_inet6").read_bytes().splitlines()
    except OSError:
        return False
    # Address, index, prefix length, scope (00: global), flags, device.
    return any(line.split()[3] == b"00" for line in lines)


def create(path: Path) -> None:
    """Create a network namespace, and mount it on a path.

    Must run in a thread of `run_in_new_thread`. If this function fails, the namespace ends with the
    thread.
    """
    path.parent.mkdir(mode=0o700, exist_ok=True)
    path.touch(mode=0o600)
    enter_new_network_namespace()
    _mount(f"/proc/self/task/{threading.get_native_id()}/ns/net", path)


def _mount(source: str, path: Path) -> None:
    check(libc.mount(source.encode(), os.fsencode(path), None, _MS_BIND, None), f"bind {path}")


def mount_existing(path: Path, process: Process | None) -> None:
    """Mount the namespace of a sandbox's first process on a path, unless it is mounted there.

    The mount is missing if the sandbox has started without a network, or after the restart of an
    agent that has its own mount namespace.

    Raises:
        OSError: The process has ended, or it is in the node's own namespace.
    """
    if os.path.ismount(path):
        return
    if process is None:
        raise OSError(0, "the sandbox has ended")
    descriptor = process.open_network_namespace()
    try:
        # Loading a sandbox's firewall rules in the node's namespace would disconnect the node.
        if os.path.samestat(os.fstat(descriptor), Path("/proc/thread-self/ns/net").stat()):
            raise OSError(0, "the sandbox has no network namespace of its own")
        path.touch(mode=0o600)
        _mount(f"/proc/self/fd/{descriptor}", path)
    finally:
        os.close(descriptor)


def remove(path: Path) -> None:
    """Unmount a namespace, if it exists. The kernel removes it when its last process has ended."""
    if path.exists():
        unmount(path)
        path.unlink(missing_ok=True)


def restrict(rules: str) -> None:
    """Load the firewall rules of a sandbox without a relay, and enable its loopback device.

    Must run in a thread that has entered the sandbox's network namespace.

    Raises:
        OSError: The kernel refused a setting or a rule.
    """
    for name, value in (*_SETTINGS.items(), (_PING_GROUPS, _all_groups())):
        with contextlib.suppress(FileNotFoundError):  # a kernel without IPv6
            Path("/proc/sys", name).write_text(value, encoding="ascii")
    tools.nft(rules)
    tools.ip("link set dev lo up\n")


def configure(rules: str, with_ipv6: bool) -> list[int]:
    """Load the firewall rules, then create and enable the device.

    Must run in a thread that has entered the sandbox's network namespace.

    Returns:
        The file descriptors for the relay: the device, the socket of `refusals.listen`, and a
        listening socket and a result of `open_check` for each IP version. The caller must close
        them. Unless a relay has inherited them, closing them removes the device.

    Raises:
        OSError: A part cannot be created.
    """
    restrict(rules)
    with contextlib.ExitStack() as undo:
        reports = refusals.listen()
        undo.callback(os.close, reports)
        device = os.open(_TUN, os.O_RDWR | os.O_NONBLOCK | os.O_CLOEXEC)
        undo.callback(os.close, device)
        flags = _IFF_TUN | _IFF_NO_PI
        fcntl.ioctl(device, _TUNSETIFF, _INTERFACE_REQUEST.pack(DEVICE.encode(), flags))
        tools.ip(_device_commands(with_ipv6))
        descriptors = [device, reports]
        addresses: list[IPv4Address | IPv6Address] = [ADDRESS, ADDRESS6] if with_ipv6 else [ADDRESS]
        for address in addresses:
            listener = socket.create_server(
                (str(address), _RELAY_PORT),
                family=socket.AF_INET if address.version == 4 else socket.AF_INET6,
                backlog=_BACKLOG,
            )
            listener.setblocking(False)
            descriptors.append(listener.detach())
            undo.callback(os.close, descriptors[-1])
            descriptors.append(open_check(listener.family))
            undo.callback(os.close, descriptors[-1])
        undo.pop_all()
        return descriptors


def open_check(family: socket.AddressFamily) -> int:
    """Return a socket on which sending fails unless this namespace's firewall allows the packet."""
    with socket.socket(family, socket.SOCK_RAW | socket.SOCK_NONBLOCK, socket.IPPROTO_RAW) as raw:
        raw.setsockopt(socket.SOL_SOCKET, socket.SO_MARK, CHECK_MARK)
        # Otherwise the kernel reports success if it has no memory for the packet.
        raw.setsockopt(*_REPORT_ERRORS[family], 1)
        # This chooses the route, whatever address a packet has. Loopback has no queue to fill up.
        raw.connect(("127.0.0.1" if family == socket.AF_INET else "::1", 0))
        return raw.detach()


def divert(mark: int, address: IPv4Address) -> None:
    """Route marked packets to the sandbox's loopback device, and give that device an address.

    Without a second address, the C library resolves no names for some programs. Must run once, in a
    thread that has entered the sandbox's network namespace.
    """
    commands = f"rule add fwmark {mark} lookup 1\nroute add local default dev lo table 1\n"
    tools.ip(f"{commands}addr add {address}/8 dev lo\n")
    if has_ipv6():
        tools.ip(commands, "-6")


def _all_groups() -> str:
    """Return the range of the group ids of all sandboxes, as this process sees them."""
    if user_namespace.is_inside():
        return f"{user_namespace.FIRST_ID} {user_namespace.IDS}"
    return "0 2147483647"


def _device_commands(with_ipv6: bool) -> str:
    lines = [
        f"link set dev {DEVICE} addrgenmode none" if with_ipv6 else "",
        f"addr add {ADDRESS}/32 dev {DEVICE}",
        f"link set dev {DEVICE} mtu {_MTU} up",
        f"route add default dev {DEVICE} src {ADDRESS}",
    ]
    if with_ipv6:
        lines += [
            f"addr add {ADDRESS6}/128 dev {DEVICE} nodad",
            f"route add ::/0 dev {DEVICE} src {ADDRESS6}",
        ]
    return "\n".join(lines) + "\n"
