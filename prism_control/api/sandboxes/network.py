"""Checks the `network` field of a sandbox spec and converts it to its stored form."""

from collections.abc import Sequence
from typing import TypeAlias

from prism.sandbox.v1 import sandbox_pb2

from prism_contract import egress
from prism_contract.errors import InvalidArgumentError
from prism_contract.names import validate_name
from prism_control.calls.validation import check_count
from prism_control.state.specs import Egress, EgressRow, PrivateNetwork, ResourceAmounts

_Ports: TypeAlias = Sequence[sandbox_pb2.PortRange]
_Protocol: TypeAlias = sandbox_pb2.TransportProtocol.ValueType


def parse_network(network: sandbox_pb2.Network, field: str) -> Egress | None:
    """Return the egress rules of a sandbox, or None if the sandbox has no network.

    Raises:
        InvalidArgumentError: A field is out of range. The error names the field and its range.
    """
    if network.mode not in sandbox_pb2.NetworkMode.values():
        raise InvalidArgumentError(
            f"{field}.mode: must be NETWORK_MODE_NONE or NETWORK_MODE_EGRESS, not {network.mode}",
            field=f"{field}.mode",
        )
    if network.mode != sandbox_pb2.NETWORK_MODE_EGRESS:
        if network.allow or network.allow_dns:
            raise InvalidArgumentError(
                f"{field}.mode: must be NETWORK_MODE_EGRESS with `allow` or `allow_dns`",
                field=f"{field}.mode",
            )
        return None
    return _rules(network.allow, network.allow_dns, f"{field}.")


def parse_added_rules(request: sandbox_pb2.UpdateSandboxRequest) -> Egress | None:
    """Return the egress rules that an update adds, or None if it adds none.

    Raises:
        InvalidArgumentError: A rule is invalid, or the update also replaces all rules.
    """
    if not request.add_allow and not request.add_allow_dns:
        return None
    if request.HasField("network"):
        raise InvalidArgumentError(
            "network: replaces all rules, and cannot be used with `add_allow` or `add_allow_dns`",
            field="network",
        )
    return _rules(request.add_allow, request.add_allow_dns, "add_")


def _rules(
    rules: Sequence[sandbox_pb2.EgressRule], names: Sequence[sandbox_pb2.EgressName], prefix: str
) -> Egress:
    check_count(len(rules), egress.RULES_MAX, f"{prefix}allow")
    check_count(len(names), egress.NAMES_MAX, f"{prefix}allow_dns")
    return Egress(
        tuple(_rule(rule, f"{prefix}allow[{i}]") for i, rule in enumerate(rules)),
        tuple(_name(name, f"{prefix}allow_dns[{i}]") for i, name in enumerate(names)),
    )


def parse_private_network(network: sandbox_pb2.Network, field: str) -> PrivateNetwork | None:
    """Return the private network of a sandbox; None if it has none.

    Raises:
        InvalidArgumentError: A field is out of range. The error names the field and its range.
    """
    if not network.HasField("private"):
        return None
    private = network.private
    field = f"{field}.private"
    check_count(len(private.hostnames), egress.HOSTNAMES_MAX, f"{field}.hostnames")
    check_count(len(private.segments), egress.SEGMENTS_MAX, f"{field}.segments")
    needed = (private.cpu_millicores, private.memory_bytes, private.disk_bytes, private.sandboxes)
    if min(needed) < 0 or max(needed) >= 1 << 53 or private.sandboxes > egress.MEMBERS_MAX:
        raise InvalidArgumentError(
            f"{field}: must need 0 or more of each resource, for at most {egress.MEMBERS_MAX} "
            "sandboxes",
            field=field,
        )
    return PrivateNetwork(
        validate_name(private.name, f"{field}.name"),
        tuple(
            egress.parse_hostname(name, f"{field}.hostnames[{i}]")
            for i, name in enumerate(private.hostnames)
        ),
        ResourceAmounts(*needed),
        tuple(validate_name(name, f"{field}.segments") for name in private.segments),
    )


def _rule(rule: sandbox_pb2.EgressRule, field: str) -> EgressRow:
    network = egress.parse_cidr(rule.cidr, f"{field}.cidr")
    return _row(str(network), rule.protocol, rule.ports, field)


def _name(name: sandbox_pb2.EgressName, field: str) -> EgressRow:
    return _row(egress.parse_name(name.name, f"{field}.name"), name.protocol, name.ports, field)


def _row(target: str, protocol: _Protocol, ports: _Ports, field: str) -> EgressRow:
    if protocol not in sandbox_pb2.TransportProtocol.values():
        raise InvalidArgumentError(
            f"{field}.protocol: must be TCP, UDP or unspecified (both), not {protocol}",
            field=f"{field}.protocol",
        )
    check_count(len(ports), egress.PORT_RANGES_MAX, f"{field}.ports")
    pairs = [(each.first, each.last) for each in ports]
    return EgressRow(target, protocol, egress.parse_ports(pairs, f"{field}.ports"))
