"""DNS queries of a sandbox. Only allowed names are looked up, and no query confuses the parser."""

import asyncio
from types import SimpleNamespace
from typing import Any

import dns.message
import dns.rdatatype
import dns.rrset
import msgspec

from prism_agent.network.dns_responder import DnsResponder
from prism_agent.network.parsers.dns_queries import (
    QUERY_BYTES_MAX,
    Question,
    make_response,
    parse_query,
)
from prism_agent.network.policy import Policy, Traffic
from prism_contract.egress import Address

_POLICY = Policy(
    names=(("*.example.org", 0), ("example.com", 0), ("secret.net", 0)),
    groups=(Traffic("tcp", ()),),
    secret_hosts=frozenset({"secret.net"}),
)


class _Resolver:
    async def resolve(self, name: str, kind: Any, **_: Any) -> Any:
        assert name == "example.com." or name.endswith(".example.org."), name
        text = "8.8.8.8" if kind == dns.rdatatype.A else "2606:4700::1"
        rrset = dns.rrset.from_text(name, 60, "IN", kind, text)
        return SimpleNamespace(rrset=rrset, chaining_result=SimpleNamespace(minimum_ttl=60))


async def _open_firewall(groups: list[int], _addresses: list[Address]) -> None:
    assert groups == [0]


def run(data: bytes) -> None:
    resolver: Any = _Resolver()
    if question := parse_query(data):
        assert msgspec.msgpack.decode(msgspec.msgpack.encode(question), type=Question) == question
        responder = DnsResponder(_POLICY, _open_firewall, resolver)
        answer = make_response(data, asyncio.run(responder.answer(question)))
        assert answer[:2] == data[:2]
        assert len(answer) <= QUERY_BYTES_MAX
        assert len(dns.message.from_wire(answer).question) == 1
