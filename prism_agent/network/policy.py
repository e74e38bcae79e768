"""Translates the network policy of a sandbox into nftables rules. Pure: returns rules as text.

The rules are in the sandbox's own network namespace, and filter the packets to its only device.
Code in the sandbox cannot change them, because the namespace belongs to the node's user namespace.
The last rule rejects everything that no earlier rule accepts.

The rules do not use the kernel's connection tracking: its table and its memory are shared with the
node. The relay (`relay/`) knows the connections instead.
"""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from ipaddress import IPv4Address, IPv4Network, ip_address
from typing import Final, TypeAlias

from prism.sandbox.v1 import sandbox_pb2

from prism_agent.network.proxy.headers import HTTP_PORT, HTTPS_PORT
from prism_contract.downloads import Mode
from prism_contract.egress import (
    Address,
    Network,
    allowed_networks,
    is_public,
    matches,
    parse_cidr,
    parse_name,
    parse_ports,
)
from prism_contract.errors import InvalidArgumentError
from prism_contract.model_urls import ModelUrl

Ports: TypeAlias = tuple[tuple[int, int], ...]

#: Addresses that can be open at once for one group of DNS names of a sandbox, for each IP version.
_OPENED_MAX: Final = 2048
#: How many seconds an address stays open after its last lookup: the maximum TTL of a DNS answer,
#: plus one minute, because programs connect some time after the lookup.
_OPEN_S: Final = 360
#: The netfilter log group from which the relay reads refused packets for the connection log.
LOG_GROUP: Final = 1
_REJECT: Final = f"log group {LOG_GROUP} reject with icmpx admin-prohibited"
#: The group id of QEMU, like NO_GROUP in guest/supervisor/src/launcher/jail.c. QEMU passes a TCP
#: reset on to its guest, but no other errors, so the program would wait for its timeout.
_NO_GROUP: Final = 65_534
_RESET: Final = (
    f"meta skgid {_NO_GROUP} meta l4proto tcp log group {LOG_GROUP} reject with tcp reset"
)
#: The maximum number of open UDP flows to resolved names.
_FLOWS_MAX: Final = 2048
#: How long such a flow stays open after its last packet.
_FLOW_S: Final = 120
_CHAIN: Final = "inet prism output"
_INPUT: Final = "inet prism input"
#: Excludes the packets of the proxy, which are marked, and of the relay, which has port 1.
_FROM_PROGRAM: Final = 'oifname "eth0" meta mark 0 tcp sport != 1'
#: The name prefix of the devices that connect to other sandboxes.
PEER: Final = "peer"
#: The addresses of the sandboxes in every private network, from the benchmarking range. They must
#: not overlap with `namespace.ADDRESS`, or with 198.19.0.0/16, which the relay uses
#: (`relay/tcp.c`).
PEER_ADDRESSES: Final = IPv4Network("198.18.1.0/24")
#: Address of the DNS server in every sandbox; systemd-resolved uses the same one.
DNS_ADDRESS: Final = IPv4Address("127.0.0.53")
#: Rate (per second) and burst of queries that this server gets.
_QUERY_RATE: Final = (100, 200)
#: Address in every sandbox at which the proxy answers for the hosts of secrets, and of a replay.
PROXY_ADDRESS: Final = IPv4Address("127.0.0.54")
#: The ports on which the proxy listens. The rules rewrite the destination ports 443 and 80 to them,
#: so that servers in the sandbox can still listen on 443 and 80.
PROXY_PORTS: Final = {HTTPS_PORT: 2, HTTP_PORT: 3}
#: The name of a sandbox's model resolves to this address, which no machine has. Virtual machines
#: use 198.18.2.0/24.
MODEL_ADDRESS: Final = IPv4Address("198.18.3.1")
#: The port on which the proxy listens for the model.
MODEL_PORT: Final = 4
#: The model's group in `Policy.groups`, if the model has a name.
MODEL_GROUP: Final = 0
#: The agent marks the connections that it opens for this proxy. Programs in sandboxes cannot do so.
#: Only `PROXY_MARK` allows connections to the hosts of secrets, and to the model.
PROXY_MARK: Final = 0x7072_6978
#: The mark of connections for downloads, which does not open the hosts of secrets.
DOWNLOAD_MARK: Final = PROXY_MARK + 1
#: Packets with this mark stay in the sandbox, whatever their address is, and reach the proxy.
DIVERT_MARK: Final = PROXY_MARK + 2
#: Marks the packets with which the connector asks the firewall (`relay/connector.c`). It asks for
#: the connections of programs and of the proxy, so it passes the rules of both.
CHECK_MARK: Final = PROXY_MARK + 3
#: With this bit in the agent's mark, the relay connects to the operator's proxy.
TUNNEL_BIT: Final = 4
_PROTOCOLS: Final = {
    sandbox_pb2.TRANSPORT_PROTOCOL_UNSPECIFIED: "{ tcp, udp }",
    sandbox_pb2.TRANSPORT_PROTOCOL_TCP: "tcp",
    sandbox_pb2.TRANSPORT_PROTOCOL_UDP: "udp",
}


@dataclass(frozen=True, slots=True)
class Traffic:
    """Protocols and destination ports that a rule allows. Without ports, all are allowed."""

    protocol: str
    ports: Ports
    #: Whether only the proxy may send this traffic: to the model's port, or without ports to the
    #: HTTPS port of a secret's host.
    is_proxied: bool = False

    def has_tcp(self, port: int) -> bool:
        """Return whether programs may connect to a TCP port."""
        has_port = not self.ports or any(first <= port <= last for first, last in self.ports)
        return has_port and self.protocol != "udp" and not self.is_proxied

    def match(self) -> str:
        """Return the nftables expression that matches this traffic."""
        if self.is_proxied:
            marks = f"{PROXY_MARK}, {PROXY_MARK | TUNNEL_BIT}, {CHECK_MARK}"
            port = self.ports[0][0] if self.ports else HTTPS_PORT
            return f"meta mark {{ {marks} }} tcp dport {port}"
        if not self.ports:
            return f"meta l4proto {self.protocol}"
        ports = ", ".join(
            str(first) if first == last else f"{first}-{last}" for first, last in self.ports
        )
        return f"meta l4proto {self.protocol} th dport {{ {ports} }}"


@dataclass(frozen=True, slots=True)
class Rule:
    """Allows traffic to the addresses of a network."""

    network: Network
    traffic: Traffic


@dataclass(frozen=True, slots=True)
class Policy:
    """Destinations that one sandbox may connect to."""

    rules: tuple[Rule, ...] = ()
    #: Name patterns, each with the index of its group. All names of a group allow the same traffic.
    names: tuple[tuple[str, int], ...] = ()
    #: The traffic that each group allows.
    groups: tuple[Traffic, ...] = ()
    #: Hosts that programs reach only through the proxy for secrets. They are also in `names`.
    secret_hosts: frozenset[str] = frozenset()
    #: How the answers to HTTP requests are served. In a replay, the sandbox has no device.
    downloads: Mode = Mode.DIRECT
    #: Whether this is a replay without rules, which may get the recorded responses of all hosts.
    replays_all: bool = False
    #: The model, which programs reach only through the proxy. It is also in `rules` or `names`.
    model: ModelUrl | None = None
    #: The private networks in which the operator allows models.
    model_networks: tuple[Network, ...] = ()

    def is_model(self, name: str) -> bool:
        """Return whether a lower-case name or an address is that of the model."""
        return self.model is not None and self.model.host == name

    def may_have_model(self, address: Address) -> bool:
        """Return whether the operator allows a model at an address."""
        parts = (part for each in self.model_networks for part in allowed_networks(each))
        return is_public(address) or any(address in part for part in parts)

    def why_model_is_forbidden(self) -> str | None:
        """Return why the operator does not allow the model's address. A name has no address yet."""
        if self.model is None or not self.model.address or self.may_have_model(self.model.address):
            return None
        return (
            f"the model's address {self.model.host} is not public: an operator must allow it with "
            "prism-agent --private-models"
        )

    def may_download(self, name: str, port: int) -> bool:
        """Return whether a rule for names allows a TCP port of a host."""
        return any(self.groups[group].has_tcp(port) for group in self.groups_of(name))

    def needs_rule(self, address: Address) -> bool:
        """Return whether an address needs an address rule, even if a rule allows its name."""
        may_be_own = address in self.own_addresses() or self.is_model(str(address))
        return may_be_own or not is_public(address)

    def may_reach(self, text: str, port: int) -> bool:
        """Return whether a sandbox may get a cached response from an address that needs a rule."""
        if self.replays_all:
            return True
        try:
            address = ip_address(text)
        except ValueError:
            return False
        if is_public(address):  # the rule for the name has opened the port
            return address in self.own_addresses()
        rules = tuple(rule for rule in self.rules if rule.traffic.has_tcp(port))
        return Policy(rules)._has_rule_for(address)

    def groups_of(self, name: str) -> list[int]:
        """Return the groups that match a lower-case name; empty if the name is not allowed."""
        return sorted({group for pattern, group in self.names if matches(pattern, name)})

    def may_answer(self, address: Address) -> bool:
        """Return whether a DNS answer to the sandbox may contain this address."""
        return is_public(address) or self._has_rule_for(address)

    def own_addresses(self) -> list[Address]:
        """Return the addresses that programs may reach even if they belong to the node."""
        return [
            rule.network.network_address
            for rule in self.rules
            if rule.network.prefixlen == rule.network.max_prefixlen and not rule.traffic.is_proxied
        ]

    def _has_rule_for(self, address: Address) -> bool:
        return any(
            address in rule.network
            and any(address in part for part in allowed_networks(rule.network))
            for rule in self.rules
        )


def parse_policy(network: sandbox_pb2.Network) -> Policy | None:
    """Return the policy in a sandbox's spec, or None if the sandbox has no network.

    Raises:
        InvalidArgumentError: A field is invalid or unknown to this release. The control plane
            validates specs, so this can happen only with a newer control plane.
    """
    if network.mode != sandbox_pb2.NETWORK_MODE_EGRESS:
        return None
    rules = tuple(
        Rule(parse_cidr(rule.cidr, "cidr"), _traffic_of(rule.protocol, rule.ports))
        for rule in network.allow
    )
    groups: dict[Traffic, int] = {}
    names = tuple(
        (
            parse_name(each.name, "name"),
            groups.setdefault(_traffic_of(each.protocol, each.ports), len(groups)),
        )
        for each in network.allow_dns
    )
    return Policy(rules, names, tuple(groups))


def with_secret_hosts(policy: Policy | None, hosts: Collection[str]) -> Policy | None:
    """Return a policy that also lets the proxy for secrets connect to some hosts."""
    if not hosts:
        return policy
    policy = policy or Policy()
    # Their group is the first one, so that it keeps its number when rules are added.
    return replace(
        policy,
        names=(*((host, 0) for host in hosts), *((name, n + 1) for name, n in policy.names)),
        groups=(Traffic("tcp", (), is_proxied=True), *policy.groups),
        secret_hosts=frozenset(hosts),
    )


def with_model(
    policy: Policy | None, model: ModelUrl | None, networks: Sequence[Network]
) -> Policy | None:
    """Return a policy that also lets the proxy connect to a model. Call this last.

    Args:
        policy: The other destinations.
        model: The model, if the sandbox has one.
        networks: As in `Policy.model_networks`.

    Raises:
        InvalidArgumentError: The sandbox cannot have this model.
    """
    if model is None:
        return policy
    policy = replace(policy or Policy(), model=model, model_networks=(*networks,))
    if policy.downloads is Mode.REPLAY:
        raise InvalidArgumentError("model: a sandbox that replays a recording has no network")
    if model.host in policy.secret_hosts and not (model.is_tls and model.port == HTTPS_PORT):
        raise InvalidArgumentError(f"model: a secret is sent only to https://{model.host}:443")
    # Its rule is the first one, so that it keeps its place when rules are added.
    traffic = Traffic("tcp", ((model.port, model.port),), is_proxied=True)
    if model.address is None:
        names = ((model.host, MODEL_GROUP), *((name, n + 1) for name, n in policy.names))
        return replace(policy, names=names, groups=(traffic, *policy.groups))
    return replace(policy, rules=(Rule(IPv4Network(model.address), traffic), *policy.rules))


def with_downloads(policy: Policy | None, mode: Mode) -> Policy | None:
    """Return the policy with a download mode. A replay gets a policy even without a network."""
    if policy is None and mode is Mode.REPLAY:
        return Policy((), (("*", 0),), (Traffic("tcp", ()),), downloads=mode, replays_all=True)
    return policy and replace(policy, downloads=mode)


def _traffic_of(
    protocol: sandbox_pb2.TransportProtocol.ValueType, ports: Sequence[sandbox_pb2.PortRange]
) -> Traffic:
    if protocol not in _PROTOCOLS:
        raise InvalidArgumentError(
            f"protocol: this node does not know the value {protocol}; upgrade prism-agent",
            field="protocol",
        )
    return Traffic(
        _PROTOCOLS[protocol], parse_ports([(each.first, each.last) for each in ports], "ports")
    )


# ── Rules ────────────────────────────────────────────────────────────────────────────────────


def rules(
    policy: Policy, peers: str = "", *, keeps_open: bool = False, rewrites: bool = True
) -> str:
    """Return the transaction that applies a policy, and replaces all earlier rules.

    It must run in the sandbox's network namespace.

    Args:
        policy: Where the sandbox may connect to.
        peers: The addresses of its private network; empty means that it has none.
        keeps_open: Whether resolved addresses and UDP flows stay open. If so, the policy must only
            add rules to the current policy.
        rewrites: Whether rules may change packets.
    """
    lines = [
        "add table inet prism",
        f"{'flush' if keeps_open else 'delete'} table inet prism",
        "add table inet prism",
        f"add chain {_CHAIN} {{ type filter hook output priority filter; policy drop; }}",
    ]
    for group in range(len(policy.groups)):
        lines += [
            f"add set inet prism {_set_name(group, version)} "
            f"{{ type ipv{version}_addr; timeout {_OPEN_S}s; size {_OPENED_MAX}; }}"
            for version in (4, 6)
        ]
    if policy.groups:
        lines += [
            f"add set inet prism flows_ipv{version} "
            f"{{ type ipv{version}_addr . inet_service . inet_service; "
            f"flags dynamic, timeout; size {_FLOWS_MAX}; }}"
            for version in (4, 6)
        ]
    if peers:
        lines.append(f'add rule {_CHAIN} oifname "{PEER}*" ip daddr {peers} accept')
    lines += [f"add rule {_CHAIN} {rule}" for rule in _output(policy)]
    lines.append(f"add chain {_INPUT} {{ type filter hook input priority filter; }}")
    lines.append(f"add rule {_INPUT} meta mark {CHECK_MARK} drop")
    if peers:
        lines += _private_network(peers)
    lines.append(_dns_limit())
    if policy.secret_hosts or policy.model or policy.downloads is not Mode.DIRECT:
        lines += (_proxy_ports if rewrites else _transparent_ports)(policy.downloads)
    if policy.model:
        lines += _model_port(policy.model, rewrites=rewrites)
    return "\n".join(lines) + "\n"


def _output(policy: Policy) -> Iterator[str]:
    yield f"oifname lo meta mark != {CHECK_MARK} accept"
    # The relay accepts later packets only for a connection whose first packet has passed the rules.
    yield "tcp flags & (syn | ack) != syn accept"
    if policy.groups:
        for version in (4, 6):
            flow = f"{_field(version)} . udp sport . udp dport"
            yield f"{flow} @flows_ipv{version} {_keep_flow(version)} accept"
    if policy.model:  # `_model_port` then leads these packets to the proxy
        yield f"{_FROM_PROGRAM} {_to_model(policy.model)} accept"
    for rule in policy.rules:
        parts = ", ".join(str(part) for part in allowed_networks(rule.network))
        yield from _accept(f"{_field(rule.network.version)} {{ {parts} }}", rule.traffic)
    for group, traffic in enumerate(policy.groups):
        for version in (4, 6):
            destination = f"{_field(version)} @{_set_name(group, version)}"
            if traffic.protocol != "tcp":
                # The address closes after the DNS answer has expired, but the flow must continue.
                udp = Traffic("udp", traffic.ports)
                yield f"{destination} {udp.match()} {_keep_flow(version)}"
            yield from _accept(destination, traffic)
    yield _RESET
    yield _REJECT


def _keep_flow(version: int) -> str:
    flow = f"{_field(version)} . udp sport . udp dport timeout {_FLOW_S}s"
    return f"update @flows_ipv{version} {{ {flow} }}"


def _field(version: int) -> str:
    return "ip daddr" if version == 4 else "ip6 daddr"


def _accept(destination: str, traffic: Traffic) -> Iterator[str]:
    """Yield the rules that accept some traffic to a destination, and echo requests ("ping")."""
    yield f"{destination} {traffic.match()} accept"
    if traffic.is_proxied:
        return
    kind = "icmp" if destination.startswith("ip ") else "icmpv6"
    yield f"{destination} {kind} type echo-request accept"


def _proxy_ports(downloads: Mode) -> Iterator[str]:
    """Yield rules that let the proxy serve ports 80 and 443 without binding them."""
    chain = "inet prism proxy"
    divert = "inet prism divert"
    yield f"add chain {chain} {{ type filter hook output priority -300; }}"
    # The relay sees no marks, so it gets a sign in the first packet (`relay/packet.c`).
    yield f"add rule {chain} tcp flags syn tcp urgptr != 0 drop"
    for mark in (PROXY_MARK, DOWNLOAD_MARK):
        yield f"add rule {chain} meta mark {mark | TUNNEL_BIT} tcp flags syn tcp urgptr set 1"
    # This chain runs after the filter, so it sees only connections that the sandbox may open.
    yield f"add chain {divert} {{ type route hook output priority 10; }}"
    for port, own in PROXY_PORTS.items():
        yield f"add rule {chain} ip daddr {PROXY_ADDRESS} tcp dport {port} tcp dport set {own}"
        yield f"add rule {chain} oifname lo tcp sport {own} tcp sport set {port}"
        yield f"insert rule {_INPUT} iifname != lo tcp dport {own} drop"
        if downloads in (Mode.CACHE, Mode.RECORD):
            match = f"{_FROM_PROGRAM} tcp dport {port}"
            yield f"add rule {divert} {match} tcp dport set {own} meta mark set {DIVERT_MARK}"


def _transparent_ports(downloads: Mode) -> Iterator[str]:
    """Like `_proxy_ports`, but hand unchanged packets to the sockets of the proxy."""
    chain = "inet prism proxy"
    divert = "inet prism divert"
    yield f"add chain {chain} {{ type filter hook prerouting priority mangle; }}"
    yield f"add chain {divert} {{ type route hook output priority 10; }}"
    for port, own in PROXY_PORTS.items():
        rule = f"add rule {chain} iifname lo tcp dport {port}"
        yield f"{rule} ip daddr {PROXY_ADDRESS} tproxy ip to {PROXY_ADDRESS}:{own}"
        yield f"insert rule {_INPUT} iifname != lo tcp dport {own} drop"
        if downloads in (Mode.CACHE, Mode.RECORD):
            yield f"add rule {divert} {_FROM_PROGRAM} tcp dport {port} meta mark set {DIVERT_MARK}"
            yield f"{rule} meta mark {DIVERT_MARK} tproxy to :{own}"


def _to_model(model: ModelUrl) -> str:
    return f"ip daddr {model.address or MODEL_ADDRESS} tcp dport {model.port}"


def _model_port(model: ModelUrl, *, rewrites: bool) -> Iterator[str]:
    """Yield rules that lead connections to the model to the proxy, before those for downloads."""
    match = _to_model(model)
    divert = f"insert rule inet prism divert {_FROM_PROGRAM} {match}"
    yield f"insert rule {_INPUT} iifname != lo tcp dport {MODEL_PORT} drop"
    if rewrites:
        yield f"{divert} tcp dport set {MODEL_PORT} meta mark set {DIVERT_MARK}"
        reply = f"oifname lo tcp sport {MODEL_PORT}"
        yield f"add rule inet prism proxy {reply} tcp sport set {model.port}"
    else:
        yield f"{divert} meta mark set {DIVERT_MARK}"
        diverted = f"iifname lo meta mark {DIVERT_MARK} {match}"
        yield f"insert rule inet prism proxy {diverted} tproxy ip to :{MODEL_PORT} accept"


def _private_network(peers: str) -> Iterator[str]:
    """Yield rules that accept packets from peers only between private network addresses."""
    source = f'iifname "{PEER}*"'
    yield f"add rule {_INPUT} {source} ip saddr {peers} ip daddr {peers} accept"
    yield f"add rule {_INPUT} {source} drop"
    # The namespace inherits the node's setting for forwarding.
    yield "add chain inet prism forward { type filter hook forward priority filter; policy drop; }"


def _dns_limit() -> str:
    """Return the rule that limits DNS queries, so that a flood does not load the agent."""
    rate, burst = _QUERY_RATE
    queries = f"ip daddr {DNS_ADDRESS} udp dport 53"
    return f"add rule {_INPUT} {queries} limit rate over {rate}/second burst {burst} packets drop"


def _set_name(group: int, version: int) -> str:
    """Return the name of the set of addresses that are open for a group of DNS names."""
    return f"names{group}_ipv{version}"


def open_rules(groups: Sequence[int], addresses: Sequence[Address]) -> str:
    """Return the transaction that opens addresses for some groups of DNS names.

    The kernel closes each address after `_OPEN_S`. The timeout restarts for an address that is
    already open.
    """
    lines = []
    for group in groups:
        for version in (4, 6):
            listed = ", ".join(str(each) for each in addresses if each.version == version)
            if listed:
                element = f"element inet prism {_set_name(group, version)} {{ {listed} }}"
                # The time of an existing element cannot be changed, so delete and add it again.
                lines += [f"add {element}", f"delete {element}", f"add {element}"]
    return "\n".join(lines) + "\n"
