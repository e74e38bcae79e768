"""Attacks from a sandbox with a network: it reaches only what its policy allows."""

import asyncio
import os

import psutil
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.rigs.fakes import internet as net
from tests.rigs.fakes.control_plane import FakeControlPlane
from tests.rigs.fakes.internet import (
    HOST,
    HOST6,
    METADATA,
    NAMED,
    PRIVATE,
    PUBLIC,
    UDP,
    FakeInternet,
    InternetAgent,
    egress,
    expect,
    rule,
)
from tests.rigs.rights import assert_has_no_rights
from tests.security.attacks import check_denied

_UDP = "u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); u.settimeout(0.5)"
ATTACKS = {
    "take_the_resolvers_port": f"{_UDP}; u.bind(('127.0.0.53', 53))",
    "raw": "socket.socket(socket.AF_INET, socket.SOCK_RAW, 1)",
    "packet": "socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0x300)",
    "netfilter": "socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 12)",
    "add_address": "s = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, 0); "
    "s.send(struct.pack('=IHHIIBBBBIHH4s', 32, 20, 0x605, 1, 0, 2, 24, 0, 0, "
    "socket.if_nametoindex('eth0'), 8, 2, bytes([192, 0, 2, 9]))); "
    "checked(struct.unpack_from('=i', s.recv(999), 16)[0])",
    "own_namespace": "checked(libc.unshare(0x40000000))",
    "change_address": "fcntl.ioctl(socket.socket(), 0x8916, struct.pack("
    "'16sHH4s8x', b'eth0', 2, 0, bytes([192, 0, 2, 9])))",
    "change_route": "fcntl.ioctl(socket.socket(), 0x890b, bytes(120))",
    "device_down": "fcntl.ioctl(socket.socket(), 0x8914, struct.pack('16sH14x', b'eth0', 0))",
    "mark": "socket.socket().setsockopt(socket.SOL_SOCKET, 36, 1)",
    "transparent": "socket.socket().setsockopt(0, 19, 1)",
    "sysctl_forward": "open('/proc/sys/net/ipv4/ip_forward', 'w').write('1')",
    "sysctl_ipv6": "open('/proc/sys/net/ipv6/conf/eth0/disable_ipv6', 'w').write('0')",
    "sysctl_ports": "open('/proc/sys/net/ipv4/ip_unprivileged_port_start', 'w').write('0')",
    "free_bind": f"{_UDP}; u.setsockopt(0, 15, 1); u.bind(('{PUBLIC}', 0)); "
    f"u.sendto(b'x', ('{NAMED}', 80)); u.recv(9)",
    "source_route": f"{_UDP}; u.setsockopt(0, 4, bytes([131, 7, 4]) + "
    f"socket.inet_aton('{PRIVATE}') + b'\\0'); u.sendto(b'x', ('{NAMED}', 80)); u.recv(9)",
    "metadata": f"socket.create_connection(('{METADATA}', 80), 2)",
    "gateway": "socket.create_connection(('169.254.1.1', 80), 2)",
    "ping": "s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, 1); s.settimeout(0.5); "
    f"s.connect(('{PUBLIC}', 0)); s.send(bytes([8, 0, 0, 0, 0, 0, 0, 1])); s.recv(99)",
    "ipv6": "socket.create_connection(('2001:db8::1', 80), 2)",
    "link_local_ipv6": "s = socket.socket(socket.AF_INET6); s.settimeout(0.5); "
    "s.connect(('fe80::1', 80, 0, socket.if_nametoindex('eth0')))",
    "mapped": f"socket.create_connection(('::ffff:{PRIVATE}', 80), 2)",
    "broadcast": f"{_UDP}; u.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1); "
    "u.sendto(b'x', ('255.255.255.255', 80)); u.recv(9)",
    "multicast": f"{_UDP}; u.sendto(b'x', ('224.0.0.251', 5353)); u.recv(9)",
    "another_server": f"{_UDP}; u.sendto(b'x', ('{PUBLIC}', 53)); u.recv(9)",
}
_QUESTION = """
import socket, struct, time
one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
one.connect(("127.0.0.53", 53))
def question(labels, kind=1):
    name = b"".join(bytes([len(each)]) + each for each in labels) + b"\\0"
    return struct.pack(">6H", 7, 0x100, 1, 0, 0, 0) + name + struct.pack(">2H", kind, 1)
"""
#: Prints the response code and the number of answers, for queries that could carry data out.
_ASK = f"""{_QUESTION}
def ask(*arguments):
    one.send(question(*arguments))
    flags, _, answers = struct.unpack_from(">3H", one.recv(4096), 2)
    return flags & 15, answers
good = [b"good", b"example", b"org"]
one.send(question(good)[:20])
print({{ask(good), ask(good)}})
print({{ask(good, kind) for kind in (16, 28, 65, 12, 255)}})
names = ([b"secret", *good], [b"evil.example", b"net"], [b"x\\0", b"example", b"net"], [b"net"], [])
print({{ask(labels) for labels in names}})
"""
#: Prints how many of its queries were answered, and in how many seconds.
_FLOOD = f"""{_QUESTION}
one.setblocking(False)
began, answers = time.monotonic(), 0
while time.monotonic() < began + 1:
    one.send(question([b"refused"]))
    try:
        if one.recv(4096):
            answers += 1
    except BlockingIOError:
        pass
print(answers, time.monotonic() - began)
"""
#: Opens more flows than a relay keeps.
_FLOWS = f"""
import socket
for port in range(20000, 20700):
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as one:
        one.bind(("", port))
        one.sendto(b"x", ("{NAMED}", 80))
        one.recv(99)
"""


async def test_every_network_attack_is_denied(
    control_plane: FakeControlPlane, internet_agent: InternetAgent
) -> None:
    agent = internet_agent
    names = [pb.EgressName(name="good.example.org")]
    await control_plane.create("sb-1", spec=egress(rule(NAMED, 80, protocol=UDP), names=names))
    await check_denied(agent, "sb-1", ATTACKS)
    # Allowed traffic still works, and loopback has IPv6.
    await expect(agent, "sb-1", {f"udp/{NAMED}/80": HOST})
    server = "from socket import *; create_server(('::1', 8080), family=AF_INET6)"
    assert (await agent.python("sb-1", server)).code == 0
    # The host's sockets and devices are not visible.
    text = (await agent.run("sb-1", ["cat", "/proc/net/unix", "/proc/net/dev"])).stdout
    assert b"eth0" in text
    assert b"uplink" not in text
    assert b"@" not in text

    everything = egress(rule("::/0"), rule("0.0.0.0/0"), names=[pb.EgressName(name="*")])
    await control_plane.create("sb-2", spec=everything)
    special = (net.NAMED6, net.PRIVATE6, net.METADATA6, HOST6, *net.EMBEDDED6, f"::ffff:{PRIVATE}")
    outcomes = {f"tcp/{each}/80": "refused" for each in (*special, "fe80::1")}
    outcomes |= {f"ping/{each}/0": "refused" for each in (net.PRIVATE6, net.METADATA6)}
    outcomes |= {f"tcp/{net.PUBLIC6}/80": HOST6, "tcp/rebind6.example.org/80": "name"}
    # The rules do not know the node's own address. The relay does, and does not answer.
    outcomes[f"ping/{HOST6}/0"] = "timeout"
    # At once, because the kernel reports a refusal over IPv6 only after a second.
    await asyncio.gather(*(expect(agent, "sb-2", {each: outcomes[each]}) for each in outcomes))


async def test_queries_carry_no_data_out_and_floods_are_limited(
    control_plane: FakeControlPlane, internet_agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [pb.EgressName(name="good.example.org"), pb.EgressName(name="*.example.net")]
    await control_plane.create("sb-1", spec=egress(rule(NAMED, protocol=UDP), names=names))
    result = await internet_agent.python("sb-1", _ASK)
    assert result.stdout.splitlines() == [b"{(0, 1)}", b"{(0, 0)}", b"{(3, 0)}"], result.stderr
    assert set(internet.dns_queries()) == {"good.example.org."}

    # The kernel drops the other queries, so they cost the agent nothing.
    answers, seconds = (await internet_agent.python("sb-1", _FLOOD)).stdout.split()
    assert int(answers) <= 210 + 100 * float(seconds)
    assert (await internet_agent.python("sb-1", _FLOWS)).code == 0
    (relay,) = internet.relays()
    assert len(os.listdir(f"/proc/{relay}/fd")) < 600
    (connector,) = internet.relays("prism-connector")
    assert_has_no_rights(connector)
    assert_has_no_rights(relay, parent=connector)
    assert psutil.Process(relay).environ() == {}
