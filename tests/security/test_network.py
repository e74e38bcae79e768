"""Attacks from a sandbox with a network: it reaches only what its policy allows."""

import os
import time

import psutil
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from tests.integration.agent.control_plane import FakeControlPlane
from tests.integration.agent.internet import (
    METADATA,
    NAMED,
    PRIVATE,
    PUBLIC,
    UDP,
    FakeInternet,
    InternetAgent,
    egress,
    rule,
    start_sandbox,
)
from tests.security.attacks import TRY


@pytest.fixture
def agent(internet_agent: InternetAgent) -> InternetAgent:
    return internet_agent


_UDP = "u = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); u.settimeout(1)"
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
    "ping": "s = socket.socket(socket.AF_INET, socket.SOCK_DGRAM, 1); s.settimeout(1); "
    f"s.connect(('{PUBLIC}', 0)); s.send(bytes([8, 0, 0, 0, 0, 0, 0, 1])); s.recv(99)",
    "ipv6": "socket.create_connection(('2001:db8::1', 80), 2)",
    "link_local_ipv6": "s = socket.socket(socket.AF_INET6); s.settimeout(2); "
    "s.connect(('fe80::1', 80, 0, socket.if_nametoindex('eth0')))",
    "mapped": f"socket.create_connection(('::ffff:{PRIVATE}', 80), 2)",
    "broadcast": f"{_UDP}; u.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1); "
    "u.sendto(b'x', ('255.255.255.255', 80)); u.recv(9)",
    "multicast": f"{_UDP}; u.sendto(b'x', ('224.0.0.251', 5353)); u.recv(9)",
    "another_server": f"{_UDP}; u.sendto(b'x', ('{PUBLIC}', 53)); u.recv(9)",
}
#: Functions that query the sandbox's DNS resolver. `summary` returns the response code and the
#: number of answers.
_ASK = """
import socket, struct, sys
def question(labels, kind):
    name = b"".join(bytes([len(each)]) + each for each in labels) + b"\\0"
    return struct.pack(">6H", 7, 0x100, 1, 0, 0, 0) + name + struct.pack(">2H", kind, 1)
def ask(data, wait_s=20):
    one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
    one.settimeout(wait_s)
    one.sendto(data, ("127.0.0.53", 53))
    return one.recv(4096)
def summary(answer):
    flags, _, answers = struct.unpack(">3H", answer[2:8])
    return flags & 15, answers
"""


async def test_every_network_attack_is_denied(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [pb.EgressName(name="good.example.org")]
    sandbox = await start_sandbox(
        control_plane, "sb-1", egress(rule(NAMED, 80, protocol=UDP), names=names)
    )
    denied = "denied = lambda e: isinstance(e, (OSError, AssertionError))\n"
    program = TRY.partition("try:")[0] + denied
    for name, body in ATTACKS.items():
        program += (
            f"try:\n    {body}\nexcept Exception as e:\n    if not denied(e): print({name!r}, e)\n"
            f"else:\n    print({name!r})\n"
        )
    result = await agent.python(sandbox, program)
    assert (result.code, result.stdout) == (0, b""), result.stderr
    # Allowed traffic still works, and loopback has IPv6.
    body = (
        f"{_UDP}; u.sendto(b'x', ('{NAMED}', 80)); u.recv(9); "
        "socket.create_server(('::1', 8080), family=socket.AF_INET6)"
    )
    assert (await agent.python(sandbox, TRY.format(body=body))).stdout == b"GOT IT\n"
    # The host's sockets and devices are not visible.
    result = await agent.run(
        sandbox, ["cat", "/proc/net/tcp", "/proc/net/unix", "/proc/net/dev", "/proc/net/route"]
    )
    text = result.stdout.decode()
    assert "uplink" not in text
    assert "@" not in text
    assert text.count("eth0") >= 2
    own = {os.readlink(f"/proc/{pid}/ns/net") for pid in agent.supervised(sandbox)}
    assert len(own) == 1
    assert own != {os.readlink(f"/proc/{agent.pid}/ns/net")}


async def test_resolver_forwards_only_allowed_queries_and_survives_garbage(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [pb.EgressName(name="good.example.org"), pb.EgressName(name="*.example.net")]
    sandbox = await start_sandbox(control_plane, "sb-1", egress(names=names))
    program = _ASK + (
        "good = [b'good', b'example', b'org']\n"
        "print(summary(ask(question(good, 1))), summary(ask(question(good, 1))))\n"
        "for kind in (16, 28, 65, 12, 255): print(summary(ask(question(good, kind))), end=' ')\n"
        "print()\n"
        "for labels in ([b'secret'] + good, [b'evil.example', b'net'], "
        "[b'x\\0', b'example', b'net'], [b'net'], []):\n"
        "    print(summary(ask(question(labels, 1))), end=' ')\n"
        "print()\n"
        "import os, random\n"
        "random.seed(7)\n"
        "whole = question(good, 1)\n"
        "for _ in range(60):\n"
        "    data = bytearray(whole + os.urandom(random.randrange(40)))\n"
        "    for _ in range(random.randrange(6)):\n"
        "        data[random.randrange(len(data))] ^= 1 << random.randrange(8)\n"
        "    one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n"
        "    one.sendto(bytes(data[:random.randrange(len(data) + 1)]), ('127.0.0.53', 53))\n"
        "print(summary(ask(question(good, 1), 10)))\n"
    )
    result = await agent.python(sandbox, program)
    assert result.stdout.decode().splitlines() == [
        "(0, 1) (0, 1)",
        "(0, 0) (0, 0) (0, 0) (0, 0) (0, 0) ",
        "(5, 0) (5, 0) (5, 0) (5, 0) (5, 0) ",
        "(0, 1)",
    ], result.stderr.decode()
    # The second query was answered from the cache, and no other name was forwarded.
    assert internet.dns_queries()[0] == "good.example.org."
    assert set(internet.dns_queries()) == {"good.example.org."}


async def test_floods_of_queries_and_connections_are_limited(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    names = [pb.EgressName(name="*")]
    sandbox = await start_sandbox(control_plane, "sb-1", egress(names=names))
    program = _ASK + (
        "one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n"
        "for i in range(20000):\n"
        "    one.sendto(question([b'x%d' % i, b'example', b'org'], 1), ('127.0.0.53', 53))\n"
        "print('sent')\n"
    )
    process = psutil.Process(agent.pid)
    before = process.memory_info().rss
    began_s = time.monotonic()
    assert (await agent.python(sandbox, program)).stdout == b"sent\n"
    other = await start_sandbox(control_plane, "sb-2", egress(names=names))
    answer = await agent.python(
        other, _ASK + "print(summary(ask(question([b'good', b'example', b'org'], 1), 10)))"
    )
    assert answer.stdout == b"(0, 1)\n"
    assert len(internet.dns_queries()) < 250 + 20 * (time.monotonic() - began_s)
    assert process.memory_info().rss - before < 64 * 1024 * 1024
    # The number of open connections is limited too.
    sandbox = await start_sandbox(control_plane, "sb-3", egress(rule(NAMED, protocol=UDP)))
    program = (
        "import socket\n"
        "for port in range(20000, 24000):\n"
        "    one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM); one.bind(('', port))\n"
        f"    one.sendto(b'x', ('{NAMED}', 9))\n"
        "    one.close()\n"
    )
    result = await agent.python(sandbox, program)
    assert result.code == 0, result.stderr
    count = max(len(os.listdir(f"/proc/{relay}/fd")) for relay in internet.relays())
    assert 500 < count < 600


async def test_resolver_flood_costs_the_agent_little_cpu(
    control_plane: FakeControlPlane, agent: InternetAgent, internet: FakeInternet
) -> None:
    sandbox = await start_sandbox(control_plane, "sb-1", egress(names=[pb.EgressName(name="*")]))
    program = (
        "import socket, time\n"
        "ends, sent = time.monotonic() + 2, 0\n"
        "one = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)\n"
        "while time.monotonic() < ends or sent < 50000:\n"
        "    one.sendto(b'x', ('127.0.0.53', 53)); sent += 1\n"
    )
    process = psutil.Process(agent.pid)
    before, began_s = process.cpu_times(), time.monotonic()
    result = await agent.python(sandbox, program)
    after = process.cpu_times()
    assert result.code == 0, result.stderr
    # The agent's usual work takes up to 5 % of a CPU. If it handled each datagram, at 15 µs, the
    # flood would cost it almost a second more.
    lived = 0.05 * (time.monotonic() - began_s)
    assert after.user + after.system - before.user - before.system < 0.4 + lived
