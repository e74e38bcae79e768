"""DNS queries of a sandbox, including hostile ones."""

import asyncio
import struct
from collections.abc import AsyncIterator
from typing import Any
from unittest.mock import Mock

import dns.message
import dns.rcode
import dns.rdatatype
import dns.rrset
import pytest
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network import dns_responder
from prism_agent.network.dns_responder import DnsResponder, make_resolver
from prism_agent.network.parsers.dns_queries import (
    make_response,
    parse_query,
)
from prism_agent.network.policy import parse_policy
from prism_contract.egress import Address

_QUESTION = b"\4good\7example\3org\0" + struct.pack(">2H", 1, 1)
_RECORD = b"\xc0\x0c" + struct.pack(">2HIH", 65_280, 1, 0, 0)


class _Server(asyncio.DatagramProtocol):
    """Resolves each name to the same addresses: one of IPv4, or many of IPv6."""

    def connection_made(self, transport: Any) -> None:
        self._transport = transport

    def datagram_received(self, data: bytes, peer: Any) -> None:
        question = dns.message.from_wire(data)
        name = question.question[0].name.to_text()
        answer = dns.message.make_response(question)
        kind = question.question[0].rdtype
        found = ["9.9.9.9"] if kind == dns.rdatatype.A else [f"2600::{n:x}" for n in range(20)]
        if name.startswith("internal."):
            found += ["10.0.0.1", "127.0.0.1", "169.254.169.254"]
        if name.startswith("alias."):
            answer.answer.append(dns.rrset.from_text(name, 10, "IN", "CNAME", "example.net."))
            name = "example.net."
        if not (name.startswith("ipv4.") and kind == dns.rdatatype.AAAA):
            answer.answer.append(dns.rrset.from_text_list(name, 300, "IN", kind, found))
        self._transport.sendto(answer.to_wire(), peer)


class _Sandbox:
    """Sends queries to a DnsResponder, and records the addresses that it opens."""

    def __init__(self, port: int) -> None:
        names = [pb.EgressName(name="*.example.org")]
        policy = parse_policy(pb.Network(mode=pb.NETWORK_MODE_EGRESS, allow_dns=names))
        assert policy is not None
        self.opened: list[tuple[list[int], list[Address]]] = []
        self.responder = DnsResponder(policy, self._open, make_resolver([("127.0.0.1", port)]))

    async def _open(self, groups: list[int], addresses: list[Address]) -> None:
        self.opened.append((groups, addresses))

    async def answer(self, data: bytes) -> bytes:
        question = parse_query(data)
        return make_response(data, await self.responder.answer(question)) if question else b""

    async def query(self, name: str) -> dns.rcode.Rcode:
        data = await self.answer(dns.message.make_query(name, "A").to_wire())
        return dns.message.from_wire(data).rcode()


@pytest.fixture
async def sandbox(monkeypatch: pytest.MonkeyPatch) -> AsyncIterator[_Sandbox]:
    monkeypatch.setattr(dns_responder, "_LOOKUP_RATE", (0.0, 3.0))
    loop = asyncio.get_running_loop()
    transport, _ = await loop.create_datagram_endpoint(_Server, ("127.0.0.1", 0))
    yield _Sandbox(transport.get_extra_info("sockname")[1])
    transport.close()


async def test_longest_answer_fits_into_a_datagram_without_extensions(sandbox: _Sandbox) -> None:
    name = ".".join(["a" * 63] * 3 + ["b" * 49, "example.org"])
    query = dns.message.make_query(name, "AAAA", use_edns=True)
    data = await sandbox.answer(query.to_wire())
    assert len(data) <= 512
    assert [len(each) for each in dns.message.from_wire(data).answer] == [8]
    ((groups, addresses),) = sandbox.opened
    assert groups == [0]
    assert len(addresses) == 8


async def test_waiting_query_gets_servfail_if_the_lookup_is_cancelled(sandbox: _Sandbox) -> None:
    async with asyncio.TaskGroup() as group:
        first = group.create_task(sandbox.query("long.example.org"))
        second = group.create_task(sandbox.query("long.example.org"))
        # Both queries have started after this.
        await asyncio.sleep(0)
        first.cancel()
    assert second.result() == dns.rcode.SERVFAIL
    assert await sandbox.query("long.example.org") == dns.rcode.NOERROR


async def test_lookups_have_a_rate_limit_which_cached_answers_do_not_use(sandbox: _Sandbox) -> None:
    codes = [await sandbox.query(f"{name}.example.org") for name in "abcda"]
    assert codes == [*[dns.rcode.NOERROR] * 3, dns.rcode.SERVFAIL, dns.rcode.NOERROR]


async def test_one_name_without_ipv6_does_not_use_up_the_rate_limit(sandbox: _Sandbox) -> None:
    for _ in range(3):
        assert await sandbox.responder.resolve("ipv4.example.org")
    assert await sandbox.query("other.example.org") == dns.rcode.NOERROR


async def test_an_answer_expires_with_its_alias(sandbox: _Sandbox) -> None:
    query = dns.message.make_query("alias.example.org", "A")
    (answer,) = dns.message.from_wire(await sandbox.answer(query.to_wire())).answer
    assert answer.ttl == 10


def test_an_invalid_resolv_conf_is_explained(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("dns.asyncresolver.Resolver", Mock(side_effect=ValueError("no address")))
    with pytest.raises(OSError, match="--dns-servers"):
        make_resolver([])


async def test_only_the_question_of_a_short_query_is_parsed(sandbox: _Sandbox) -> None:
    async def ask(questions: int, rest: bytes) -> bytes:
        header = struct.pack(">6H", 7, 0x100, questions, 0, 0, 30)
        return await sandbox.answer(header + _QUESTION + rest)

    for rest in (_RECORD * 30, b"\xff" * 100):
        assert dns.message.from_wire(await ask(1, rest)).answer
    for questions, rest in ((0, b""), (2, _QUESTION), (1, _RECORD * 60)):
        assert await ask(questions, rest) == b""


async def test_other_names_get_an_answer_that_ends_the_lookup_of_each_c_library(
    sandbox: _Sandbox,
) -> None:
    for name in ("example.com", "badexample.org", "a.example.org.evil.com"):
        assert await sandbox.query(name) == dns.rcode.NXDOMAIN


async def test_a_name_cannot_point_at_the_internal_network(sandbox: _Sandbox) -> None:
    query = dns.message.make_query("internal.example.org", "A")
    (answer,) = dns.message.from_wire(await sandbox.answer(query.to_wire())).answer
    assert [str(each) for each in answer] == ["9.9.9.9"]
    assert [str(each) for _, addresses in sandbox.opened for each in addresses] == ["9.9.9.9"]
