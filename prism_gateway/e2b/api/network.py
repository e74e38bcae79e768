"""Converts between E2B's network settings and the network rules of a sandbox."""

from collections.abc import Mapping
from typing import Any

from prism.sandbox.v1 import sandbox_pb2 as pb

from prism_client import spec_texts
from prism_client.aio.connection import Connection
from prism_client.aio.operations import sandboxes
from prism_contract.egress import NAMES_MAX, RULES_MAX
from prism_contract.errors import InvalidArgumentError
from prism_gateway.cluster import for_client
from prism_gateway.e2b.fields import get_flag, get_list
from prism_gateway.e2b.settings import EVERYWHERE


def make_network(network: Mapping[str, Any], *, has_internet: bool) -> pb.Network | None:
    """Return the network of a sandbox; None if it has none.

    Args:
        network: The field `network` of a request.
        has_internet: Whether the operator allows sandboxes to connect to the internet.

    Raises:
        InvalidArgumentError: A field is invalid, or asks for something that Prism does not have.
    """
    denied = get_list(network, "denyOut")
    allowed = get_list(network, "allowOut")
    wants_internet = get_flag(network, "allow_internet_access")
    if wants_internet is False:
        denied = [EVERYWHERE]
    if denied and EVERYWHERE not in denied:
        raise InvalidArgumentError(
            f'network.denyOut: use ["{EVERYWHERE}"], and list in allowOut what is allowed',
            field="network.denyOut",
        )
    if not has_internet:
        if allowed or (wants_internet and not denied):
            field = "network.allowOut" if allowed else "allow_internet_access"
            raise InvalidArgumentError(
                f"{field}: sandboxes have no access to other machines here; the operator can allow "
                "it with --e2b-internet",
                field=field,
            )
        return None
    allowed = list(dict.fromkeys(allowed))
    if len(allowed) > RULES_MAX + NAMES_MAX:
        raise InvalidArgumentError(
            f"network.allowOut: use at most {RULES_MAX} addresses and {NAMES_MAX} names",
            field="network.allowOut",
        )
    # Keep the given rules too, because EVERYWHERE does not include private addresses.
    if not denied:
        allowed = list(dict.fromkeys([*allowed, EVERYWHERE, "*"]))
    # Without rules, the sandbox reaches nothing, but can get rules later.
    return spec_texts.parse_rules(allowed)


def describe_network(network: pb.Network) -> dict[str, Any]:
    """Return where a sandbox may connect to."""
    allowed = spec_texts.describe_network(network) if network.allow or network.allow_dns else []
    if EVERYWHERE in allowed:
        return {
            "allowOut": [each for each in allowed if each not in (EVERYWHERE, "*")],
            "denyOut": [],
        }
    return {"allowOut": allowed, "denyOut": [EVERYWHERE]}


async def change_network(
    connection: Connection, sandbox: pb.Sandbox, network: pb.Network | None
) -> None:
    """Change where a running sandbox may connect to.

    Raises:
        WrongStateError: It has no network, and cannot get one while it runs.
    """
    has_network = sandbox.spec.network.mode == pb.NETWORK_MODE_EGRESS
    if not has_network and (network is None or not (network.allow or network.allow_dns)):
        return
    changes = pb.UpdateSandboxRequest(network=network or spec_texts.parse_rules(()))
    await sandboxes.update(for_client(connection, sandbox), changes)
