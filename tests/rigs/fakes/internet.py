"""A fake internet for tests of network policies, made of two network namespaces.

The agent runs in the namespace `prism-test-…-host`, with the addresses 192.0.2.1 and
2606:4700:10::1. Its default routes lead to the namespace `prism-test-…-internet`, which listens on
public (9.9.9.9, 8.8.4.4), documentation (203.0.113.5), private (10.9.0.1) and metadata addresses
(169.254.169.254), and on similar ones of IPv6. A policy must name the documentation address: "all
public addresses" does not include it.
"""

import asyncio
import contextlib
import os
import re
import socket
import sys
from pathlib import Path

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.linux.network_namespace import open_socket
from prism_agent.paths import RELAY
from prism_contract.rpc.channels import open_channel
from tests.rigs import forks
from tests.rigs.agent.process import AgentProcess
from tests.rigs.programs import run_program
from tests.rigs.waiting import wait_for

TCP = pb.TRANSPORT_PROTOCOL_TCP
UDP = pb.TRANSPORT_PROTOCOL_UDP
PUBLIC = "9.9.9.9"
OTHER = "8.8.4.4"
NAMED = "203.0.113.5"
#: The address of api.example.org, at which tests can start a server.
API = "1.0.0.1"
PRIVATE = "10.9.0.1"
METADATA = "169.254.169.254"
HOST = "192.0.2.1"
PUBLIC6 = "2606:4700:4700::1111"
NAMED6 = "2001:db8::5"
PRIVATE6 = "fd00:9::1"
METADATA6 = "fd00:ec2::254"
HOST6 = "2606:4700:10::1"
#: Contain the private address 10.9.0.1: NAT64, 6to4 and Teredo.
EMBEDDED6 = ("64:ff9b::a09:1", "2002:a09:1::1", "2001:0:a09:1::1")
_WORLD_ADDRESSES = (PUBLIC, OTHER, NAMED, PRIVATE, METADATA)
_WORLD_ADDRESSES6 = (PUBLIC6, NAMED6, PRIVATE6, METADATA6, *EMBEDDED6)
#: Answers TCP on port 80, and on port 443 of its own addresses, and UDP on port 80, with the
#: address of the client; answers DNS queries on port 53, and prints their names.
_SERVER = """
import selectors, socket, sys
import dns.message, dns.rrset, dns.flags
names = {"good.example.org.": ["9.9.9.9"], "six.example.org.": ["2606:4700:4700::1111"],
    "both.example.org.": ["9.9.9.9", "2606:4700:4700::1111"],
    "rebind6.example.org.": ["fd00:9::1", "fd00:ec2::254", "64:ff9b::a09:1"],
    "bad.example.org.": ["9.9.9.9"], "rebind.example.org.": ["10.9.0.1"],
    "metadata.example.org.": ["169.254.169.254"],
    "mixed.example.org.": ["10.9.0.1", "9.9.9.9"], "other.example.net.": ["8.8.4.4"],
    "host.example.org.": ["192.0.2.1"], "db.internal.": ["10.9.0.1"],
    "api.example.org.": ["1.0.0.1"]}
selector = selectors.DefaultSelector()
one = socket.create_server(("::", 80), family=socket.AF_INET6, dualstack_ipv6=True, backlog=64)
selector.register(one, 1, "tcp")
for address in sys.argv[1:]:
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    selector.register(socket.create_server((address, 443), family=family, backlog=64), 1, "tcp")
    for port, kind in ((80, "udp"), (53, "dns")):
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        one = socket.socket(family, socket.SOCK_DGRAM)
        one.bind((address, port))
        selector.register(one, 1, kind)
print("up", flush=True)
while True:
    for key, _ in selector.select():
        if key.data == "tcp":
            connection, peer = key.fileobj.accept()
            with connection:
                connection.settimeout(5)
                try:
                    connection.sendall(peer[0].removeprefix("::ffff:").encode())
                except OSError:
                    pass
            continue
        data, peer = key.fileobj.recvfrom(4096)
        if key.data == "udp":
            key.fileobj.sendto(peer[0].encode(), peer)
            continue
        question = dns.message.from_wire(data)
        answer = dns.message.make_response(question)
        name = question.question[0].name
        print("asked", name, flush=True)
        if name.to_text() in names:
            kind = question.question[0].rdtype
            found = [a for a in names[name.to_text()] if (":" in a) == (kind == 28)]
            if found:
                answer.answer.append(dns.rrset.from_text_list(name, 30, "IN", kind, found))
        else:
            answer.set_rcode(3)
        key.fileobj.sendto(answer.to_wire(), peer)
"""


class FakeInternet:
    """The two network namespaces and the servers in them."""

    def __init__(self) -> None:
        self.host_netns = f"prism-test-{os.getpid()}-host"
        self.internet_netns = f"prism-test-{os.getpid()}-internet"
        self._stack = contextlib.AsyncExitStack()
        self.host_netns_fd = -1
        self._dns_log = Path()

    async def start(self, directory: Path, *, with_servers: bool = True) -> None:
        for name in (self.host_netns, self.internet_netns):
            run_program("ip", "netns", "add", name)
        run_program(
            "ip",
            "-netns",
            self.host_netns,
            "-batch",
            "-",
            text=(
                "link set lo up\n"
                f"link add name uplink type veth peer name downlink netns {self.internet_netns}\n"
                f"addr add {HOST}/24 dev uplink\nlink set dev uplink up\n"
                "route add default via 192.0.2.2\n"
                f"addr add {HOST6}/64 dev uplink nodad\nroute add default via 2606:4700:10::2\n"
            ),
        )
        run_program(
            "ip",
            "-netns",
            self.internet_netns,
            "-batch",
            "-",
            text=(
                "link set lo up\naddr add 192.0.2.2/24 dev downlink\nlink set dev downlink up\n"
                "addr add 2606:4700:10::2/64 dev downlink nodad\n"
                + "".join(f"addr add {address}/32 dev lo\n" for address in (*_WORLD_ADDRESSES, API))
                + "".join(f"addr add {address}/128 dev lo nodad\n" for address in _WORLD_ADDRESSES6)
            ),
        )
        self._dns_log = directory / "world.log"
        if with_servers:
            self._spawn(self.internet_netns, self._dns_log, *_WORLD_ADDRESSES, *_WORLD_ADDRESSES6)
            # The host listens too, so that a test notices a sandbox that reaches it.
            self._spawn(self.host_netns, directory / "host.log", HOST, HOST6)
        self.host_netns_fd = os.open(f"/run/netns/{self.host_netns}", os.O_RDONLY | os.O_CLOEXEC)

    def _spawn(self, namespace: str, log: Path, *addresses: str) -> None:
        arguments = ["-c", _SERVER, *addresses]
        network = f"/run/netns/{namespace}"
        with log.open("wb") as output:
            process = forks.start("internet", arguments, os.environ, output, network=network)
        self._stack.callback(process.wait)
        self._stack.callback(process.kill)
        wait_for("the servers", lambda: "up" in log.read_text() or process.poll() is not None)
        assert process.poll() is None, log.read_text()

    def dns_queries(self) -> list[str]:
        """Return the names that were queried, in order."""
        return re.findall(r"asked (\S+)\n", self._dns_log.read_text())

    async def bridge(self, into: bool, address: str) -> str:
        """Forward connections between the test's namespace and that of the fake host.

        Args:
            into: True: from the test to a listener on the fake host; False: the other direction.
            address: The loopback address of the listener.

        Returns:
            The loopback address that accepts the connections, on the other side.
        """
        here = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
        there = await open_socket(self.host_netns_fd, socket.AF_INET)
        listener = here if into else there
        (there if into else here).close()
        listener.setblocking(False)
        listener.bind(("127.0.0.1", 0))
        listener.listen(64)
        port = int(address.rpartition(":")[2])
        group = await self._stack.enter_async_context(asyncio.TaskGroup())

        async def carry(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            if into:
                connection = await open_socket(self.host_netns_fd, socket.AF_INET)
            else:
                connection = socket.socket(socket.AF_INET, socket.SOCK_STREAM)
                connection.setblocking(False)
            try:
                await asyncio.get_running_loop().sock_connect(connection, ("127.0.0.1", port))
            except OSError:
                connection.close()
                writer.transport.abort()
                return
            far_reader, far_writer = await asyncio.open_connection(sock=connection)
            try:
                async with asyncio.TaskGroup() as both:
                    both.create_task(_copy(reader, far_writer))
                    both.create_task(_copy(far_reader, writer))
            finally:
                writer.transport.abort()
                far_writer.transport.abort()

        tasks: set[asyncio.Task[None]] = set()

        def take(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
            task = group.create_task(carry(reader, writer))
            tasks.add(task)
            task.add_done_callback(tasks.discard)

        server = await asyncio.start_server(take, sock=listener)

        def stop() -> None:
            server.close()
            for task in tasks:
                task.cancel()

        self._stack.callback(stop)
        return f"127.0.0.1:{listener.getsockname()[1]}"

    async def stop(self) -> None:
        await self._stack.aclose()
        if self.host_netns_fd >= 0:
            os.close(self.host_netns_fd)
        for name in (self.host_netns, self.internet_netns):
            if os.path.exists(f"/run/netns/{name}"):  # noqa: ASYNC240  # of the kernel's
                run_program("ip", "netns", "delete", name)

    # ── state of the fake host ──

    def relays(self, name: str = RELAY.name) -> list[int]:
        """Return the process ids of the relays, or of their connectors, on the fake host."""
        own = os.fstat(self.host_netns_fd).st_ino
        found = []
        for process in Path("/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                if (process / "comm").read_bytes().strip() != name.encode():
                    continue
                if (process / "ns/net").stat().st_ino == own:
                    found.append(int(process.name))
        return found

    def on_host(self, *arguments: str, text: str = "") -> str:
        """Run a command in the network of the fake host; return its standard output."""
        return run_program("ip", "netns", "exec", self.host_netns, *arguments, text=text).stdout


async def _copy(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    with contextlib.suppress(OSError):
        while data := await reader.read(65536):
            writer.write(data)
            await writer.drain()
        writer.write_eof()


class InternetAgent(AgentProcess):
    """An agent that runs in the namespace of the fake host."""

    def __init__(
        self,
        internet: FakeInternet,
        data_dir: Path,
        control: str,
        *flags: str,
        prefix: tuple[str, ...] = (),
        python: tuple[str, ...] = (sys.executable,),
    ) -> None:
        super().__init__(data_dir, control, *flags, prefix=prefix, python=python)
        self.network = f"/run/netns/{internet.host_netns}"
        self._internet = internet

    async def serving(self) -> None:
        address = await self._read_address(self._log_offset)
        self.address = await self._internet.bridge(True, address)
        if self._channel is not None:
            await self._channel.close()
        self._channel = open_channel(self.address)


# ── network policies ──


def egress(*rules: pb.EgressRule, names: list[pb.EgressName] | None = None) -> pb.SandboxSpec:
    """Return a spec whose network allows these addresses and DNS names."""
    network = pb.Network(mode=pb.NETWORK_MODE_EGRESS, allow=rules, allow_dns=names or [])
    return pb.SandboxSpec(network=network)


def rule(cidr: str, *ports: int, protocol: "pb.TransportProtocol.ValueType" = TCP) -> pb.EgressRule:
    return pb.EgressRule(
        cidr=cidr, ports=[pb.PortRange(first=port) for port in ports], protocol=protocol
    )


# ── what sandboxes reach ──

#: Connects to each `tcp/HOST/PORT`, `udp/HOST/PORT` or `ping/HOST/0`; prints the source address
#: that the server has seen ("answer" for a ping), or why the connection failed: timeout, name (not
#: resolved) or refused.
PROBE = """
import socket, sys
for text in sys.argv[1:]:
    kind, host, port = text.split("/")
    try:
        if kind == "tcp":
            with socket.create_connection((host, int(port)), timeout=10) as one:
                print(text, one.recv(100).decode())
        elif kind == "ping":
            is6 = ":" in host
            one = socket.socket(socket.AF_INET6 if is6 else socket.AF_INET, socket.SOCK_DGRAM,
                socket.IPPROTO_ICMPV6 if is6 else socket.IPPROTO_ICMP)
            one.settimeout(3)
            one.connect((host, 0))
            one.send(bytes([128 if is6 else 8, 0, 0, 0, 0, 0, 0, 7]) + b"payload" * 99)
            answer = one.recv(2000)
            same = answer[0] == (129 if is6 else 0) and answer[8:] == b"payload" * 99
            print(text, "answer" if same else answer)
        else:
            family = socket.AF_INET6 if ":" in host else socket.AF_INET
            one = socket.socket(family, socket.SOCK_DGRAM)
            one.settimeout(10)
            one.connect((host, int(port)))
            one.send(b"x")
            print(text, one.recv(100).decode())
    except TimeoutError:
        print(text, "timeout")
    except socket.gaierror as error:
        print(text, "name")
    except OSError as error:
        print(text, "refused")
"""


async def probe(agent: AgentProcess, sandbox: str, *targets: str) -> dict[str, str]:
    """Connect from a sandbox to targets such as `tcp/9.9.9.9/80`; return each outcome."""
    result = await agent.run(sandbox, ["python3", "-c", PROBE, *targets])
    assert result.code == 0, result.stderr
    return dict(line.split() for line in result.stdout.decode().splitlines())


async def expect(agent: AgentProcess, sandbox: str, outcomes: dict[str, str]) -> None:
    """Check the outcome of `probe` for each target, in their order."""
    found = await probe(agent, sandbox, *outcomes)
    assert found == outcomes, {each: found[each] for each in found if found[each] != outcomes[each]}


async def expect_soon(agent: AgentProcess, sandbox: str, outcomes: dict[str, str]) -> None:
    """Wait until new rules, a new relay and a new DNS server work. Nothing reports that."""
    async with asyncio.timeout(60):
        while await probe(agent, sandbox, *outcomes) != outcomes:
            pass


def logged(log: pb.ListConnectionsResponse) -> dict[str, str]:
    """Return the rule, or the missing option, of each entry such as `TCP 9.9.9.9 80`."""
    found = {}
    for each in log.connections:
        protocol = pb.ConnectionProtocol.Name(each.protocol).rpartition("_")[2]
        is_allowed = each.result == pb.CONNECTION_RESULT_ALLOWED
        text = each.rule if is_allowed else f"needs {each.allow_option}"
        found[f"{protocol} {each.name or each.address} {each.port}"] = text
    return found
