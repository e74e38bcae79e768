"""DNS servers that listen inside the network namespaces of sandboxes.

Code in a sandbox cannot bind the port of its DNS server. A confined parser serves the port while
queries arrive. The agent resolves the names through the DNS servers of the node.
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING, Any, Final

import msgspec

from prism_agent.linux.network_namespace import open_socket
from prism_agent.network.connection_log import DnsLog
from prism_agent.network.namespace import has_ipv6
from prism_agent.network.parsers.process import prepare_parsers, run_parser
from prism_agent.network.policy import DNS_ADDRESS, Policy
from prism_contract.downloads import Mode
from prism_contract.egress import Address
from prism_daemon_base.sockets import wait_until_ready

if TYPE_CHECKING:
    # Imported when the first sandbox needs DNS, because most agents never do.
    from prism_agent.network.dns_responder import DnsResponder, FindPeer, OpenFirewall
    from prism_agent.network.parsers.dns_queries import Answer, Question

logger = logging.getLogger(__name__)

#: The port of DNS (RFC 1035, 4.2).
_PORT: Final = 53
#: The shortest time between the starts of two parsers of a sandbox.
_RETRY_S: Final = 1.0
#: Questions of a parser in one second. The firewall lets fewer queries of a sandbox pass.
_QUESTIONS_MAX: Final = 500


class DnsServers:
    """The DNS servers of all sandboxes on this node.

    Args:
        upstream: Address and port of the DNS servers to ask; empty uses those of /etc/resolv.conf.
    """

    def __init__(self, upstream: list[tuple[str, int]]) -> None:
        self._upstream = upstream
        self._servers: dict[str, _DnsServer] = {}
        self._group: asyncio.TaskGroup | None = None
        self._stop = asyncio.Event()

    async def run(self) -> None:
        """Answer queries until `stop` is called."""
        async with asyncio.TaskGroup() as group:
            self._group = group
            await self._stop.wait()
            self._group = None
            for sandbox_id in list(self._servers):
                self.remove(sandbox_id)

    def stop(self) -> None:
        """Make `run` return."""
        self._stop.set()

    async def add(
        self,
        sandbox_id: str,
        project: str,
        namespace: int,
        policy: Policy,
        open_firewall: "OpenFirewall",
        find_peer: "FindPeer",
        log: DnsLog,
    ) -> None:
        """Start the DNS server of a sandbox, or give the running one a new policy.

        Args:
            sandbox_id: The sandbox.
            project: Its project.
            namespace: File descriptor of its network namespace; still owned by the caller.
            policy: The names that the sandbox may look up.
            open_firewall: Opens the firewall for resolved addresses.
            find_peer: Returns the address of a sandbox in the same private network.
            log: Logs the resolved names and the refused or failed lookups.

        Raises:
            OSError: The port cannot be opened in the namespace, or the node has no DNS server.
        """
        from prism_agent.network.dns_responder import DnsResponder, make_resolver

        # Names of a private network or of a replay need no other DNS server.
        looks_up = policy.names and policy.downloads is not Mode.REPLAY
        resolver = make_resolver(self._upstream) if looks_up else None
        responder = DnsResponder(policy, open_firewall, resolver, has_ipv6(), find_peer, log)
        if sandbox_id in self._servers:  # queries in progress still get their answers
            self._servers[sandbox_id].responder = responder
            return
        prepare_parsers()
        port = await open_socket(namespace, socket.AF_INET, socket.SOCK_DGRAM)
        try:
            port.bind((str(DNS_ADDRESS), _PORT))
            port.setblocking(False)
        except BaseException:
            port.close()
            raise
        self._servers[sandbox_id] = _DnsServer(responder, project, port, self._spawn)

    def remove(self, sandbox_id: str) -> None:
        """Stop the DNS server of a sandbox, if it has one."""
        server = self._servers.pop(sandbox_id, None)
        if server is not None:
            server.close()

    async def resolve(self, sandbox_id: str, host: str) -> list[Address]:
        """Return the addresses of a host, as the policy of a sandbox allows them."""
        server = self._servers.get(sandbox_id)
        return [] if server is None else await server.responder.resolve(host)

    def _spawn(self, work: Any) -> asyncio.Task[None] | None:
        if self._group is None:
            work.close()
            return None
        return self._group.create_task(work)


class _DnsServer:
    """The DNS server of one sandbox. It waits until its port has a query, but never reads one."""

    def __init__(
        self,
        responder: "DnsResponder",
        project: str,
        port: socket.socket,
        spawn: Callable[[Any], asyncio.Task[None] | None],
    ) -> None:
        self.responder = responder
        self._project = project
        self._port = port
        self._spawn = spawn
        self._loop = asyncio.get_running_loop()
        self._task: asyncio.Task[None] | None = None
        #: Calls `_watch` after a parser has ended.
        self._retry: asyncio.TimerHandle | None = None
        self._watch()

    def close(self) -> None:
        self._loop.remove_reader(self._port.fileno())
        self._port.close()
        for each in (self._task, self._retry):
            if each is not None:
                each.cancel()

    def _watch(self) -> None:
        if self._port.fileno() >= 0:
            self._loop.add_reader(self._port.fileno(), self._start_parser)

    def _start_parser(self) -> None:
        self._loop.remove_reader(self._port.fileno())
        self._task = self._spawn(self._run_parser())
        if self._task is None:  # the agent is starting or ending
            self._retry = self._loop.call_later(_RETRY_S, self._watch)

    async def _run_parser(self) -> None:
        earliest_s = self._loop.time() + _RETRY_S
        try:
            async with run_parser("dns", self._project, self._port, socket.SOCK_SEQPACKET) as link:
                await answer_questions(link, self._answer)
        except Exception:  # no failure of a parser may end the agent
            logger.warning("the DNS parser of a sandbox has failed", exc_info=True)
        self._retry = self._loop.call_at(earliest_s, self._watch)

    async def _answer(self, question: "Question") -> "Answer":
        return await self.responder.answer(question)


async def answer_questions(
    link: socket.socket, answer: Callable[["Question"], Awaitable["Answer"]]
) -> None:
    """Serve a parser until it is idle. Raises an ExceptionGroup if it ends or lies."""
    from prism_agent.network.parsers.dns_queries import IDLE, MESSAGE_BYTES_MAX, Question

    async def respond(ticket: bytes, question: Question) -> None:
        message = msgspec.msgpack.encode((ticket, await answer(question)))
        with contextlib.suppress(OSError):  # the program asks again
            link.send(message)

    loop = asyncio.get_running_loop()
    decoder = msgspec.msgpack.Decoder(tuple[bytes, Question])
    async with asyncio.TaskGroup() as tasks:
        while True:
            end_s = loop.time() + 1
            for _ in range(_QUESTIONS_MAX):
                await wait_until_ready(link, loop.add_reader, loop.remove_reader)
                if (message := link.recv(MESSAGE_BYTES_MAX)) == IDLE:
                    return
                tasks.create_task(respond(*decoder.decode(message)))
            await asyncio.sleep(end_s - loop.time())
