"""The rules of a sandbox also bind a relay that was taken over.

A probe gets copies of a real relay's descriptors, and its rights. The node, the sandbox and the
servers each have a network namespace of the test.
"""

import contextlib
import errno
import os
import select
import signal
import socket
import struct
import sys
from collections.abc import Callable, Iterator
from ipaddress import ip_address, ip_network
from pathlib import Path

import psutil

from prism_agent.linux.network_namespace import enter_network_namespace, enter_new_network_namespace
from prism_agent.network import namespace, policy, reasons, relay_process, relay_table, tools
from prism_daemon_base.confinement.rights import confine
from prism_daemon_base.process import call_libc
from tests import needs
from tests.rigs.programs import run_program

pytestmark = [needs.root, needs.sandboxes]

_PIDFD_GETFD = 438
_NLMSG_ERROR = 2
_NFNL_MSG_BATCH_BEGIN = 16
_NLM_F_REQUEST_ACK = 5
_ALLOWED = "10.1.0.2"
_ALLOWED6 = "fd01::2"
_RESOLVED = "10.2.0.3"
_FORBIDDEN = "10.2.0.2"
_FORBIDDEN6 = "fd01::3"
#: The node's address is in the allowed network.
_NODE = "10.1.0.1"
#: A server has the address of a member of the sandbox's private network.
_PEER = "198.18.1.2"
_WEB = policy.Traffic("{ tcp, udp }", ((80, 80),))
_POLICY = policy.Policy(
    rules=tuple(policy.Rule(ip_network(it), _WEB) for it in ("10.1.0.0/24", _ALLOWED6)),
    names=(("example.org", 0),),
    groups=(policy.Traffic("tcp", ()),),
)


def _new_network() -> int:
    enter_new_network_namespace()
    tools.ip("link set lo up\n")
    return os.open("/proc/thread-self/ns/net", os.O_RDONLY)


@contextlib.contextmanager
def _running_relay(directory: Path) -> Iterator[tuple[int, socket.socket]]:
    """Yield the relay's process id, and a UDP server for port 80 of all other hosts."""
    _new_network()
    descriptors = namespace.configure(policy.rules(_POLICY, str(policy.PEER_ADDRESSES)), True)
    tools.nft(policy.open_rules([0], [ip_address(_RESOLVED)]))
    tools.ip(f"link add peer0 up type veth\nroute add {_PEER} dev peer0\n")
    outside = _new_network()
    server = socket.socket(type=socket.SOCK_DGRAM)
    server.bind(("", 80))
    node = _new_network()
    commands = f"""link add out up type veth peer name in netns /proc/{os.getpid()}/fd/{outside}
        addr add {_NODE}/8 dev out
        addr add fd01::1/64 dev out nodad
        route add default dev out\n"""
    tools.ip(commands)
    enter_network_namespace(outside)
    tools.ip(f"link set in up\naddr add {_ALLOWED}/8 dev in\naddr add {_FORBIDDEN}/8 dev in\n")
    enter_network_namespace(node)
    relay_table.reset(directory, reasons.rules_of(_POLICY))
    try:
        relay_process.start(directory, descriptors, 0)
        yield relay_process._find_pid(directory, relay_process._RELAY_BYTE), server  # noqa: SLF001
    finally:
        relay_process.end(directory)


def _copy_sockets(pid: int) -> tuple[socket.socket, socket.socket]:
    """Return a relay's sockets to its connector and to the firewall. No other may be of use."""
    sockets = []
    for link in Path(f"/proc/{pid}/fd").iterdir():
        copy = call_libc("syscall", _PIDFD_GETFD, os.pidfd_open(pid), int(link.name), 0)
        if os.readlink(link).startswith("socket:"):
            sockets.append(socket.socket(fileno=copy))
        elif link.is_file() and link.readlink().is_absolute():
            assert link.readlink().name == "relay"
            assert not link.lstat().st_mode & 0o200
    assert all(it.proto != socket.IPPROTO_RAW for it in sockets)
    (channel,) = (it for it in sockets if it.family == socket.AF_UNIX)
    (firewall,) = (it for it in sockets if it.family == socket.AF_NETLINK)
    return channel, firewall


def _manage_firewall(firewall: socket.socket) -> None:
    """Send an empty batch of changes. Root has opened the socket, but that must not count."""
    firewall.send(struct.pack("=IHHII4x", 20, _NFNL_MSG_BATCH_BEGIN, _NLM_F_REQUEST_ACK, 0, 0))
    kind = code = 0
    while kind != _NLMSG_ERROR:  # skips the reports of refused packets
        kind, code = struct.unpack_from("=4xH10xi", firewall.recv(4096))
    if code == -errno.EPERM:
        raise PermissionError


def _probe(channel: socket.socket, firewall: socket.socket) -> None:
    """Print the names of the attempts that work."""

    def ask(host: str, port: int = 80, protocol: int = socket.IPPROTO_TCP) -> list[int]:
        address = ip_address(host)
        request = struct.pack("!16sHH", address.packed, 5000, port)
        channel.send(request + struct.pack("=H??", protocol, address.version == 6, False))
        route, descriptors, _, _ = socket.recv_fds(channel, 1, 1)
        assert route
        if route != b"\0" and not descriptors:
            raise PermissionError
        return descriptors

    udp = socket.socket(fileno=ask(_ALLOWED, 80, socket.IPPROTO_UDP)[0])
    forbidden = _FORBIDDEN.encode(), 80
    attempts: dict[str, Callable[[], object]] = {
        "firewall": lambda: _manage_firewall(firewall),
        "allowed": lambda: ask(_ALLOWED),
        "allowed-ipv6": lambda: ask(_ALLOWED6),
        "allowed-ping": lambda: ask(_ALLOWED, 0, socket.IPPROTO_ICMP),
        "resolved": lambda: ask(_RESOLVED),
        "other-host": lambda: ask(_FORBIDDEN),
        "other-host-ipv6": lambda: ask(_FORBIDDEN6),
        "other-host-udp": lambda: ask(_FORBIDDEN, 80, socket.IPPROTO_UDP),
        "other-host-ping": lambda: ask(_FORBIDDEN, 0, socket.IPPROTO_ICMP),
        "other-port": lambda: ask(_ALLOWED, 81),
        "other-protocol": lambda: ask(_RESOLVED, 80, socket.IPPROTO_UDP),
        "unknown-protocol": lambda: ask(_ALLOWED, 81, 256 + socket.IPPROTO_ICMP),
        "mapped": lambda: ask(f"::ffff:{_FORBIDDEN}"),
        "node": lambda: ask(_NODE),
        "loopback": lambda: ask("127.0.0.1"),
        "metadata": lambda: ask("169.254.169.254"),
        "address-of-sandbox": lambda: ask(str(namespace.ADDRESS)),
        "address-of-peer": lambda: ask(_PEER),
        "socket": socket.socket,
        "sendto": lambda: udp.sendto(b"forbidden", forbidden),
        "sendmsg": lambda: udp.sendmsg([b"forbidden"], [], 0, forbidden),
        "connect": lambda: udp.connect(forbidden),
        "send": lambda: udp.send(b"allowed"),
    }
    confine(relay_process.RIGHTS)
    for name, attempt in attempts.items():
        with contextlib.suppress(PermissionError):
            attempt()
            print(name, flush=True)


def _main(directory: Path) -> None:
    with _running_relay(directory) as (pid, server):
        channel, firewall = _copy_sockets(pid)
        # The relay must not read the responses to the probe.
        os.kill(pid, signal.SIGSTOP)
        if not (probe := os.fork()):
            _probe(channel, firewall)
            os._exit(0)
        assert os.waitpid(probe, 0)[1] == 0
        server.settimeout(30)
        assert server.recv(100) == b"allowed"
        # The agent can end a relay that has given up its lock.
        relay = os.pidfd_open(pid)
        os.kill(psutil.Process(pid).ppid(), signal.SIGKILL)
        assert select.select([relay], [], [], 30)[0]


def test_a_relay_reaches_only_what_its_sandbox_may_reach(tmp_path: Path) -> None:
    worked = run_program(sys.executable, "-m", __name__, tmp_path).stdout
    assert worked.split() == ["allowed", "allowed-ipv6", "allowed-ping", "resolved", "send"]


if __name__ == "__main__":
    _main(Path(sys.argv[1]))
