"""The name and the id of a control node, and the addresses at which others reach it."""

import secrets

from msgspec.structs import replace

from prism_contract.addresses import Address, parse_address
from prism_contract.errors import StartupError
from prism_contract.names import generate_name
from prism_control.node.settings import NodeSettings
from prism_control.raft.types import Member
from prism_control.storage.log import LogStore
from prism_control.storage.records import Identity
from prism_daemon_base.listening import is_this_machine, own_host


def load_identity(settings: NodeSettings, store: LogStore) -> Identity:
    """Return the identity in the data directory; create it at the first start. Blocking.

    Raises:
        StartupError: The directory belongs to a node with another name.
    """
    identity = store.identity
    if identity is None:
        identity = Identity(secrets.randbits(63) or 1, settings.name or generate_name(digits=0))
    elif settings.name and not identity.cluster_id and store.formation is None:
        # No other node knows the earlier name yet, so it can change.
        identity = replace(identity, name=settings.name)
    elif settings.name and settings.name != identity.name:
        raise StartupError(
            f"--name: --data-dir {settings.data_dir} belongs to node {identity.name!r}; use "
            "that name, or choose another --data-dir"
        )
    if settings.advertise:
        identity = replace(identity, host=settings.advertise)
    elif settings.raft.is_wildcard or settings.api.is_wildcard:
        identity = replace(identity, host=_find_host(settings, identity))
    if identity != store.identity:
        store.set_identity(identity)
    return identity


def as_member(settings: NodeSettings, identity: Identity, raft: Address, api: Address) -> Member:
    """Return this node as the others know it, after it has bound its two ports."""
    addresses = (
        Address(identity.host, each.port) if each.is_wildcard or settings.advertise else each
        for each in (raft, api)
    )
    return Member(identity.member_id, identity.name, *map(str, addresses))


def _find_host(settings: NodeSettings, identity: Identity) -> str:
    """Return the host at which others reach a node that listens on all addresses."""
    join = [parse_address(each, "--join") for each in settings.join]
    # The members know each other by their addresses, so these must not change without need.
    if identity.cluster_id and identity.host:
        is_loopback = Address(identity.host, 0).is_loopback
        if identity.host in (each.host for each in join) or (
            not is_loopback and is_this_machine(identity.host)
        ):
            return identity.host
    candidates = [each.host for each in join if each.port == settings.raft.port]
    for host in candidates:
        if host.partition(".")[0] == identity.name:
            return host
    listening = (settings.raft, settings.api)
    return next(filter(is_this_machine, candidates), "") or own_host(join, listening)
