"""Answers the DNS queries of one sandbox, and opens the firewall for the resolved addresses."""

import asyncio
import logging
import re
import time
from collections.abc import Awaitable, Callable
from ipaddress import ip_address
from typing import Any, Final, TypeAlias

import dns.asyncresolver
import dns.exception
import dns.nameserver
import dns.rcode
import dns.rdatatype
import dns.resolver
from cachetools import FIFOCache
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network.connection_log import DnsLog
from prism_agent.network.parsers.dns_queries import Answer, Question
from prism_agent.network.policy import MODEL_ADDRESS, MODEL_GROUP, PROXY_ADDRESS, Policy
from prism_agent.network.reasons import address_option, name_option, rule_of_name
from prism_contract.downloads import Mode
from prism_contract.egress import Address, is_public
from prism_daemon_base.token_bucket import TokenBucket

logger = logging.getLogger(__name__)

#: The maximum number of concurrent lookups of one sandbox. Further queries get SERVFAIL.
_LOOKUPS_MAX: Final = 16
#: Total time for one lookup, over all DNS servers and retries.
_LOOKUP_TIMEOUT_S: Final = 5.0
#: Rate (per second) and burst of lookups of one sandbox. Each lookup sends a query to the DNS
#: servers of the node and changes the firewall. A name needs two: for IPv4 and for IPv6.
_LOOKUP_RATE: Final = (20.0, 200.0)
#: The maximum number of cached answers of one sandbox. The oldest are removed first.
_CACHE_MAX: Final = 512
#: The maximum number of addresses in one answer. Further addresses are neither returned nor opened.
#: So each answer has at most 512 bytes, which every program can receive by UDP.
_ADDRESSES_MAX: Final = 8
#: An answer is valid for at least this time, whatever the DNS server says.
_TTL_MIN_S: Final = 5
#: No answer is valid for longer. The firewall closes an address later (`policy.py`).
_TTL_MAX_S: Final = 300
#: The TTL for peers is short, because a sandbox's private address changes when it restarts.
_PEER_TTL_S: Final = 1
#: Types of records that sandboxes may ask for. Others, such as TXT, could carry data out.
_TYPES: Final = (dns.rdatatype.A, dns.rdatatype.AAAA)
_PLAIN_NAME: Final = re.compile(r"[a-z0-9_-]{1,63}(\.[a-z0-9_-]{1,63})*")

#: Opens the firewall for the given addresses in the given groups of the policy.
OpenFirewall: TypeAlias = Callable[[list[int], list[Address]], Awaitable[None]]
#: Returns the address of a sandbox in the same private network; None if none has the name.
FindPeer: TypeAlias = Callable[[str], Address | None]
#: Result of a lookup: response code, addresses (already open), and remaining time to live.
_Result: TypeAlias = tuple[dns.rcode.Rcode, list[Address], float]
#: A name and the type of its records, which also says the IP version.
_Question: TypeAlias = tuple[str, dns.rdatatype.RdataType]


def make_resolver(servers: list[tuple[str, int]]) -> dns.asyncresolver.Resolver:
    """Return a resolver without cache.

    Args:
        servers: Address and port of the DNS servers; empty uses those of /etc/resolv.conf.

    Raises:
        OSError: `servers` is empty and /etc/resolv.conf names no server, or is invalid.
    """
    try:
        resolver = dns.asyncresolver.Resolver(configure=not servers)
    except dns.resolver.NoResolverConfiguration:
        raise OSError(
            0, "/etc/resolv.conf names no DNS server: set one with --dns-servers"
        ) from None
    except ValueError as error:
        raise OSError(0, f"/etc/resolv.conf is invalid ({error}): set --dns-servers") from None
    if servers:
        resolver.nameservers = [
            dns.nameserver.Do53Nameserver(address, port) for address, port in servers
        ]
    resolver.cache = None
    resolver.lifetime = _LOOKUP_TIMEOUT_S
    return resolver


class DnsResponder:
    """Answers DNS queries of one sandbox for the names that its policy allows.

    When the sandbox gets an answer, the firewall is already open for the addresses in it.

    Args:
        policy: Policy of the sandbox.
        open_firewall: Opens the firewall for resolved addresses.
        resolver: Resolves the names; None if the policy has none.
        with_ipv6: Whether the sandbox has IPv6. If not, it gets only IPv4 addresses.
        find_peer: Returns the address of a sandbox in the same private network, by name.
        log: Logs the resolved names and the refused or failed lookups.
    """

    def __init__(
        self,
        policy: Policy,
        open_firewall: OpenFirewall,
        resolver: dns.asyncresolver.Resolver | None,
        with_ipv6: bool = True,
        find_peer: FindPeer = lambda _: None,
        log: DnsLog | None = None,
    ) -> None:
        self._log = log or DnsLog()
        self._find_peer = find_peer
        self._policy = policy
        self._types = _TYPES if with_ipv6 else _TYPES[:1]
        self._open_firewall = open_firewall
        self._resolver = resolver
        #: Lookups in progress. Further queries with the same question wait for the same result.
        self._lookups: dict[_Question, asyncio.Future[_Result]] = {}
        self._lookup_rate = TokenBucket(*_LOOKUP_RATE)
        #: Addresses by question, and when they expire.
        self._cache: FIFOCache[_Question, tuple[list[Address], float]] = FIFOCache(_CACHE_MAX)

    async def resolve(self, host: str) -> list[Address]:
        """Return the addresses of a host, and open the firewall for the proxy to reach them."""
        resolved: list[Address] = []
        for kind in self._types:
            _, addresses, _ = await self._look_up((host, kind), self._policy.groups_of(host))
            resolved += addresses
        self._log.answered(host, resolved)
        return resolved

    async def answer(self, question: Question) -> Answer:
        """Answer a question of the sandbox."""
        name = question.name
        wants_ipv4 = question.kind == dns.rdatatype.A
        peer = self._find_peer(name)
        if peer is not None and question.is_internet:
            return Answer(addresses=[str(peer)] if wants_ipv4 else [], ttl_s=_PEER_TTL_S)
        if self._policy.is_model(name) and question.is_internet:
            return Answer(addresses=[str(MODEL_ADDRESS)] if wants_ipv4 else [], ttl_s=_TTL_MAX_S)
        if self._resolves_to_proxy(name) and question.is_internet:
            return Answer(addresses=[str(PROXY_ADDRESS)] if wants_ipv4 else [], ttl_s=_TTL_MAX_S)
        # Only plain names are allowed: a label can hold any byte, also an escaped dot, and such a
        # name must not match the pattern of another one.
        groups = self._policy.groups_of(name) if _PLAIN_NAME.fullmatch(name) else []
        if not question.is_internet or question.kind not in _TYPES:
            self._log_refusal(name, detail="sandboxes can look up only addresses")
        elif not groups:
            self._log_refusal(name, name_option(name))
        if not groups or not question.is_internet:
            # Not REFUSED: musl ignores that answer, and waits for 5 s.
            return Answer(dns.rcode.NXDOMAIN)
        if question.kind not in self._types:
            # An empty response means that the name has no record of this type.
            return Answer()
        kind = dns.rdatatype.RdataType(question.kind)
        code, addresses, left_s = await self._look_up((name, kind), groups)
        if addresses:
            self._log.answered(name, addresses)
        return Answer(code, [*map(str, addresses)], max(1, int(left_s)))

    def _log_refusal(self, name: str, option: str = "", detail: str = "") -> None:
        refusal = pb.Connection(name=name, allow_option=option, detail=detail)
        refusal.protocol = pb.CONNECTION_PROTOCOL_DNS
        refusal.result = pb.CONNECTION_RESULT_REFUSED
        self._log.add(refusal)

    def _log_failure(self, name: str, detail: str) -> None:
        rule = rule_of_name(self._policy, name)
        failure = pb.Connection(name=name, rule=rule, detail=detail, failed_count=1)
        failure.protocol = pb.CONNECTION_PROTOCOL_DNS
        failure.result = pb.CONNECTION_RESULT_ALLOWED
        self._log.add(failure)

    def _resolves_to_proxy(self, name: str) -> bool:
        if self._policy.downloads is Mode.REPLAY and "." in name and _PLAIN_NAME.fullmatch(name):
            return bool(self._policy.groups_of(name))
        return name in self._policy.secret_hosts

    async def _look_up(self, question: _Question, groups: list[int]) -> _Result:
        """Return a result from the cache, from a lookup in progress, or from a new lookup."""
        cached = self._cache.get(question)
        now_s = time.monotonic()
        if cached is not None and cached[1] > now_s:
            return dns.rcode.NOERROR, cached[0], cached[1] - now_s
        in_progress = self._lookups.get(question)
        if in_progress is not None:
            # The cancellation of one waiting query must not cancel the future for the others.
            return await asyncio.shield(in_progress)
        result: _Result = dns.rcode.SERVFAIL, [], 0
        if len(self._lookups) >= _LOOKUPS_MAX or not self._lookup_rate.take(now_s):
            self._log_refusal(question[0], detail="the sandbox looks up too many names")
            return result
        lookup = self._lookups[question] = asyncio.get_running_loop().create_future()
        try:
            result = await self._try_resolve(question, groups)
        finally:
            # Set a result also if this query is cancelled, so that no other query waits forever.
            del self._lookups[question]
            lookup.set_result(result)
        return result

    async def _try_resolve(self, question: _Question, groups: list[int]) -> _Result:
        try:
            return await self._resolve(question, groups)
        except dns.resolver.NXDOMAIN:
            self._log_failure(question[0], "the name does not exist")
            return dns.rcode.NXDOMAIN, [], 0
        except (dns.exception.DNSException, OSError) as error:
            logger.info("DNS lookup failed", extra={"error": str(error)[:200]})
            self._log_failure(question[0], "the node could not look up the name")
            return dns.rcode.SERVFAIL, [], 0

    async def _resolve(self, question: _Question, groups: list[int]) -> _Result:
        name, kind = question
        if self._resolver is None:
            return dns.rcode.NXDOMAIN, [], 0
        answer = await self._resolver.resolve(
            f"{name}.", kind, search=False, raise_on_no_answer=False
        )
        records = [] if answer.rrset is None else [_address_of(each) for each in answer.rrset]
        resolved = [each for each in records if each is not None]
        # The owner of a public name must not be able to point it at an internal address.
        is_model = self._policy.is_model(name)
        is_allowed = self._policy.may_have_model if is_model else self._policy.may_answer
        addresses = [each for each in resolved if is_allowed(each)][:_ADDRESSES_MAX]
        if not addresses:
            if resolved and is_model:
                self._log_refusal(name, detail="a private address needs --private-models")
            elif resolved:
                self._log_refusal(
                    name, address_option(resolved[0]), "the name has no public address"
                )
            else:  # otherwise one name without IPv6 could use up the rate limit for all names
                self._remember(question, [], _TTL_MIN_S)
            # An error here could make a program ignore the addresses of the other IP version.
            return dns.rcode.NOERROR, [], 0
        ttl_s = min(max(answer.chaining_result.minimum_ttl, _TTL_MIN_S), _TTL_MAX_S)
        # Addresses in special ranges are not opened here. Only a rule of the policy can allow them.
        public = [each for each in addresses if is_public(each)]
        if public:
            await self._open_firewall(groups, public)
        if is_model and public != addresses:
            await self._open_firewall([MODEL_GROUP], addresses)
        self._remember(question, addresses, ttl_s)
        return dns.rcode.NOERROR, addresses, ttl_s

    def _remember(self, question: _Question, addresses: list[Address], ttl_s: float) -> None:
        self._cache[question] = (addresses, time.monotonic() + ttl_s)


def _address_of(record: Any) -> Address | None:
    try:
        return ip_address(record.address)
    except (AttributeError, ValueError):
        return None
