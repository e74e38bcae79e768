"""Builds the hint that says how to allow a sandbox's refused connections.

Code in the sandbox chooses the names, and users paste the hint into a shell. So a hint has only
rules for one name or one address, and each word is quoted.
"""

import ipaddress
import shlex
from collections.abc import Iterable
from typing import Final

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client.spec_texts import parse_rules
from prism_contract.egress import matches
from prism_contract.errors import InvalidArgumentError

#: The limit is low, because users must read each rule before they allow it.
_RULES_MAX: Final = 5


def missing_options(connections: Iterable[pb.Connection], network: pb.Network) -> list[list[str]]:
    """Return the flag and the rule of the first options that would allow refused connections.

    Args:
        connections: Entries of a sandbox's log.
        network: The sandbox's current rules. The log also has refusals that these rules now allow.
    """
    options = dict.fromkeys(each.allow_option for each in connections)
    split_options = (option.split(" ") for option in options)
    return [each for each in split_options if _is_missing(each, network)][:_RULES_MAX]


def _is_missing(option: list[str], network: pb.Network) -> bool:
    if len(option) != 2 or option[0] not in ("--allow", "--allow-dns"):
        return False
    try:
        wanted = parse_rules(option[1:])
    except InvalidArgumentError:
        return False
    if wanted.allow:
        (rule,) = wanted.allow
        return ipaddress.ip_network(rule.cidr).num_addresses == 1 and rule not in network.allow
    (name,) = wanted.allow_dns
    return "*" not in name.name and not any(
        matches(it.name, name.name) and _has_ports(it, name) for it in network.allow_dns
    )


def _has_ports(rule: pb.EgressName, wanted: pb.EgressName) -> bool:
    """Return whether a rule allows the wanted ports. A lookup has none, so each rule does."""
    if wanted.ports and rule.protocol and rule.protocol != wanted.protocol:
        return False
    return not rule.ports or all(
        any(it.first <= each.first and each.last <= (it.last or it.first) for it in rule.ports)
        for each in wanted.ports
    )


def allow_command(sandbox: str, options: Iterable[list[str]]) -> str:
    """Return the command that gives a sandbox the rules of `missing_options`."""
    return shlex.join(["prismctl", "sandbox", "allow", sandbox, *(rule for _, rule in options)])
