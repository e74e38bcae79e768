"""Says which rule has allowed a connection, or which option would allow a refused one."""

import enum
from collections.abc import Sequence
from ipaddress import ip_network
from typing import Final

import msgspec
from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_agent.network.policy import MODEL_ADDRESS, PEER_ADDRESSES, Policy, Ports, Traffic
from prism_agent.network.proxy.headers import HTTPS_PORT
from prism_contract.egress import (
    RESERVED,
    RESERVED6,
    UNREACHABLE,
    UNREACHABLE6,
    Address,
    matches,
    parse_name,
)
from prism_contract.errors import InvalidArgumentError

_TRANSPORTS: Final = {pb.CONNECTION_PROTOCOL_TCP: "tcp", pb.CONNECTION_PROTOCOL_UDP: "udp"}


class Verdict(enum.IntEnum):
    """Why a connection was allowed or refused, as in `relay/table.h`."""

    ALLOWED = 0
    NO_RULE = 1
    OWN_ADDRESS = 2
    TOO_MANY = 3


class Rule(msgspec.Struct, frozen=True):
    """A rule of a policy, in a form that can be stored."""

    #: The rule as a command-line option.
    option: str
    #: A network, or a pattern for names.
    target: str
    is_name: bool
    #: "tcp", "udp", or empty for both.
    transport: str
    ports: Ports
    #: Whether the rule applies only to the node's proxy.
    is_proxied: bool = False
    #: When it was added to the rules of a running relay; 0 means that the relay has started with
    #: it.
    added_ns: int = 0

    def allows(self, connection: pb.Connection) -> bool:
        """Return whether the rule allows the protocol and the port of a connection."""
        if connection.protocol == pb.CONNECTION_PROTOCOL_ICMP:
            return not self.is_proxied
        return self.transport in ("", _TRANSPORTS[connection.protocol]) and (
            not self.ports or any(first <= connection.port <= last for first, last in self.ports)
        )


def rules_of(policy: Policy) -> list[Rule]:
    """Return the rules of a policy. Proxy rules come first: their names resolve to the proxy."""
    rules = [_rule(pattern, True, policy.groups[group]) for pattern, group in policy.names]
    for each in policy.rules:
        is_single = each.network.num_addresses == 1
        target = each.network.network_address if is_single else each.network
        rules.append(_rule(str(target), False, each.traffic))
    return sorted(rules, key=lambda rule: not rule.is_proxied)


def added_rules(earlier: Sequence[Rule], rules: Sequence[Rule]) -> list[Rule] | None:
    """Return the rules that were appended to `earlier`; None if there are other changes too.

    The earlier rules must keep their order, because it numbers the firewall's sets of addresses.
    """
    added = []
    for is_name in (True, False):
        old = [msgspec.structs.replace(it, added_ns=0) for it in earlier if it.is_name == is_name]
        new = [each for each in rules if each.is_name == is_name]
        if new[: len(old)] != old:
            return None
        added += new[len(old) :]
    return added


def rule_of_name(policy: Policy, name: str) -> str:
    """Return the option that lets a sandbox look up a name; empty if none does."""
    rules = (rule for rule in rules_of(policy) if rule.is_name and matches(rule.target, name))
    return next((rule.option for rule in rules), "")


def _rule(target: str, is_name: bool, traffic: Traffic) -> Rule:
    if traffic.is_proxied and traffic.ports:
        return Rule("--model", target, is_name, "tcp", traffic.ports, is_proxied=True)
    if traffic.is_proxied:
        return Rule("--secret", target, True, "tcp", ((HTTPS_PORT, HTTPS_PORT),), is_proxied=True)
    transport = traffic.protocol if traffic.protocol in _TRANSPORTS.values() else ""
    option = _option(target, is_name, traffic.ports, transport)
    return Rule(option, target, is_name, transport, traffic.ports)


def _option(target: str, is_name: bool, ports: Ports = (), transport: str = "") -> str:
    if ports:
        texts = (str(first) if first == last else f"{first}-{last}" for first, last in ports)
        target = f"{f'[{target}]' if ':' in target else target}:{','.join(texts)}"
    return f"{'--allow-dns' if is_name else '--allow'} {target}/{transport}".removesuffix("/")


def name_option(name: str, ports: Ports = (), transport: str = "") -> str:
    """Return the option that allows exactly one name; empty if none can.

    Users paste the option into a shell, so a sandbox must not be able to inject a pattern or a
    command.
    """
    try:
        is_plain = "*" not in name and parse_name(name, "name") == name
    except InvalidArgumentError:
        return ""
    return _option(name, True, ports, transport) if is_plain else ""


def address_option(address: Address, ports: Ports = (), transport: str = "") -> str:
    """Return the option that allows exactly one address; empty if none can."""
    if any(address in each for each in (UNREACHABLE if address.version == 4 else UNREACHABLE6)):
        return ""
    if address in PEER_ADDRESSES:
        return ""
    # These are cloud metadata services, which serve credentials. Never suggest opening them.
    if ip_network(address) in (*RESERVED, *RESERVED6):
        return ""
    return _option(str(address), False, ports, transport)


class Reasons:
    """Explains the connections that were made under some rules."""

    def __init__(self, rules: Sequence[Rule]) -> None:
        self._names = [rule for rule in rules if rule.is_name]
        self._networks = [(ip_network(rule.target), rule) for rule in rules if not rule.is_name]

    def explain(self, connection: pb.Connection, address: Address, verdict: Verdict) -> None:
        """Set the result of a connection, and its rule or the option that would allow it."""
        reserved = RESERVED if address.version == 4 else RESERVED6
        # A rule opens a special range only if it lies within the range. 0: a public address.
        bits = max((each.prefixlen for each in reserved if address in each), default=0)
        name = connection.name if bits == 0 else ""
        for_name = [rule for rule in self._names if name and matches(rule.target, name)]
        if verdict is not Verdict.ALLOWED:  # a later rule does not explain a refusal
            last_ns = connection.last_time.ToNanoseconds()
            for_name = [rule for rule in for_name if rule.added_ns <= last_ns]
        allowing = [rule for rule in for_name if rule.allows(connection)]
        if verdict is Verdict.ALLOWED:
            allowing += (
                rule
                for network, rule in self._networks
                if address in network and network.prefixlen >= bits and rule.allows(connection)
            )
            connection.result = pb.CONNECTION_RESULT_ALLOWED
            if allowing:
                connection.rule = allowing[0].option
            else:
                connection.detail = "allowed by the rule for another name with this address"
            return
        connection.result = pb.CONNECTION_RESULT_REFUSED
        if verdict is Verdict.TOO_MANY:
            connection.detail = "the sandbox has too many open connections"
            return
        if address in PEER_ADDRESSES:
            # Suggest no option: a rule would open this address outside the node, not a sandbox.
            connection.detail = "no sandbox in the same private network has this address"
            return
        if address == MODEL_ADDRESS:
            connection.detail = "the name of the model has only the model's port"
            return
        if verdict is Verdict.OWN_ADDRESS:
            name = ""
            connection.detail = "this is an address of the node"
        elif any(rule.is_proxied for rule in for_name):
            # Suggest no option: with a rule for the address, code could send its own key to the
            # host.
            connection.detail = "only the node's proxy may connect to this name"
            return
        elif allowing:
            name = ""
            connection.detail = "the program must look up the name again"
        if connection.port == 0 and connection.protocol in _TRANSPORTS:
            return
        ports = ((connection.port, connection.port),) if connection.port else ()
        transport = "udp" if connection.protocol == pb.CONNECTION_PROTOCOL_UDP else ""
        connection.allow_option = name_option(name, ports, transport) or address_option(
            address, ports, transport
        )
